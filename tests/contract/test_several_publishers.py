"""Routes that name several publishers, on every database."""

import threading
from contextlib import closing
from datetime import timedelta

import pytest
from django.db import transaction

from django_outbox import enqueue
from django_outbox.causes import Cause
from django_outbox.consumers.registry import Consumer
from django_outbox.databases.clock import DatabaseNow
from django_outbox.deliveries import lanes
from django_outbox.deliveries.destinations import DATABASE_PUBLISHER, store_consumers
from django_outbox.deliveries.vendors import store_for
from django_outbox.models import Delivery, OutboxMessage, RelayProcess
from django_outbox.operations.diagnoses import diagnose
from django_outbox.operations.diagnoses.one_message import outages_of
from django_outbox.operations.messages.outcomes import with_outcome
from django_outbox.operations.messages.states import MessageState, with_state
from django_outbox.operations.messages.story import story_of
from django_outbox.operations.monitoring.status import collect_status
from django_outbox.publishers.base import InProcessPublisher, Outcome, Receipt
from django_outbox.publishers.registry import publisher_for
from django_outbox.relay.loop import Relay
from django_outbox.runtime.stop import StopFlag
from django_outbox.testing import Outbox, ScriptedPublisher
from tests.support.databases import on_every_database
from tests.support.threads import Worker, elsewhere, wait_until

pytestmark = [pytest.mark.slow, on_every_database]

HOUR = timedelta(hours=1)


class Broker(InProcessPublisher):
    """Confirms each message, unless ``answers`` has another receipt for its number."""

    supports_concurrent_publish = True

    def __init__(self, alias, options):
        self.answers, self.confirmed, self.calls = {}, [], 0
        self.before = lambda numbers: None

    def publish(self, messages):
        self.calls += 1
        self.before([each.payload["n"] for each in messages])
        receipts = []
        for message in messages:
            answer = self.answers.get(message.payload["n"], {"outcome": Outcome.CONFIRMED})
            if answer["outcome"] is Outcome.CONFIRMED:
                self.confirmed.append(message.payload["n"])
            receipts.append(Receipt(message.id, reason="refused", **answer))
        return receipts


@pytest.fixture(autouse=True)
def brokers(database, outbox_settings):
    broker, local = {"BACKEND": f"{__name__}.Broker"}, {"BACKEND": DATABASE_PUBLISHER}
    outbox_settings(
        PUBLISHERS={"a": broker, "b": broker, "database": local, "again": local},
        ROUTES=[
            ("local.#", {"publisher": ["database", "again"]}),
            ("order.blocking", {"publisher": ["a", "b"]}),
            ("#", {"publisher": ["a", "database", "b"], "on_dead": "pass"}),
        ],
        MAX_ATTEMPTS=2,
        BACKOFF_BASE=HOUR,
        BACKOFF_CAP=HOUR,
    )
    store_consumers([Consumer(name="ledger", patterns=("order.#",), handler=print)])
    return publisher_for("a"), publisher_for("b")


def put(*numbers, topic="order.placed", aggregate=None):
    with transaction.atomic():
        for number in numbers:
            enqueue(topic, {"n": number}, aggregate=aggregate and ("order", aggregate))


def to(name):
    return Delivery.objects.filter(destination__name=name).order_by("id")


def drain_later():
    Delivery.objects.update(available_at=DatabaseNow() - HOUR)
    return Relay().drain()


def test_every_publisher_gets_each_message_once_and_in_order(brokers):
    put(1, 2, 3, aggregate="x")
    totals = Relay().drain()
    assert [each.confirmed for each in brokers] == [[1, 2, 3], [1, 2, 3]]
    assert to("ledger").open().count() == 3
    assert (totals.published, totals.forwarded, totals.is_clean) == (3, 6, True)
    # A relay that died before it could mark the messages as published repeats the fan-out.
    OutboxMessage.objects.update(status="pending", published_at=None)
    assert Relay().drain().forwarded == 0


def test_a_running_relay_forwards_in_order_without_further_full_surveys(brokers, monkeypatch):
    def wait_for(numbers):
        wait_until(lambda: all(len(e.confirmed) == len(numbers) for e in brokers), "all are sent")
        assert [each.confirmed for each in brokers] == [numbers, numbers]

    def until_forgotten(self):
        return 3600.0 * (self._surveyed_at > 0)

    store, surveys = store_for(), []
    survey = store.survey
    monkeypatch.setattr(store, "survey", lambda *given: surveys.append(given) or survey(*given))
    monkeypatch.setattr(lanes.LaneFinder, "seconds_to_survey", property(until_forgotten))
    monkeypatch.setattr(lanes, "LATE_COMMIT", 3600 * 10**6)
    with closing(StopFlag()) as stop:
        relay = Worker(Relay().run, stop)
        try:
            wait_until(lambda: surveys, "the relay has found no lane")
            put(1)
            wait_for([1])
            before = len(surveys)
            for number in (2, 3, 4):
                put(number, aggregate="a")
            wait_for([1, 2, 3, 4])
        finally:
            stop.set()
            relay.result()
    assert (len(surveys) == before) is store.surveys_from_a_time


def test_an_outage_counts_no_attempt_and_leaves_the_others_alone(brokers):
    a, b = brokers
    a.answers = {1: {"outcome": Outcome.BROKER_DOWN}}
    put(1, aggregate="x")
    relay = Relay()
    relay.drain()
    put(2, aggregate="x")
    relay.drain()
    assert relay.is_any_broker_down
    assert (a.confirmed, b.confirmed) == ([], [1, 2])
    assert [(each.attempts, each.lease_token) for each in to("a")] == [(0, None), (0, None)]
    a.answers = {}
    Relay().drain()
    assert (a.confirmed, b.confirmed) == ([1, 2], [1, 2])


def test_a_broker_that_hangs_does_not_delay_the_others(brokers, outbox_settings):
    outbox_settings(BATCH_SIZE=1)
    a, b = publisher_for("a"), publisher_for("b")
    last_arrived = threading.Event()
    waits = []
    a.before = lambda numbers: waits.append(last_arrived.wait(30))
    b.before = lambda numbers: numbers == [5] and last_arrived.set()
    put(*range(6))
    Relay().drain()
    assert all(waits)
    assert sorted(a.confirmed) == sorted(b.confirmed) == list(range(6))


@pytest.mark.parametrize(("topic", "passed"), [("order.placed", [2]), ("order.blocking", [])])
def test_a_failing_message_blocks_its_aggregate_at_that_publisher_only(brokers, topic, passed):
    a, b = brokers
    a.answers = {1: {"outcome": Outcome.FAILED}}
    put(1, 2, aggregate="x", topic=topic)
    assert Relay().drain().retried == 1
    assert (a.confirmed, b.confirmed) == ([], [1, 2])
    assert drain_later().dead == 1
    assert (a.confirmed, to("a").dead().get().attempts) == (passed, 2)
    a.answers = {}
    store_for().requeue(to("a"))
    Relay().drain()
    assert (a.confirmed, b.confirmed) == ([2, 1] if passed else [1, 2], [1, 2])


def test_a_postponed_message_counts_no_attempt(brokers):
    brokers[0].answers = {n: {"outcome": Outcome.POSTPONED} for n in (1, 2)}
    put(1)
    put(2, aggregate="x")
    Relay().drain()
    assert [(each.status, each.attempts) for each in to("a")] == [("pending", 0)] * 2


def test_a_message_is_unroutable_only_if_no_publisher_wants_it(brokers):
    put(1, topic="invoice.issued")
    put(2, topic="local.thing")
    Relay().drain()
    assert OutboxMessage.objects.published().get().topic == "invoice.issued"
    assert OutboxMessage.objects.pending().get().unroutable_since is not None


def test_a_message_without_a_queue_waits_for_the_unroutable_timeout(brokers):
    brokers[0].answers = {1: {"outcome": Outcome.REJECTED, "is_unroutable": True}}
    put(1)
    for _ in range(3):
        drain_later()
    assert to("a").open().get().attempts == 0
    to("a").update(unroutable_since=DatabaseNow() - timedelta(days=2))
    assert drain_later().dead == 1
    store_for().requeue(to("a"))
    assert Relay().drain().retried == 1


def test_a_message_without_a_queue_blocks_the_other_topics_of_its_aggregate(brokers):
    a, b = brokers
    a.answers = {1: {"outcome": Outcome.REJECTED, "is_unroutable": True}}
    put(1, aggregate="x")
    put(2, aggregate="x", topic="order.paid")
    Relay().drain()
    drain_later()
    assert (a.confirmed, b.confirmed) == ([], [1, 2])
    a.answers = {}
    drain_later()
    assert a.confirmed == [1, 2]


@pytest.mark.parametrize("is_unroutable", [True, False])
def test_a_message_that_a_publisher_refuses_is_reported(brokers, is_unroutable):
    brokers[0].answers = {1: {"outcome": Outcome.REJECTED, "is_unroutable": is_unroutable}}
    put(1)
    Relay().drain()
    status = collect_status()
    retrying = {row.name: row.retrying.number for row in status.flow if row.kind == "publisher"}
    assert retrying == {"a": 1, "b": 0}
    assert [each.subject for each in diagnose(status) if each.code == "retrying"] == ["a"]


def test_after_a_crash_the_deliveries_are_sent_one_by_one(brokers):
    a, _ = brokers
    a.answers = {n: {"outcome": Outcome.BROKER_DOWN} for n in (1, 2, 3)}
    put(1, 2, 3)
    Relay().drain()
    first = to("a").first()
    to("a").update(is_running=True)
    to("a").filter(pk=first.pk).update(attempts=2)
    a.answers, a.calls = {}, 0
    Relay().drain()
    assert (a.confirmed, a.calls) == ([2, 3], 2)
    assert to("a").dead().get() == first


def test_a_delivery_that_was_changed_in_flight_is_not_overwritten(brokers):
    a, _ = brokers
    a.before = lambda numbers: elsewhere(
        lambda: to("a").update(status="discarded", lease_token=None)
    ).result(30)
    put(1)
    assert Relay().drain().lost == 1
    assert to("a").get().status == "discarded"


def test_a_delivery_without_its_message_is_dead(brokers):
    a, _ = brokers
    a.answers = {n: {"outcome": Outcome.BROKER_DOWN} for n in (1, 2)}
    put(1, 2)
    Relay().drain()
    OutboxMessage.objects.earliest("id").delete()
    a.answers = {}
    Relay().drain()
    assert (a.confirmed, to("a").dead().count()) == ([2], 1)


def test_deliveries_are_still_forwarded_after_the_route_has_changed(brokers, outbox_settings):
    brokers[0].answers = {1: {"outcome": Outcome.BROKER_DOWN}}
    put(1)
    Relay().drain()
    outbox_settings(ROUTES=[("#", {"publisher": "a"})])
    Relay().drain()
    assert publisher_for("a").confirmed == [1]


def test_a_slow_publisher_in_the_relays_thread_keeps_its_lease(
    brokers, outbox_settings, monkeypatch
):
    outbox_settings(LEASE=0.6, CONFIRM_TIMEOUT=0.1)
    monkeypatch.setattr(Broker, "supports_concurrent_publish", False)
    a = publisher_for("a")

    def outlast_the_lease(numbers):
        if numbers == [1]:
            second = to("a")[1].pk
            waiting = Delivery.objects.filter(pk=second, lease_token=None, is_running=False)
            wait_until(waiting.exists, "the waiting delivery is released")

    a.before = outlast_the_lease
    put(1, 2, aggregate="x")
    assert Relay().drain().is_clean
    assert a.confirmed == [1, 2]


def test_a_test_drains_each_message_once(brokers):
    put(1)
    assert len(Outbox().drain(publisher=ScriptedPublisher())) == 1
    assert (brokers[0].confirmed, Delivery.objects.count()) == ([], 0)


def test_a_running_relay_forwards(brokers):
    with closing(StopFlag()) as stop:
        brokers[1].before = lambda numbers: stop.set()
        running = elsewhere(lambda: Relay().run(stop))
        try:
            put(1)
            running.result(30)
        finally:
            stop.set()
    assert to("b").done().count() == 1


class Direct(Broker):
    """Is called while the message is published, like the database and webhook publishers."""

    creates_deliveries = True


@pytest.mark.parametrize("outcome", [Outcome.FAILED, Outcome.BROKER_DOWN])
@pytest.mark.parametrize("route", [["a", "direct"], ["database", "direct"], ["direct", "database"]])
def test_a_message_is_not_confirmed_if_any_publisher_fails(outbox_settings, route, outcome):
    publishers = {
        "a": {"BACKEND": f"{__name__}.Broker"},
        "direct": {"BACKEND": f"{__name__}.Direct"},
        "database": {"BACKEND": DATABASE_PUBLISHER, "WITHOUT_CONSUMER": "confirm"},
    }
    outbox_settings(PUBLISHERS=publishers, ROUTES=[("#", {"publisher": route})])
    direct = publisher_for("direct")
    direct.answers[1] = {"outcome": outcome}
    with transaction.atomic():
        row = enqueue("order.placed", {"n": 1})
    Relay().drain()
    row.refresh_from_db()
    assert (row.status, direct.confirmed) == ("pending", [])
    direct.answers.clear()
    Outbox().make_due()
    Relay().drain()
    row.refresh_from_db()
    assert (row.status, direct.confirmed) == ("published", [1])


def test_a_delivery_that_waits_for_its_broker_is_retrying_and_names_the_outage(brokers):
    brokers[0].answers = {1: {"outcome": Outcome.POSTPONED, "cause": Cause.PARTITION_DOWN}}
    put(1)
    Relay().drain()
    messages = OutboxMessage.objects.all()
    assert with_outcome(MessageState.RETRYING, messages).exists()
    assert not with_outcome(MessageState.SCHEDULED, messages).exists()
    RelayProcess.objects.create(name="host:1", breakers={"a": {}, "b": {}})
    row = with_state(messages).get()
    outages = outages_of(row, story_of(row, messages.db), messages.db)
    assert [each.subject for each in outages] == ["a"]
