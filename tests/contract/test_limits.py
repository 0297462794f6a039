"""``max_concurrency``, ``max_rate`` and ``PostponeConsumer`` on the database transport."""

from datetime import timedelta
from io import StringIO
from threading import Barrier

import pytest
from django.core.management import call_command
from django.db import connection
from django.db.models import F
from django.test.utils import CaptureQueriesContext

from django_outbox.consumers import consumer, once_outside
from django_outbox.consumers.registry import isolated_registry
from django_outbox.deliveries import limits
from django_outbox.deliveries.vendors import store_for
from django_outbox.exceptions import PostponeConsumer, RetryMessage
from django_outbox.models import Delivery, Quota
from django_outbox.operations.pauses import pause
from django_outbox.testing import Outbox
from tests.support.databases import on_databases, on_every_database
from tests.support.deliveries import SETTINGS, book, booked, consume, send, states
from tests.support.limits import claim, claim_and_stop, claimer, pass_minutes, problems, publish
from tests.support.threads import Worker

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def transport(database, outbox_settings, monkeypatch):
    outbox_settings(**SETTINGS)
    monkeypatch.setattr(limits, "RECOUNT", timedelta(minutes=1))
    with isolated_registry():
        yield


def ledger(handler=book, **options):
    consumer("order.#", name="ledger", **options)(handler)


def audit():
    consumer("order.#", name="audit")(lambda message: book(message, "audit"))


@on_every_database
@pytest.mark.parametrize("use_tz", [True, False])
def test_a_rate_keeps_the_order_saves_nothing_up_and_delays_no_other_consumer(settings, use_tz):
    settings.USE_TZ = use_tz
    ledger(max_rate="1/m"), audit()
    send(*range(4))
    for minutes, handled in [(0, [0]), (0.6, [0]), (0.5, [0, 1]), (600, [0, 1, 2])]:
        pass_minutes(minutes)
        consume()
        assert (booked(), len(booked("audit"))) == (handled, 4)
    assert states()[-1] == ("pending", 0)


def test_a_retry_waits_for_the_rate():
    def fail(message):
        raise RetryMessage(0)

    ledger(fail, max_rate="1/m")
    send(0)
    consume()
    assert states() == [("pending", 1)]


def test_a_batch_counts_as_one_call():
    ledger(lambda messages: [*map(book, messages)], batch=3, max_rate="1/m", max_concurrency=1)
    send(*range(7))
    consume()
    assert booked() == [0, 1, 2]


def test_a_paused_topic_uses_neither_a_start_nor_a_place():
    ledger(max_rate="1/m", max_concurrency=1)
    send(0, topic="order.paid"), send(1), publish()
    pause(topic="order.paid", by="test", reason="a bug")
    consume()
    assert booked() == [1]


def test_a_worker_sleeps_before_a_start_only_if_nothing_else_is_due(monkeypatch):
    monkeypatch.setattr(limits, "EARLY", timedelta(minutes=2))
    ledger(max_rate="1/m"), audit()
    send(0, 1), publish()
    worker = claimer()
    worker.paces["audit"].used = 100
    names = [worker.claim(10, 0).consumer.name for _ in range(4)]
    assert names == ["ledger", "audit", "audit", "ledger"]


@on_databases("postgresql", "mysql")
def test_simultaneous_claims_take_only_the_places_that_exist():
    ledger(max_concurrency=2)
    send(*range(8)), publish()
    barrier = Barrier(5)
    threads = [Worker(lambda: (barrier.wait(), claim())[1]) for _ in range(5)]
    assert sorted(len(each.result()) for each in threads) == [0, 0, 0, 1, 1]


@on_every_database
def test_a_place_is_free_when_its_handler_or_its_lease_has_ended(outbox_settings):
    outbox_settings(LEASE=600)
    ledger(max_concurrency=1)
    send(*range(4)), publish()
    assert claim()  # This worker is killed.
    pass_minutes(5)
    consume()
    assert booked() == []
    [problem] = problems()
    assert "max_concurrency=1" in problem.summary
    pass_minutes(6)
    consume()
    assert booked() == [0, 1, 2, 3]


@on_every_database
def test_waiting_writes_nothing_and_tells_workers_how_long_to_sleep():
    ledger(max_rate="1/m")
    send(*range(3)), publish(), claim()
    worker, store = claimer(), store_for()
    worker.store_consumers()
    with CaptureQueriesContext(connection) as queries:
        assert worker.claim(10, 0) is None
    assert not [each for each in queries if "UPDATE" in each["sql"]]
    lanes = list(worker.lanes)
    if store.surveys_from_a_time:
        lanes += store.survey_from(lanes)[0]
    assert {each.due_in > 0 for each in lanes} == {True}


def test_a_consumer_without_limits_has_no_query_for_them():
    ledger()
    send(0)
    with CaptureQueriesContext(connection) as queries:
        consume()
    assert not [each for each in queries if '"django_outbox_quota"."' in each["sql"]]
    assert (booked(), Quota.objects.count()) == ([0], 0)


def banned(calls, **options):
    """Declare a consumer whose second call gets a 429."""

    def request(key):
        calls.append(key)
        if len(calls) == 2:
            raise PostponeConsumer("120")

    def handle(message):
        once_outside(message, request) if "mode" in options else request(None)

    ledger(handle, max_attempts=1, **options)


@on_every_database
@pytest.mark.parametrize("options", [{}, {"batch": 2}, {"mode": "seen", "max_concurrency": 2}])
def test_a_429_postpones_the_whole_consumer_and_uses_no_attempt(options):
    banned(calls := [], **options), audit()
    send(*range(6))
    consume()
    send(6), pass_minutes(1)
    consume()
    assert (len(calls), len(booked("audit"))) == (2, 7)
    pass_minutes(1.1)
    consume()
    assert states() == [("done", 1)] * 7


@on_every_database
def test_a_claim_that_skips_the_survey_obeys_a_429():
    banned([])
    send(*range(4)), publish()
    [lane] = store_for().survey("consumer", ["ledger"]).lanes
    consume()
    assert claimer()._claim_first([lane], 10) is None
    assert Delivery.objects.due().filter(attempts=0, started_at=None).count() == 2


@pytest.mark.parametrize(("minutes", "interval"), [(3, 0.231), (8, 0.21)])
def test_starts_are_further_apart_for_a_while_after_a_429(minutes, interval):
    banned(["an earlier call"], max_rate="5/s")
    send(0)
    consume()
    pass_minutes(minutes)
    assert claim()
    quota = Quota.objects.get()
    assert quota.not_before + limits.EARLY - quota.started_at == timedelta(seconds=interval)


def test_the_advised_command_ends_a_postponement():
    banned([])
    send(*range(4))
    consume()
    [problem] = problems()
    call_command(*problem.advice.partition("manage.py ")[2].rstrip(".").split(), stdout=StringIO())
    consume()
    assert (states(), problems()) == ([("done", 1)] * 4, [])


def test_the_status_does_not_blame_the_message_that_has_got_a_429():
    banned([])
    send(*range(4), aggregate="1")
    consume()
    Delivery.objects.update(
        **{it: F(it) - timedelta(minutes=1) for it in ("created_at", "started_at")}
    )
    pass_minutes(1)
    assert [each.code for each in problems()] == ["at_limit"]


def test_the_status_tells_the_limit_from_a_consumer_that_is_behind():
    ledger(max_rate="1/h")
    send(*range(5))
    consume()
    [problem] = problems()
    assert (problem.code, problem.level) == ("at_limit", "info")
    assert "max_rate=1/h. Its backlog of 4 will take about 4 h" in problem.summary
    pass_minutes(30)
    assert [(each.code, each.level) for each in problems()] == [("at_limit", "warning")]
    pass_minutes(60)
    assert "at_limit" not in [each.code for each in problems()]


def test_drain_ignores_the_limits_and_make_due_ends_a_postponement():
    banned([], max_rate="1/h")
    send(*range(4))
    Outbox().drain(allow_failures=True)
    assert Delivery.objects.done().count() == 1
    Outbox().make_due()
    Outbox().drain()
    assert Delivery.objects.done().count() == 4


@on_every_database
@pytest.mark.parametrize("options", [{"max_rate": "1/h"}, {"max_concurrency": 1}])
def test_a_worker_that_stops_before_the_handler_uses_neither_a_start_nor_a_place(options):
    ledger(**options)
    send(0), publish(), claim_and_stop()
    consume()
    assert booked() == [0]


@on_every_database
def test_the_status_forgets_a_limit_that_was_removed():
    with isolated_registry():
        ledger(max_rate="1/h")
        send(*range(5))
        consume()
    ledger()
    pass_minutes(1)
    consume("--max-messages", "1")
    assert len(booked()) == 2
    assert "at_limit" not in [each.code for each in problems()]
