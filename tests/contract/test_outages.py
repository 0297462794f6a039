"""``outage_on`` and ``on_give_up`` on the database transport."""

from contextlib import closing
from datetime import timedelta
from io import StringIO
from uuid import uuid4

import pytest
from django.core.management import CommandError, call_command
from django.db import connection
from django.db.models import F, Q

from django_outbox.causes import Cause
from django_outbox.consumers import NOT_MADE, consumer, lost_connections, once_outside, outages
from django_outbox.consumers.inbox import failure_of
from django_outbox.consumers.registry import isolated_registry
from django_outbox.contrib.prometheus.gauges import gauges
from django_outbox.databases.claims import Lease
from django_outbox.databases.clock import DatabaseNow
from django_outbox.deliveries.destinations import store_consumers
from django_outbox.deliveries.lifecycle import Lifecycle
from django_outbox.deliveries.vendors import store_for
from django_outbox.exceptions import (
    CallRefused,
    MalformedMessage,
    OutcomeUnknown,
    PostponeMessage,
    RejectMessage,
    RetryMessage,
    TimeLimitExceeded,
)
from django_outbox.models import Delivery, Outage, OutboxMessage
from django_outbox.operations.diagnoses import diagnose
from django_outbox.operations.monitoring.status import collect_status
from django_outbox.operations.stored_consumers import stored_destinations
from django_outbox.relay.loop import Relay
from django_outbox.testing import Outbox
from tests.support.databases import on_every_database, on_postgresql_and_mysql, on_sqlite
from tests.support.deliveries import SETTINGS, book, booked, consume, send, states
from tests.support.limits import claim_and_stop

pytestmark = pytest.mark.slow

REACTION = "ledger.on_give_up"


@pytest.fixture(autouse=True)
def transport(database, outbox_settings, monkeypatch):
    outbox_settings(**SETTINGS)
    # Nothing becomes due unless the test says so.
    monkeypatch.setattr(outages, "SHORTEST_PAUSE", timedelta(minutes=2))
    monkeypatch.setattr(outages, "LONGEST_PAUSE", timedelta(minutes=2))
    with isolated_registry():
        yield


class Service:
    """The consumer "ledger", and the service that it calls."""

    def __init__(self, **options):
        self.is_down, self.refused, self.calls = True, set(), []
        self.errors = {}
        consumer("order.#", name="ledger", outage_on=ConnectionError, **options)(self.handle)

    def handle(self, given):
        messages = given if isinstance(given, list) else [given]
        numbers = [each.payload["n"] for each in messages]
        self.calls.append(numbers[0])
        for number in self.errors.keys() & numbers:
            raise self.errors[number]
        if self.is_down or self.refused.intersection(numbers):
            raise ConnectionRefusedError("Jane Doe")
        for each in messages:
            book(each)


def after(minutes):
    """Let the minutes pass, and run what is due then."""
    time = timedelta(minutes=minutes)
    Delivery.objects.update(available_at=F("available_at") - time)
    Outage.objects.update(since=F("since") - time, probe_at=F("probe_at") - time)
    consume()


def problems():
    found = diagnose(collect_status(with_brokers=False))
    return [each for each in found if each.code not in ("no_relay", "no_consumer")]


@on_every_database
def test_during_an_outage_only_probes_call_the_service_and_the_order_is_kept():
    service = Service(max_attempts=1)
    consumer("order.#", name="audit")(lambda message: book(message, "audit"))
    for number in range(12):
        send(number, aggregate=str(number % 6))
    consume()
    assert (len(service.calls), len(booked("audit"))) == (3, 12)
    send(12)
    consume()
    for _ in range(4):
        after(2)
    assert sorted(service.calls) == [0, 1, 2, 3, 4, 5, 12]
    assert {attempts for _, attempts in states()} == {0}
    service.is_down = False
    after(2)
    assert states() == [("done", 1)] * 13
    assert all(booked().index(n) < booked().index(n + 6) for n in range(6))
    assert problems() == []


@on_every_database
def test_a_probe_that_is_given_back_is_followed_by_another_at_once():
    service = Service()
    send(*range(5))
    consume()
    service.is_down = False
    store_for().retry_now(Delivery.objects.all())
    claim_and_stop()
    consume()
    assert states() == [("done", 1)] * 5


@on_postgresql_and_mysql
def test_the_end_of_an_outage_reaches_deliveries_that_are_locked_for_a_moment(
    database, monkeypatch
):
    Service()
    send(*range(5))
    consume()
    with closing(database.connection.copy()) as other:
        other.set_autocommit(False)
        other.cursor().execute("SELECT id FROM django_outbox_delivery FOR UPDATE")
        monkeypatch.setattr("django_outbox.deliveries.lifecycle.sleep", lambda _: other.commit())
        store_for().end_hold(Q(), succeeded=0)
    assert Delivery.objects.due().count() == 5


@on_sqlite
def test_postponed_deliveries_are_due_in_the_millisecond_in_which_the_outage_ends():
    def stop_the_clock(execute, sql, *arguments):
        return execute(sql.replace("'NOW'", "'2020-01-01 12:00:00.745'"), *arguments)

    Service()
    send(*range(5))
    consume()
    with connection.execute_wrapper(stop_the_clock):
        store_for().end_hold(Q(), succeeded=0)
        assert Delivery.objects.filter(available_at__lte=DatabaseNow()).count() == 5


@pytest.mark.slow
def test_during_an_outage_a_large_backlog_is_postponed_without_being_started():
    service = Service()
    store_consumers()
    OutboxMessage.objects.bulk_create(
        OutboxMessage(message_id=uuid4(), topic="order.placed", payload={"n": n})
        for n in range(5000)
    )
    consume()
    after(2), after(30)
    assert len(service.calls) == 5
    assert Delivery.objects.filter(started_at=None, attempts=0).count() == 4995


@on_every_database
def test_an_outage_error_counts_an_attempt_only_while_other_messages_succeed():
    service = Service(max_attempts=2, retry_on=KeyError)
    service.is_down, service.refused = False, {0}
    send(0)
    consume()
    for _ in range(4):
        after(2)
    assert (service.calls, states()) == ([0] * 5, [("pending", 0)])
    assert [(each.code, each.level) for each in problems()] == [("service_down", "error")]
    for number in (1, 2):
        send(number)
        consume()
        after(2)
    assert (booked(), states()[0]) == ([1, 2], ("dead", 2))
    assert [each.code for each in problems() if each.code == "service_down"] == []


@pytest.mark.parametrize(
    "error",
    [ValueError(), RejectMessage("no"), RetryMessage(), PostponeMessage(timedelta(hours=1))],
    ids=lambda error: type(error).__name__,
)
def test_a_probe_that_the_service_refuses_ends_the_outage(error):
    service = Service(max_attempts=1)
    send(*range(12))
    consume()
    service.is_down, service.errors = False, dict.fromkeys(range(1, 12), error)
    after(2)
    assert (booked(), Outage.objects.get().since) == ([0], None)


@pytest.mark.parametrize("options", [{}, {"batch": 8}])
def test_failures_between_refusals_are_not_in_a_row(options):
    service = Service(max_attempts=1, **options)
    service.is_down, service.refused = False, {0, 2, 4, 6}
    service.errors = dict.fromkeys([1, 3, 5], ValueError())
    send(*range(8))
    consume()
    assert booked() == [7]


def test_a_handler_that_fails_before_its_request_costs_the_waiting_messages_no_attempt():
    service = Service(max_attempts=1)
    send(*range(5))
    consume()
    for number in (5, 6, 7):
        service.errors[number] = KeyError()
        send(number)
        after(2), after(2)
    assert states() == [("pending", 0)] * 5 + [("dead", 1)] * 3


@pytest.mark.parametrize("error", [TimeLimitExceeded("too long"), MalformedMessage("body", "is")])
def test_a_probe_without_an_answer_ends_no_outage_and_is_followed_by_another_at_once(error):
    service = Service(max_attempts=1)
    service.errors = {3: error}
    send(0, 1, 2)
    consume()
    send(3)
    after(2)
    assert service.calls == [0, 1, 2, 3, 0]
    assert Outage.objects.get().in_a_row == outages.IN_A_ROW


@pytest.mark.slow
def test_a_failed_batch_is_not_split_into_single_messages_during_an_outage():
    service = Service(batch=64, max_attempts=1)
    send(*range(64))
    consume()
    assert len(service.calls) < 12
    assert states() == [("pending", 0)] * 64
    service.is_down, service.refused = False, {1}
    after(2)
    assert sorted(booked()) == [0, *range(2, 64)]
    assert states()[1] == ("dead", 1)


def test_another_delivery_becomes_the_probe_if_the_probe_is_discarded():
    service = Service()
    send(*range(6))
    consume()
    store_for().discard(Delivery.objects.filter(pk=Delivery.objects.earliest("available_at").pk))
    service.is_down = False
    after(4)
    assert len(booked()) == 5


def test_the_status_reports_the_outage_and_its_advised_command_retries_at_once():
    service = Service()
    send(*range(5))
    consume()
    [problem], stats = problems(), collect_status(with_brokers=False)
    assert (problem.code, problem.level, problem.subject) == ("service_down", "warning", "ledger")
    assert "ConnectionRefusedError" in problem.details
    [shown] = stats.as_json()["outages"]
    assert (shown["name"], shown["error"]) == ("ledger", "ConnectionRefusedError")
    [gauge] = [each for each in gauges(stats) if each.name == "outage_seconds"]
    assert list(gauge.values) == [("consumer", "ledger", "ConnectionRefusedError")]
    service.is_down = False
    call_command(*problem.advice.partition("manage.py ")[2].rstrip(".").split(), stdout=StringIO())
    consume()
    assert len(booked()) == 5


def failing(error, react=None, **options):
    """Declare a consumer that always fails, and return the causes that its reaction has been given."""
    causes = []

    def mark_failed(message, cause):
        book(message, "failed")
        if react:
            react()
        causes.append(cause)

    @consumer("order.#", name="ledger", max_attempts=1, on_give_up=mark_failed, **options)
    def handle(message):
        raise error

    return causes


def requeue(name):
    store_for().requeue(Delivery.objects.filter(destination__name=name))


@pytest.mark.parametrize(
    ("error", "cause", "options"),
    [
        (ValueError(), Cause.RAISED, {"batch": 5}),
        (RejectMessage("no"), Cause.HANDLER_REJECTED, {"mode": "seen"}),
        (OutcomeUnknown(), Cause.RAISED, {"mode": "seen"}),
        (TimeLimitExceeded("too long"), Cause.TIMED_OUT, {}),
    ],
)
def test_drain_runs_on_give_up_with_the_message_and_the_cause(error, cause, options):
    causes = failing(error, **options)
    send(7)
    Outbox().drain(allow_failures=True)
    assert (causes, booked("failed"), states()) == ([cause], [7], [("dead", 1)])
    assert OutboxMessage.objects.count() == 1
    assert all(each.is_in_use for each in stored_destinations())


@on_every_database
def test_each_dead_letter_has_one_reaction_even_if_an_earlier_one_has_failed(outbox_settings):
    outbox_settings(CONSUMERS={"MAX_ATTEMPTS": 1})
    divisors = [1, 0, 1, 0, 1]
    failing(ValueError(), lambda: 1 / divisors.pop(0))
    send(7)
    for _ in range(3):
        consume()
        requeue("ledger")
    assert (booked("failed"), states(REACTION)) == ([7, 7], [("dead", 1)])
    assert REACTION in [each.subject for each in problems() if each.code == "dead_letters"]
    store_for().discard(Delivery.objects.filter(destination__name="ledger"))
    requeue(REACTION)
    consume()
    assert (booked("failed"), states(REACTION)) == ([7, 7, 7], [("done", 1)])
    assert Delivery.objects.count() == 2


@on_every_database
def test_a_dead_letter_and_its_reaction_commit_together(monkeypatch):
    def interrupt(*arguments):
        raise KeyboardInterrupt

    causes = failing(ValueError())
    send(7)
    with monkeypatch.context() as patch:
        patch.setattr(Lifecycle, "add_reaction", interrupt)
        with pytest.raises(KeyboardInterrupt):
            consume()
    assert Delivery.objects.get().status == "pending"
    consume()
    assert (len(causes), booked("failed")) == (1, [7])


def test_a_reaction_that_only_returns_a_coroutine_is_not_done():
    async def notify(message, cause):
        pass

    def wrapper(message, cause):
        return notify(message, cause)

    @consumer("order.#", name="ledger", max_attempts=1, on_give_up=wrapper)
    def handle(message):
        raise ValueError

    send(7)
    consume()
    assert states(REACTION) == [("pending", 1)]


def test_on_give_up_runs_after_a_crash_in_the_last_attempt():
    causes = failing(ValueError())
    store_consumers()
    send(7)
    Relay().drain()
    store = store_for()
    [lane] = store.survey("consumer", ["ledger"]).lanes
    store.start(store.claim(lane, 1, 10_000, Lease.new(timedelta(0), "killed")))
    consume()
    assert causes == [Cause.CRASHED]


def test_repeatedly_lost_connections_have_the_cause_raised_and_not_rejected(monkeypatch):
    monkeypatch.setattr(lost_connections, "_store", lambda *arguments: 1_000)
    with pytest.raises(RejectMessage) as raised:
        lost_connections.count_lost_connection("ledger", "default", [], ValueError(), 0)
    assert failure_of(raised.value, "default").cause == Cause.RAISED


def test_a_celery_task_without_retries_left_has_the_cause_raised_and_not_rejected():
    task = pytest.importorskip("django_outbox.brokers.celery.task")
    error = task._NoRetriesLeft("no retries are left")
    assert failure_of(error, "default").cause == Cause.RAISED


@pytest.mark.parametrize("healthy", [range(40, 41), range(40, 60), range(18, 26)])
def test_good_messages_are_handled_within_a_few_probes_although_many_others_always_fail(healthy):
    service = Service()
    numbers = range(max(healthy.stop, 40))
    service.is_down, service.refused = False, set(numbers) - set(healthy)
    send(*numbers)
    consume()
    for _ in range(5):
        after(2)
    assert booked()
    # A claim is handled in the order of its ids, so the hold can begin again a few times.
    for _ in range(30):
        if len(booked()) < len(healthy):
            after(2)
    assert sorted(booked()) == list(healthy)


@pytest.mark.parametrize("outage_on", [ConnectionError, TimeoutError])
def test_the_status_says_that_an_unresolved_call_needs_no_action_while_it_waits(outage_on):
    @consumer("order.#", name="ledger", mode="seen", outage_on=outage_on, max_attempts=50)
    def pay(message):
        def call(key):
            raise ConnectionRefusedError

        once_outside(message, call, look_up=lambda key: NOT_MADE)

    send(1)
    consume()
    [problem] = [each for each in problems() if each.code == "calls_unresolved"]
    assert "you need not do anything" in problem.advice


def test_a_reaction_can_be_paused_before_its_first_dead_letter_but_not_replayed():
    causes = failing(ValueError())
    call_command("outbox_pause", "--consumer", REACTION, "--reason", "a bug", stdout=StringIO())
    send(7)
    consume()
    assert (causes, states(REACTION)) == ([], [("pending", 0)])
    with pytest.raises(CommandError, match="cannot be replayed"):
        call_command(
            "outbox_replay", "--consumer", REACTION, "--topic", "order.#", stdout=StringIO()
        )


@pytest.mark.parametrize("tries_now", [False, True])
def test_an_outage_ends_after_outage_on_is_removed_from_the_consumer(tries_now):
    with isolated_registry():
        Service()
        send(*range(8))
        consume()
    consumer("order.#", name="ledger")(lambda message: book(message))
    if tries_now:
        arguments = ["--consumer", "ledger", "--status", "pending", "--all"]
        call_command("outbox_requeue", *arguments, stdout=StringIO())
    after(0 if tries_now else 10)
    assert (len(booked()), problems()) == (8, [])


def paying(down, **options):
    """Declare a consumer whose requests are refused while ``down`` is true. Order 0 is free."""

    def request(key):
        if down:
            raise CallRefused from ConnectionRefusedError()

    @consumer("order.#", name="ledger", mode="seen", max_attempts=1, **options)
    def pay(message):
        if message.payload["n"]:
            once_outside(message, request)


@pytest.mark.parametrize(
    ("options", "status"),
    [
        ({"outage_on": ConnectionError}, "pending"),
        ({"outage_on": ConnectionError, "fail_on": Exception}, "pending"),
        ({"outage_on": CallRefused}, "pending"),
        ({"outage_on": TimeoutError}, "dead"),
        ({"outage_on": ConnectionError, "fail_on": CallRefused}, "dead"),
    ],
)
def test_a_refused_call_is_an_outage_if_its_cause_is_one(options, status):
    paying([True], **options)
    send(1)
    consume()
    assert Delivery.objects.get().status == status


@pytest.mark.parametrize("orders", [1, 4])
def test_only_a_request_ends_an_outage_of_requests(orders):
    paying(down := [True], outage_on=ConnectionError)
    send(*[1] * orders)
    for _ in range(4):
        send(0)
        after(2)
    assert states()[:orders] == [("pending", 0)] * orders
    assert Delivery.objects.done().exists()
    down.clear()
    after(2)
    assert set(states()) == {("done", 1)}


@pytest.mark.parametrize("makes_request", [True, False])
def test_only_a_refused_request_and_no_other_error_ends_an_outage_of_requests(makes_request):
    @consumer("order.#", name="ledger", mode="seen", max_attempts=1, outage_on=ConnectionError)
    def pay(message):
        def request(key):
            raise CallRefused from (ConnectionError() if message.payload["n"] else None)

        if message.payload["n"] or makes_request:
            once_outside(message, request)
        raise ValueError

    send(1, 2, 3)
    consume()
    send(0)
    after(2)
    assert states()[3] == ("dead", 1)
    assert Outage.objects.get().in_a_row == (0 if makes_request else outages.IN_A_ROW)


def test_any_success_ends_an_outage_once_no_failed_request_is_left():
    paying([True], outage_on=ConnectionError)
    send(1, 2, 3)
    consume()
    store_for().discard(Delivery.objects.all())
    send(0)
    after(2)
    assert Outage.objects.get().since is None


@on_every_database
@pytest.mark.parametrize("is_held_first", [True, False])
def test_a_new_message_is_probed_before_those_that_have_failed(is_held_first):
    service = Service()
    send(0, 1, 2)
    consume()
    send(3)
    if is_held_first:
        consume()
    after(2)
    assert service.calls == [0, 1, 2, 3]
