"""Deliveries where two features meet: locks, pauses, deployments and operators, on every database."""

import io
import threading
from contextlib import closing, contextmanager
from datetime import timedelta

import pytest
from django.core.management import CommandError, call_command
from django.db import IntegrityError, connection, transaction
from django.db.models import F

from django_outbox import Cancellation, KeyOutcome, Unique, cancel
from django_outbox.causes import Cause
from django_outbox.consumers import consumer
from django_outbox.consumers.activity import Activity
from django_outbox.consumers.registry import all_consumers, isolated_registry
from django_outbox.databases.claims import Lease
from django_outbox.databases.clock import DatabaseNow
from django_outbox.deliveries import conditions
from django_outbox.deliveries.destinations import store_consumers
from django_outbox.deliveries.dispatch import Pace
from django_outbox.deliveries.loading import messages_of
from django_outbox.deliveries.polling import PollingClaimer
from django_outbox.deliveries.replay import deliver_again
from django_outbox.deliveries.source import DatabaseSource
from django_outbox.deliveries.vendors import store_for
from django_outbox.exceptions import UnknownSchemaVersion
from django_outbox.models import AuditEntry, Delivery, Destination, OutboxMessage, Pause, Status
from django_outbox.operations.diagnoses import diagnose
from django_outbox.operations.messages.states import (
    DELIVERY_STATES,
    deliveries_in,
    delivery_rank,
    state_of,
    with_state,
)
from django_outbox.operations.messages.story import story_of
from django_outbox.operations.monitoring.status import collect_status
from django_outbox.operations.monitoring.tallies import count_deliveries
from django_outbox.operations.pauses import pause, resume
from django_outbox.operations.prune import prune
from django_outbox.relay.loop import Relay
from tests.support.databases import on_every_database, on_postgresql_and_mysql
from tests.support.deliveries import SETTINGS, book, booked, consume, make_due, send, states
from tests.support.threads import Worker, wait_for, wait_until

pytestmark = pytest.mark.slow


HOUR = timedelta(hours=1)


@pytest.fixture(autouse=True)
def transport(database, outbox_settings, monkeypatch):
    outbox_settings(**SETTINGS)
    monkeypatch.setattr(Pace, "rows", 10)  # whatever the speed of the machine
    with isolated_registry():
        yield


def ledger(failing=(), pattern="order.#", name="ledger", **options):
    @consumer(pattern, name=name, **{"retry": [HOUR, HOUR], **options})
    def handle(received):
        for message in received if options.get("batch") else [received]:
            book(message, name)
            if message.payload["n"] in failing:
                raise ValueError

    store_consumers()


def claim(name="ledger", kind="consumer"):
    store = store_for()
    [lane] = store.survey(kind, [name]).lanes
    return store.claim(lane, 10, 10**6, Lease.new(HOUR, "test"))


def run(*words):
    out = io.StringIO()
    call_command(*map(str, words), stdout=out, stderr=out)
    return out.getvalue()


@contextmanager
def held_by_another_transaction(work):
    """Do the work in a transaction that commits when the block ends."""
    is_done, may_commit = threading.Event(), threading.Event()

    def request():
        with transaction.atomic():
            work()
            is_done.set()
            wait_for(may_commit, "the block ended")

    thread = Worker(request)
    try:
        wait_for(is_done, "the transaction had its locks")
        yield
    finally:
        may_commit.set()
        thread.result()


def drop_a_duplicate():
    assert send(0, key=Unique("k"))[0].key_outcome is KeyOutcome.DROPPED


# States.


@on_every_database
def test_each_delivery_is_in_exactly_one_state():
    ledger()
    send(*range(8))
    send(8, 9, aggregate="a")
    Relay().drain()
    store, claimed = store_for(), claim()
    store.start(claimed[:5])
    store.finish([claimed[0]])
    store.end(claimed[1], Status.DEAD, 1, "refused")
    store.retry(claimed[2], HOUR, 1, "failed")
    store.retry(claimed[3], HOUR, 0, "postponed")
    store.cancel(claimed[5].message.id, "cancelled", Cause.CANCELLED)
    store.release(claimed[7:])
    Delivery.objects.filter(id=claimed[7].id).update(is_paused=True)

    rows = Delivery.objects.order_by("id")
    names = [
        "handled",
        "dead",
        "retrying",
        "postponed",
        "running",
        "discarded",
        "due",
        "paused",
        "due",
        "blocked",
    ]
    loaded = rows.annotate(rank=delivery_rank()).select_related("destination")
    assert [state_of(each).delivery_name for each in loaded] == names
    for name, state in DELIVERY_STATES.items():
        assert list(rows.filter(deliveries_in(state))) == [
            each for each, its_name in zip(loaded, names, strict=True) if its_name == name
        ]
    cohorts = count_deliveries()["consumer", "ledger"].cohorts
    due = [each for each in cohorts if each.state.delivery_name == "due"]
    assert sorted(each.is_claimed for each in due) == [False, True]


@on_postgresql_and_mysql
def test_a_paused_delivery_that_is_locked_during_a_resume_becomes_due_after_the_lock_ends():
    ledger()
    send(1, key=Unique("k"))
    Relay().drain()
    pause(topic="order.#", by="test", reason="test")
    consume()
    with held_by_another_transaction(drop_a_duplicate):
        resume(topic="order.#", by="test")
        consume()
        assert booked() == []
        assert Pause.objects.exists()
    Relay().drain()
    assert Delivery.objects.filter(conditions.DUE).count() == 1
    assert not Pause.objects.exists()


@on_every_database
def test_a_delivery_whose_pause_is_gone_is_resumed():
    ledger()
    send(1, topic="order.paid")
    send(2)
    Relay().drain()
    Delivery.objects.update(is_paused=True)
    pause(topic="order.paid", by="test", reason="test")
    consume()
    assert booked() == [2]


@on_postgresql_and_mysql
def test_a_worker_skips_a_locked_delivery_and_keeps_its_aggregate_in_order():
    ledger()
    send(1, key=Unique("k"), aggregate="a")
    send(2, aggregate="a")
    send(3)
    Relay().drain()
    with closing(PollingClaimer(store_for(), all_consumers())) as dispatcher:
        dispatcher.starts_at_once = False
        gate, claimed = dispatcher.gate, list(dispatcher.claim(10, 0).deliveries)
        first = next(each for each in claimed if each.message.payload["n"] == 1)
        with held_by_another_transaction(drop_a_duplicate):
            store_for().extend(claimed, 60)
            assert not store_for().retry(first, HOUR, 0, "unknown topic")
            assert [each.message.payload["n"] for each in gate.start(claimed)] == [3]
            assert gate.is_behind
        gate.catch_up()
        assert not gate.is_behind
    consume()
    assert booked() == [1, 2]


@on_postgresql_and_mysql
def test_unblocking_waits_for_a_fan_out_to_the_same_destination():
    ledger()
    send(1, aggregate="a")
    Relay().drain()
    store, [first] = store_for(), claim()
    send(2, aggregate="a")
    waiting = {
        "postgresql": "SELECT count(*) FROM pg_stat_activity"
        " WHERE datname = current_database() AND wait_event_type = 'Lock'",
        "mysql": "SELECT count(*) FROM information_schema.processlist"
        " WHERE db = database() AND info LIKE 'SELECT id FROM %destination%FOR UPDATE'",
    }[connection.vendor]

    def is_waiting():
        with connection.cursor() as cursor:
            cursor.execute(waiting)
            return cursor.fetchone()[0]

    # The fan-out still sees the first delivery as pending, and so inserts the second as blocked.
    with held_by_another_transaction(lambda: Relay().drain()):
        store.finish([first])
        unblocking = Worker(store.unblock, {first.destination_id: 0})
        wait_until(lambda: not unblocking.is_at_work or is_waiting(), "unblock() ended or waited")
    unblocking.result()
    assert states() == [("done", 1), ("pending", 0)]


@on_every_database
def test_a_delivery_is_due_again_if_the_transaction_that_acknowledged_it_rolls_back():
    ledger()
    send(1)
    Relay().drain()
    with closing(PollingClaimer(store_for(), all_consumers())) as dispatcher:
        with closing(DatabaseSource(dispatcher)) as source:
            [item] = source.fetch(1, 0)
            source.start([item])
            with pytest.raises(IntegrityError), transaction.atomic():  # noqa: PT012 - the commit fails
                assert source.ack_in_transaction([item], "default")
                raise IntegrityError
            source.release([item])
        assert Delivery.objects.filter(conditions.DUE).count() == 1


@on_every_database
def test_a_partly_handled_message_cannot_be_cancelled_or_deduplicated_after_pruning():
    ledger()
    ledger(name="mail")
    [message] = send(1, key=Unique("k"))
    pause(consumer="mail", by="test", reason="test")
    consume()
    Delivery.objects.done().update(finished_at=DatabaseNow() - timedelta(days=365))
    prune()
    assert cancel(message) is Cancellation.TOO_LATE
    assert send(2, key=Unique("k"))[0].key_outcome is KeyOutcome.TOO_LATE


# Work that only newer code knows.


def unknown_topic(**options):
    ledger(pattern="order.placed", **options)
    Destination.objects.update(patterns=["order.#"])
    send(1, topic="order.paid", aggregate="a")


def unknown_version(**options):
    @consumer("order.#", name="ledger", **options)
    def handle(received):
        for message in received if options.get("batch") else [received]:
            if message.payload["n"] == 1:
                raise UnknownSchemaVersion(message.topic, 2, 1)
            book(message)

    send(1, aggregate="a")


@on_every_database
@pytest.mark.parametrize("options", [{}, {"batch": 10}], ids=["single", "batch"])
@pytest.mark.parametrize("deploy", [unknown_topic, unknown_version])
def test_a_delivery_that_no_worker_knows_waits_in_order_without_attempts_until_its_timeout(
    deploy, options
):
    deploy(max_attempts=1, retry=None, **options)
    send(2, aggregate="a")
    for _ in range(2):
        consume()
        make_due()
    assert (booked(), states()) == ([], [("pending", 0), ("blocked", 0)])
    found = {each.code: each.subject for each in diagnose(collect_status())}
    assert found["unknown_to_workers"] == "ledger"

    Delivery.objects.update(unroutable_since=F("unroutable_since") - timedelta(days=1))
    consume()
    assert (booked(), states()) == ([2], [("dead", 0), ("done", 1)])
    assert "UNROUTABLE_TIMEOUT" in Delivery.objects.dead().get().last_error


@pytest.mark.parametrize("deploy", [unknown_topic, unknown_version])
def test_a_delivery_that_waits_for_newer_code_is_shown_as_postponed_and_not_as_failed(
    deploy, monkeypatch
):
    counted = []
    monkeypatch.setattr(Activity, "count", lambda self, *outcome: counted.append(outcome))
    deploy()
    consume()
    assert counted == []
    story = story_of(with_state(OutboxMessage.objects.all()).get(), "default")
    consumers = [(each.name, each.state) for each in story.receivers if each.kind == "consumer"]
    assert consumers == [("ledger", "scheduled")]


@on_every_database
def test_a_worker_that_handles_the_topic_clears_the_unknown_to_workers_problem():
    unknown_topic()
    consume()
    make_due()
    with isolated_registry():
        ledger(failing=[1])
        consume()
    assert states() == [("pending", 1)]
    assert "unknown_to_workers" not in {each.code for each in diagnose(collect_status())}


@on_every_database
def test_unique_does_not_drop_a_message_if_a_consumer_was_added_after_the_waiting_one():
    ledger()
    send(1, key=Unique("k"))
    Relay().drain()
    ledger(pattern="invoice.#", name="unrelated")
    drop_a_duplicate()
    ledger(name="mail")
    assert send(2, key=Unique("k"))[0].key_outcome is KeyOutcome.TOO_LATE
    consume()
    assert (booked(), booked("mail")) == ([1, 2], [2])


# Operators.


@on_every_database
def test_a_replay_to_a_consumer_skips_a_message_that_was_cancelled_after_it_was_selected():
    ledger()
    first, _ = send(1, 2)
    Relay().drain()
    selected = messages_of(OutboxMessage.objects.published())
    assert cancel(first)
    deliver_again(selected, Destination.objects.get(name="ledger").pk, "default")
    consume()
    assert booked() == [2]


@on_every_database
def test_an_operator_retries_and_discards_a_waiting_delivery_of_a_publisher():
    ledger()
    send(1)
    Relay().drain()
    Destination.objects.filter(name="ledger").update(kind="publisher", name="broker")
    store_for().retry(*claim("broker", "publisher"), HOUR, 1, "refused")
    waiting = ("--status", "pending", "--all")
    assert "1 message for publisher:broker" in run("outbox_requeue", *waiting)
    assert "Requeued 1" in run("outbox_requeue", "--consumer", "publisher:broker", *waiting)
    assert "Discarded 1" in run("outbox_discard", "--consumer", "publisher:broker", *waiting)
    assert states("broker") == [("discarded", 1)]


@on_every_database
def test_an_operator_retries_a_waiting_delivery_of_one_consumer():
    failing = [1]
    ledger(failing)
    ledger([1], name="mail")
    send(1, 2, aggregate="a")
    consume()
    failing.clear()

    said = run("outbox_requeue", "--status", "pending", "--all")
    assert "1 message for ledger (there are more for mail" in said
    assert "Would requeue 1 delivery" in run(*RETRY, "--aggregate", "order:a", "--dry-run")
    assert "Nothing to requeue" in run(*RETRY, "--aggregate", "order:b")
    assert "Nothing to requeue" in run(*RETRY, "--error", "KeyError")
    assert "--status pending" in run("outbox_requeue", "--consumer", "ledger", "--all")
    consume()
    assert booked() == []

    assert "Requeued 1 delivery" in run(*RETRY, "--error", "ValueError", "--since", "1h")
    consume()
    assert (booked(), booked("mail")) == ([1, 2], [])
    assert states() == [("done", 2), ("done", 1)]
    assert AuditEntry.objects.latest("id").count == 1


RETRY = ("outbox_requeue", "--consumer", "ledger", "--status", "pending")
DISCARD = ("outbox_discard", "--consumer", "ledger", "--status", "pending")


@on_every_database
def test_an_operator_discards_a_waiting_delivery_but_not_a_running_one():
    ledger([1])
    first, _ = send(1, 2, aggregate="a")
    consume("--max-messages", "1")
    assert "Discarded 1 delivery" in run(*DISCARD, "--id", first.message_id, "--reason", "OPS-1")
    assert Delivery.objects.discarded().get().discard_reason == "OPS-1"
    assert OutboxMessage.objects.published().count() == 2

    store_for().start(claim())
    with pytest.raises(CommandError, match="running") as raised:
        run(*DISCARD, "--all")
    assert raised.value.returncode == 3
    assert states() == [("discarded", 1), ("pending", 1)]


@on_every_database
def test_a_misspelt_consumer_is_refused():
    ledger()
    with pytest.raises(CommandError, match="no consumer 'leger'"):
        run("outbox_discard", "--consumer", "leger", "--all")
