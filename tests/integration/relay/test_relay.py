"""The relay on every database, with a publisher that answers as the test says."""

import logging
import threading
import time
from dataclasses import replace
from datetime import timedelta
from functools import partial
from types import SimpleNamespace

import pytest
from django.db import connection, transaction
from django.db.models import F
from django.db.models.functions import Now
from django.utils import timezone

from django_outbox import enqueue, signals
from django_outbox.causes import Cause
from django_outbox.conf import outbox_settings as settings_in_force
from django_outbox.databases.clock import DatabaseNow, read_clock
from django_outbox.exceptions import ImproperlyConfiguredOutbox
from django_outbox.messages.routing import TopicSelection
from django_outbox.models import OutboxMessage, RelayProcess, Status
from django_outbox.operations.messages.selection import every_message
from django_outbox.operations.messages.states import blocked_by
from django_outbox.operations.requeue import requeue
from django_outbox.publishers.base import Outcome
from django_outbox.relay import health, loop, publish
from django_outbox.relay.loop import Relay
from django_outbox.relay.outcomes import Totals
from django_outbox.runtime.stop import StopFlag
from django_outbox.testing import ScriptedPublisher
from tests.integration.relay.relays import enqueued, relay_to, rows
from tests.support.aliases import set_up
from tests.support.databases import on_databases, on_every_database, on_postgresql
from tests.support.threads import Worker, wait_until


def sent(publisher):
    return [message.payload["n"] for message in publisher.received]


def always(outcome):
    return ScriptedPublisher(lambda message: outcome)


@pytest.fixture
def let_pass(monkeypatch):
    """Puts the clock of batches in flight forward by so many seconds."""
    passed = []
    monkeypatch.setattr(publish, "monotonic", lambda: time.monotonic() + sum(passed))
    return passed.append


@on_every_database
def test_a_committed_message_is_published_and_marked_as_published(database):
    [row] = enqueued()
    publisher = ScriptedPublisher()
    assert relay_to(publisher).run_once() == Totals(claimed=1, published=1)
    [message] = publisher.received
    assert (message.id, message.payload, message.attempt) == (row.message_id, {"n": 0}, 1)
    row.refresh_from_db()
    assert (row.status, row.attempts, row.lease_token) == (Status.PUBLISHED, 1, None)
    assert row.published_at >= row.created_at


def test_a_publisher_needs_only_its_methods(database):
    enqueued()
    scripted = ScriptedPublisher()
    bare = SimpleNamespace(publish=scripted.publish, probe=scripted.probe, close=scripted.close)
    assert relay_to(bare).run_once() == Totals(claimed=1, published=1)


@on_every_database
def test_a_failed_message_is_retried_after_a_backoff_and_is_dead_after_max_attempts(
    database, outbox_settings
):
    outbox_settings(MAX_ATTEMPTS=2, BACKOFF_BASE=3600, BACKOFF_CAP=3600)
    [row] = enqueued()
    relay = relay_to(always(Outcome.FAILED))
    assert relay.drain() == Totals(claimed=1, retried=1)
    row.refresh_from_db()
    assert (row.status, row.attempts, row.last_error) == (Status.PENDING, 1, "scripted")
    assert relay.drain() == Totals(), "it is not due yet"
    rows().update(available_at=Now())
    assert relay.drain() == Totals(claimed=1, dead=1)
    row.refresh_from_db()
    assert (row.status, row.attempts) == (Status.DEAD, 2)


@pytest.mark.slow
def test_an_outage_counts_no_attempt_and_opens_and_closes_the_circuit_breaker_once(
    database, outbox_settings
):
    heard = []

    def opened(publisher, reason, **kwargs):
        heard.append(("opened", publisher, reason))

    def closed(publisher, **kwargs):
        heard.append(("closed", publisher))

    signals.breaker_opened.connect(opened)
    signals.breaker_closed.connect(closed)
    enqueued(3)
    publisher = ScriptedPublisher()
    publisher.is_down = True
    relay = relay_to(publisher)
    stop = StopFlag()
    worker = Worker(relay.run, stop)
    wait_until(lambda: heard, "the breaker opens")
    wait_until(lambda: not rows().exclude(lease_token=None).exists(), "the rows are released")
    time.sleep(1.2)  # long enough for some probes to come back in vain
    assert set(rows().values_list("status", "attempts")) == {(Status.PENDING, 0)}
    publisher.is_down = False
    wait_until(lambda: rows().published().count() == 3, "the backlog drains")
    stop.set()
    worker.result()
    assert heard == [("opened", "default", "scripted"), ("closed", "default")]
    assert set(rows().values_list("attempts", flat=True)) == {1}


@on_every_database
def test_an_outage_of_one_broker_does_not_block_another_broker(database, outbox_settings):
    outbox_settings(
        PUBLISHERS={
            "up": {"BACKEND": "django_outbox.testing.ScriptedPublisher"},
            "down": {"BACKEND": "django_outbox.testing.ScriptedPublisher"},
        },
        ROUTES=[("order.*", {"publisher": "down"}), ("#", {"publisher": "up"})],
    )
    publishers = {"up": ScriptedPublisher(), "down": ScriptedPublisher()}
    publishers["down"].is_down = True
    enqueued(2, topic="order.placed")
    enqueued(2)
    relay = Relay(publisher_for=publishers.__getitem__)
    relay.drain()
    assert relay.is_any_broker_down
    assert len(publishers["up"].received) == 2
    enqueued(2)
    relay.drain()
    assert len(publishers["up"].received) == 4
    assert set(rows().pending().values_list("topic", "attempts")) == {("order.placed", 0)}


@on_every_database
def test_order_within_an_aggregate_survives_failures(database, outbox_settings):
    outbox_settings(BACKOFF_BASE=0.001, BACKOFF_CAP=0.001, MAX_ATTEMPTS=100)
    enqueued(8, aggregate="a")
    enqueued(8, aggregate="b")
    confirmed = {"a": [], "b": []}
    turns = iter(range(10**6))

    def every_third_fails(message):
        if next(turns) % 3 == 2:
            return Outcome.FAILED
        confirmed[message.aggregate_id].append(message.payload["n"])
        return Outcome.CONFIRMED

    relay = relay_to(ScriptedPublisher(every_third_fails))
    wait_until(lambda: relay.drain() == Totals() and not rows().pending().exists(), "all is sent")
    assert confirmed == {"a": list(range(8)), "b": list(range(8))}


@on_every_database
def test_messages_behind_a_failed_one_in_its_aggregate_are_released_without_an_attempt(database):
    enqueued(4, aggregate="a")
    publisher = ScriptedPublisher(
        lambda m: Outcome.FAILED if m.payload["n"] == 1 else Outcome.CONFIRMED
    )
    assert relay_to(publisher).run_once() == Totals(claimed=4, published=1, retried=1, released=2)
    assert sent(publisher) == [0, 1]
    assert list(rows().values_list("status", "attempts")) == [
        ("published", 1),
        ("pending", 1),
        ("pending", 0),
        ("pending", 0),
    ]


@on_every_database
@pytest.mark.parametrize(("ordering", "expected"), [("relaxed", [0, 1, 2]), ("none", [0, 1, 2])])
def test_without_strict_ordering_a_failed_message_does_not_block_its_aggregate(
    database, outbox_settings, ordering, expected
):
    outbox_settings(ROUTES=[("#", {"ordering": ordering})])
    enqueued(3, aggregate="a")
    publisher = ScriptedPublisher(
        lambda m: Outcome.FAILED if m.payload["n"] == 0 else Outcome.CONFIRMED
    )
    relay_to(publisher).run_once()
    assert sent(publisher) == expected
    assert list(rows().values_list("status", flat=True)) == ["pending", "published", "published"]


@on_every_database
@pytest.mark.parametrize("options", [{"on_dead": "pass"}, {"ordering": "none"}])
def test_a_dead_message_blocks_its_aggregate_unless_the_route_says_otherwise(
    database, outbox_settings, options
):
    outbox_settings(
        MAX_ATTEMPTS=1,
        ROUTES=[("invoice.*", options), ("#", {})],
    )
    for topic in ("account.closed", "invoice.issued"):
        enqueued(2, aggregate=topic, topic=topic)
    publisher = ScriptedPublisher(
        lambda m: Outcome.REJECTED if m.payload["n"] == 0 else Outcome.CONFIRMED
    )
    relay_to(publisher).drain()
    assert list(rows().values_list("topic", "status")) == [
        ("account.closed", "dead"),
        ("account.closed", "pending"),
        ("invoice.issued", "dead"),
        ("invoice.issued", "published"),
    ]


@on_every_database
def test_a_message_whose_relay_crashed_in_its_last_attempt_is_marked_as_dead(
    database, outbox_settings
):
    outbox_settings(MAX_ATTEMPTS=2)
    [row] = enqueued()
    # As a relay leaves a row that died while publishing it, at its last attempt.
    rows().update(attempts=2)
    publisher = ScriptedPublisher()
    assert relay_to(publisher).run_once() == Totals(claimed=1, dead=1)
    assert publisher.received == []
    row.refresh_from_db()
    assert row.status == Status.DEAD
    assert row.last_cause == "abandoned"


@on_every_database
def test_a_relay_that_lost_its_lease_does_not_overwrite_the_other_relays_outcome(
    database, outbox_settings
):
    lost = []

    def on_lost(count, message_ids, **kwargs):
        lost.append((count, message_ids))

    signals.lease_lost.connect(on_lost)
    [row] = enqueued()
    other = ScriptedPublisher()

    def while_another_takes_over(message):
        rows().update(lease_expires_at=Now() - timedelta(seconds=1))
        assert relay_to(other).run_once() == Totals(claimed=1, published=1)
        return Outcome.FAILED

    slow = relay_to(ScriptedPublisher(while_another_takes_over))
    assert slow.run_once() == Totals(claimed=1, lost=1)
    row.refresh_from_db()
    assert (row.status, row.attempts, row.last_attempt) == (Status.PUBLISHED, 1, "alone")
    assert lost == [(1, [row.message_id])]


@on_every_database
def test_during_a_slow_consumer_unstarted_messages_are_released_and_other_leases_extended(
    database, monkeypatch, let_pass
):
    monkeypatch.setattr(publish, "INLINE_HEARTBEAT_INTERVAL", 0.05)
    enqueued(2 * publish.INLINE_ROUND + 2)
    other = ScriptedPublisher()
    unhurried = replace(settings_in_force(), lease=timedelta(hours=1))

    def is_prolonged(since):
        let_pass(20)
        return rows().first().lease_expires_at >= since + settings_in_force().lease

    def outlast_the_lease(message):
        if (
            message.payload["n"] == publish.INLINE_ROUND
        ):  # the round before is done, and not settled
            let_pass(31)
            wait_until(lambda: not rows().last().lease_token, "the last are released")
            assert relay_to(other, settings=unhurried).drain() == Totals(claimed=2, published=2)
            for _ in range(3):
                wait_until(
                    partial(is_prolonged, read_clock(database.alias)),
                    "the others are kept",
                    every=0.1,
                )
        return Outcome.CONFIRMED

    publisher = ScriptedPublisher(outlast_the_lease)
    assert relay_to(publisher).run_once() == Totals(claimed=22, published=20, released=2)
    assert sent(publisher) + sent(other) == list(range(22))
    assert set(rows().values_list("status", "attempts")) == {("published", 1)}


@on_every_database
def test_a_relay_keeps_writing_its_heartbeat_during_a_slow_consumer(database, monkeypatch):
    monkeypatch.setattr(publish, "INLINE_HEARTBEAT_INTERVAL", 0.05)
    enqueued()

    told = []

    def take_long(message):
        seen, turns = RelayProcess.objects.get().seen_at, len(told)
        wait_until(lambda: RelayProcess.objects.get().seen_at > seen, "it is seen again")
        wait_until(lambda: len(told) > turns, "its process manager is told")
        return Outcome.CONFIRMED

    relay = relay_to(ScriptedPublisher(take_long), watcher=told.append)
    assert relay.drain().published == 1


def test_messages_that_a_broker_confirmed_are_settled_before_local_consumers_run(
    database, outbox_settings
):
    class Broker(ScriptedPublisher):
        supports_concurrent_publish = True

    def look(message):
        assert rows().get(topic="order.placed").status == Status.PUBLISHED
        return Outcome.CONFIRMED

    local = {"BACKEND": "django_outbox.publishers.local.LocalPublisher"}
    outbox_settings(
        PUBLISHERS={"default": local, "broker": local},
        ROUTES=[("order.*", {"publisher": "broker"}), ("#", {})],
    )
    publishers = {"default": ScriptedPublisher(look), "broker": Broker()}
    enqueued()
    enqueued(topic="order.placed")
    relay = Relay(publisher_for=publishers.__getitem__)
    assert relay.run_once() == Totals(claimed=2, published=2)


def test_messages_that_are_not_sent_within_half_of_the_lease_are_released(database, let_pass):
    enqueued(3, aggregate="a")

    def slow(message):
        let_pass(31)
        return Outcome.CONFIRMED

    turn = relay_to(ScriptedPublisher(slow)).run_once()
    assert turn == Totals(claimed=3, published=1, released=2)
    assert list(rows().values_list("status", "attempts"))[1:] == [("pending", 0)] * 2


def test_a_batch_is_bounded_by_bytes_but_takes_at_least_one(database, outbox_settings):
    outbox_settings(BATCH_BYTES=1000)
    with transaction.atomic():
        for size in (10, 10, 5000, 10):
            enqueue("invoice.issued", {"n": 0, "text": "x" * size})
    relay = relay_to(ScriptedPublisher())
    assert [relay.run_once().claimed for _ in range(4)] == [2, 1, 1, 0]


def test_only_the_topics_asked_for_are_published(database):
    enqueued(topic="invoice.issued")
    enqueued(topic="order.placed")
    publisher = ScriptedPublisher()
    relay_to(publisher, topics=TopicSelection.only(["order.*"])).drain()
    assert [message.topic for message in publisher.received] == ["order.placed"]


def test_a_message_whose_route_was_removed_is_retried_with_an_error_that_names_routes(
    database, outbox_settings
):
    [row] = enqueued()
    outbox_settings(ROUTES=[("order.*", {})], MAX_ATTEMPTS=1)
    relay_to(ScriptedPublisher()).run_once()
    row.refresh_from_db()
    assert (row.status, row.attempts) == (Status.PENDING, 1)
    assert "OUTBOX['ROUTES']" in row.last_error
    outbox_settings(ROUTES=[("#", {})])
    rows().update(available_at=DatabaseNow())
    assert relay_to(ScriptedPublisher()).run_once().published == 1


class Unbound(ScriptedPublisher):
    """A broker without a queue for some topics."""

    def __init__(self, *unbound):
        super().__init__(
            lambda m: Outcome.REJECTED if m.topic in self.unbound else Outcome.CONFIRMED
        )
        self.unbound = unbound

    def publish(self, messages):
        return [
            replace(receipt, is_unroutable=receipt.outcome is Outcome.REJECTED)
            for receipt in super().publish(messages)
        ]


def test_the_unroutable_timeout_defaults_to_one_day_even_with_a_short_backoff(outbox_settings):
    outbox_settings(BACKOFF_BASE=1, BACKOFF_CAP=30)
    assert settings_in_force().unroutable_timeout == timedelta(days=1)


@on_every_database
def test_an_unroutable_message_is_dead_only_after_the_unroutable_timeout(database, outbox_settings):
    outbox_settings(MAX_ATTEMPTS=1, UNROUTABLE_TIMEOUT=3600)
    [row] = enqueued(delay=timedelta(seconds=0.1))
    rows().update(created_at=F("created_at") - timedelta(days=3), available_at=DatabaseNow())
    relay = relay_to(Unbound("invoice.issued"))

    def again(**changes):
        rows().update(available_at=DatabaseNow(), **changes)
        relay.drain()
        row.refresh_from_db()
        return row.status, row.attempts

    assert again() == (Status.PENDING, 1)
    assert again() == (Status.PENDING, 1)
    almost = F("unroutable_since") - timedelta(seconds=3500)
    assert again(unroutable_since=almost) == (Status.PENDING, 1)
    assert row.available_at <= timezone.now() + timedelta(seconds=100), "its last attempt"
    requeue(every_message())
    assert again(unroutable_since=almost) == (Status.PENDING, 1), "its time began again"
    assert again(unroutable_since=almost) == (Status.DEAD, 2)
    assert row.last_error == "scripted"
    requeue(every_message())
    assert again() == (Status.PENDING, 1), "and again"


@on_every_database
def test_an_unroutable_message_blocks_only_its_own_topic_in_its_aggregate(
    database, outbox_settings
):
    enqueued(2, aggregate="a", topic="invoice.issued")
    enqueued(1, aggregate="a", topic="invoice.paid")
    enqueued(3, aggregate="b", topic="invoice.paid")
    publisher = Unbound("invoice.issued")
    relay = relay_to(publisher)
    for _ in range(3):
        relay.drain()
        rows().filter(available_at__gt=DatabaseNow()).update(available_at=DatabaseNow())
        enqueued(1, aggregate="a", topic="invoice.paid")
    relay.drain()
    passed = [m.aggregate_id for m in publisher.received if m.topic == "invoice.paid"]
    assert sorted(passed) == ["a"] * 4 + ["b"] * 3
    first, second = rows().pending()
    assert list(OutboxMessage.objects.blocked()) == [second]
    assert blocked_by(second, every_message()) == first
    publisher.unbound = ()
    rows().pending().update(available_at=DatabaseNow())
    relay.drain()
    assert [m.id for m in publisher.received][-2:] == [first.message_id, second.message_id]


@on_every_database
def test_a_dead_unroutable_message_that_somebody_needs_blocks_its_whole_aggregate(
    database, outbox_settings
):
    outbox_settings(UNROUTABLE_TIMEOUT=3600)
    enqueued(1, aggregate="a", topic="invoice.issued")
    enqueued(1, aggregate="b", topic="invoice.issued")
    publisher = Unbound("invoice.issued")
    relay = relay_to(publisher)
    relay.drain()
    rows().filter(aggregate_id="a").update(
        unroutable_since=F("unroutable_since") - timedelta(hours=2), available_at=DatabaseNow()
    )
    relay.drain()
    [dead] = rows().dead()
    [behind] = enqueued(1, aggregate="a", topic="invoice.paid")
    enqueued(1, aggregate="b", topic="invoice.paid")
    relay.drain()
    passed = [m.aggregate_id for m in publisher.received if m.topic == "invoice.paid"]
    assert passed == ["b"]
    assert list(OutboxMessage.objects.blocked()) == [behind]
    assert blocked_by(behind, every_message()) == dead


@on_every_database
def test_a_dead_message_of_a_topic_without_a_reader_blocks_only_that_topic(database):
    [dead] = enqueued(1, aggregate="a", topic="invoice.viewed")
    rows().update(
        status="dead", attempts=1, last_cause=Cause.UNHANDLED, unroutable_since=DatabaseNow()
    )
    [behind] = enqueued(1, aggregate="a", topic="invoice.viewed")
    [paid] = enqueued(1, aggregate="a", topic="invoice.paid")
    assert list(OutboxMessage.objects.blocked()) == [behind]
    assert blocked_by(behind, every_message()) == dead
    assert blocked_by(paid, every_message()) is None
    publisher = Unbound()
    relay_to(publisher).drain()
    assert [m.id for m in publisher.received] == [paid.message_id]


@on_every_database
def test_an_unroutable_message_does_not_block_a_relay_for_other_topics(database):
    enqueued(1, aggregate="a", topic="invoice.issued")
    relay_to(Unbound("invoice.issued")).drain()
    rows().update(available_at=timezone.now() + timedelta(hours=1))
    enqueued(2, aggregate="a", topic="invoice.paid")
    others = relay_to(ScriptedPublisher(), topics=TopicSelection.only(["invoice.paid"]))
    assert others.drain().published == 2


@on_every_database
def test_publishing_one_unroutable_message_makes_the_others_of_its_topic_due_at_once(
    database, outbox_settings, caplog
):
    enqueued(30)
    enqueued(5, topic="invoice.paid")
    publisher = Unbound("invoice.issued", "invoice.paid")
    relay = relay_to(publisher)
    relay.drain()
    in_an_hour = timezone.now() + timedelta(hours=1)
    rows().update(available_at=in_an_hour)
    rows().filter(pk=rows()[0].pk).update(available_at=DatabaseNow())
    publisher.unbound = ("invoice.paid",)
    assert relay.drain().published == 30
    left = rows().pending()
    assert set(left.values_list("topic", flat=True)) == {"invoice.paid"}
    assert not left.filter(available_at__lt=in_an_hour).exists()
    [line] = [record for record in caplog.records if record.event == "topic_routable"]
    assert (line.topic, line.count) == ("invoice.issued", 29)


def test_published_rows_are_deleted_at_settle_if_the_retention_is_zero(database, outbox_settings):
    outbox_settings(RETENTION={"published": 0})
    enqueued(3)
    assert relay_to(ScriptedPublisher()).drain().published == 3
    assert not rows().exists()


SECRET = "jane@example.org"


class Broken(ScriptedPublisher):
    """Breaks its contract: it raises."""

    def publish(self, messages):
        raise ValueError(SECRET)


def test_a_publishers_exception_is_an_outage_and_its_text_is_neither_logged_nor_stored(
    database, caplog
):
    heard = []
    enqueued()

    def opened(publisher, reason, **kwargs):
        heard.append(reason)

    signals.breaker_opened.connect(opened)
    relay_to(Broken()).run_once()
    assert heard == ["the publisher raised ValueError"]
    assert "in publish" in caplog.text, "the log says where"
    assert SECRET not in caplog.text
    assert set(rows().values_list("status", "attempts", "last_error")) == {("pending", 0, "")}


class Forgetful(ScriptedPublisher):
    """Breaks its contract: it forgets a receipt."""

    def publish(self, messages):
        return super().publish(messages)[1:]


def test_a_message_without_a_receipt_counts_an_attempt_and_is_retried(database):
    enqueued(2)
    relay_to(Forgetful()).run_once()
    assert list(rows().values_list("status", "attempts")) == [("pending", 1), ("published", 1)]


class Concurrent(ScriptedPublisher):
    """Publishes in the relay's threads; counts how many are at it."""

    supports_concurrent_publish = True

    def __init__(self):
        super().__init__()
        self.at_once = 0
        self.most = 0
        self.both = threading.Barrier(2)
        self.lock = threading.Lock()

    def publish(self, messages):
        with self.lock:
            self.at_once += 1
            self.most = max(self.most, self.at_once)
        try:
            self.both.wait(60)
            return super().publish(messages)
        finally:
            with self.lock:
                self.at_once -= 1


def test_while_one_batch_waits_for_its_confirms_the_next_is_claimed_and_sent(
    database, outbox_settings, monkeypatch
):
    monkeypatch.setattr(publish, "DEPTH", 2)  # Whether a third batch overlaps depends on timing.
    outbox_settings(BATCH_SIZE=5)
    enqueued(20)
    publisher = Concurrent()
    assert relay_to(publisher).drain().published == 20
    assert publisher.most == 2


def test_signal_receivers_that_raise_do_not_affect_the_relay(database, request):
    def raises(**kwargs):
        raise RuntimeError

    for signal in (signals.message_published, signals.message_failed, signals.message_dead):
        signal.connect(raises)
        request.addfinalizer(lambda signal=signal: signal.disconnect(raises))
    enqueued(2)
    turn = relay_to(
        ScriptedPublisher(lambda m: Outcome.FAILED if m.payload["n"] else Outcome.CONFIRMED)
    ).run_once()
    assert turn == Totals(claimed=2, published=1, retried=1)


def test_many_failures_of_one_kind_are_one_log_line(database, caplog):
    enqueued(50)
    relay_to(always(Outcome.REJECTED)).run_once()
    lines = [record for record in caplog.records if record.name == "django_outbox.relay"]
    assert [record.event for record in lines] == ["message_failed"]
    assert lines[0].count == 50


def test_a_stop_settles_the_messages_in_flight_and_leaves_no_lease(database, outbox_settings):
    outbox_settings(BATCH_SIZE=2)
    enqueued(30)
    stop = StopFlag()
    publishing = threading.Event()

    class Slow(ScriptedPublisher):
        supports_concurrent_publish = True

        def publish(self, messages):
            publishing.set()
            wait_until(lambda: stop.is_set, "the relay is told to stop")
            time.sleep(0.3)
            return super().publish(messages)

    publisher = Slow()
    worker = Worker(relay_to(publisher).run, stop)
    assert publishing.wait(30)
    stop.set()
    worker.result()
    assert not rows().exclude(lease_token=None).exists()
    assert 0 < rows().published().count() < 30
    assert rows().published().count() == len(publisher.received)
    assert set(rows().pending().values_list("attempts", flat=True)) == {0}


def test_messages_confirmed_before_the_shutdown_timeout_are_marked_as_published(
    database, outbox_settings
):
    outbox_settings(SHUTDOWN_TIMEOUT=0.3)
    enqueued(3, aggregate="a")
    stop, stuck, go_on = StopFlag(), threading.Event(), threading.Event()

    class StuckAtTheSecond(ScriptedPublisher):
        supports_concurrent_publish = True

        def publish(self, messages):
            if self.received:
                stuck.set()
                go_on.wait(60)
            return super().publish(messages)

    publisher = StuckAtTheSecond()
    worker = Worker(relay_to(publisher).run, stop)
    assert stuck.wait(30)
    stop.set()
    worker.result()
    assert list(rows().values_list("status", "attempts", "lease_token")) == [
        ("published", 1, None),
        ("pending", 0, None),
        ("pending", 0, None),
    ]
    go_on.set()
    wait_until(lambda: len(publisher.received) == 2, "the second is sent after all")
    assert sent(publisher) == [0, 1], "but nothing behind it"


def test_a_publisher_that_works_in_the_relays_thread_stops_between_two_messages(database):
    enqueued(50)
    stop = StopFlag()

    def stopping(message):
        stop.set()
        return Outcome.CONFIRMED

    publisher = ScriptedPublisher(stopping)
    relay_to(publisher).run(stop)
    assert 0 < len(publisher.received) < 50
    assert rows().published().count() == len(publisher.received)
    assert not rows().exclude(lease_token=None).exists()


def test_a_drain_that_is_stopped_settles_and_leaves_no_lease(database, outbox_settings):
    outbox_settings(BATCH_SIZE=2)
    enqueued(6)
    stop = StopFlag()

    def stopping(message):
        stop.set()
        return Outcome.CONFIRMED

    totals = relay_to(ScriptedPublisher(stopping)).drain(stop=stop)
    assert totals == Totals(claimed=2, published=2)
    assert not rows().exclude(lease_token=None).exists()


@pytest.mark.slow
def test_the_relay_makes_few_empty_claims_while_the_remaining_messages_are_blocked(
    database, outbox_settings, monkeypatch
):
    monkeypatch.setattr(loop, "_RECEIPTS_WAIT", 60)  # each wait in vain is followed by a claim
    outbox_settings(BATCH_SIZE=10)
    with transaction.atomic():
        for _ in range(50):
            for aggregate in range(20):  # two batches hold them all
                enqueue("invoice.issued", {"n": 0}, aggregate=("t", str(aggregate)))
    found = []
    claim = type(database).claim

    def counted(*arguments):
        found.append(claim(*arguments))
        return found[-1]

    monkeypatch.setattr(type(database), "claim", counted)

    class Slow(ScriptedPublisher):
        supports_concurrent_publish = True

        def publish(self, messages):
            time.sleep(0.02)
            return super().publish(messages)

    assert relay_to(Slow()).drain() == Totals(claimed=1000, published=1000)
    assert sum(batch is None for batch in found) < 20, "at each of 100 batches one"


@pytest.mark.slow
def test_a_slow_broker_does_not_block_another_broker(database, outbox_settings, monkeypatch):
    monkeypatch.setattr(
        "django_outbox.relay.claim.BLOCKED_CLAIM_INTERVAL", 10**9
    )  # never, as far as one can wait
    outbox_settings(
        PUBLISHERS={
            "fast": {"BACKEND": "django_outbox.testing.ScriptedPublisher"},
            "slow": {"BACKEND": "django_outbox.testing.ScriptedPublisher"},
        },
        ROUTES=[("order.*", {"publisher": "slow"}), ("#", {"publisher": "fast"})],
        BATCH_SIZE=4,
    )
    go_on = threading.Event()

    class Slow(ScriptedPublisher):
        supports_concurrent_publish = True

        def publish(self, messages):
            go_on.wait(60)
            return super().publish(messages)

    publishers = {"slow": Slow(), "fast": ScriptedPublisher()}
    for _ in range(10):
        enqueued(2, topic="order.placed")
        enqueued(2)
    stop = StopFlag()
    worker = Worker(Relay(publisher_for=publishers.__getitem__).run, stop)
    wait_until(lambda: rows().published().count() == 20, "all of the fast one's are out")
    leased = rows().exclude(lease_token=None).count()
    assert leased == 2 * publish.DEPTH, "the slow one has as many batches under way as it may"
    time.sleep(0.5)  # the relay has found nothing else to claim
    enqueued()
    wait_until(lambda: rows().published().count() == 21, "what came later is out, too")
    go_on.set()
    wait_until(lambda: rows().published().count() == 41, "the slow one's follow")
    stop.set()
    worker.result()


def test_a_relay_does_not_start_if_its_publisher_cannot_be_imported(database, outbox_settings):
    outbox_settings(PUBLISHERS={"default": {"BACKEND": "nowhere.Publisher"}})
    with pytest.raises(ImproperlyConfiguredOutbox, match="nowhere"):
        Relay()


def test_a_publisher_whose_longest_publish_exceeds_half_of_the_lease_is_refused(
    database, outbox_settings
):
    class Slow(ScriptedPublisher):
        longest_publish = timedelta(seconds=31)

    with pytest.raises(ImproperlyConfiguredOutbox, match=r"'LEASE'.*'default'.*62 s or more"):
        relay_to(Slow())
    outbox_settings(LEASE=62)
    relay_to(Slow())


def test_a_stop_releases_unconfirmed_messages_after_the_shutdown_timeout(database, outbox_settings):
    outbox_settings(SHUTDOWN_TIMEOUT=0.3)
    enqueued(1)
    stop, publishing, go_on = StopFlag(), threading.Event(), threading.Event()

    class Stuck(ScriptedPublisher):
        supports_concurrent_publish = True

        def publish(self, messages):
            publishing.set()
            go_on.wait(60)
            return super().publish(messages)

    worker = Worker(relay_to(Stuck()).run, stop)
    assert publishing.wait(30)
    stop.set()
    worker.result()
    go_on.set()
    assert set(rows().values_list("status", "attempts", "lease_token")) == {("pending", 0, None)}


@on_every_database
def test_a_sleeping_relay_finds_scheduled_and_new_rows(database, outbox_settings):
    outbox_settings(POLL_INTERVAL=(0.01, 0.1))
    publisher = ScriptedPublisher()
    stop = StopFlag()
    worker = Worker(relay_to(publisher).run, stop)
    enqueued(delay=timedelta(seconds=0.5))
    wait_until(lambda: len(publisher.received) == 1, "the scheduled row is published")
    enqueued()
    wait_until(lambda: len(publisher.received) == 2, "the new row is published")
    stop.set()
    worker.result()


@on_postgresql
@pytest.mark.parametrize(
    ("options", "milliseconds"), [({}, 10_000), ({"tcp_user_timeout": 3_000}, 3_000)]
)
def test_the_relays_database_connection_has_a_tcp_user_timeout(database, options, milliseconds):
    """Or it would stand still for a quarter of an hour: what the system takes to give a line up."""
    known = []
    stop = StopFlag()

    def look(message):
        known.append(connection.connection.info.get_parameters()["tcp_user_timeout"])
        stop.set()
        return Outcome.CONFIRMED

    def run():
        connection.ensure_connection()  # as an app's ready() may do
        relay_to(ScriptedPublisher(look)).run(stop)

    enqueued()
    with set_up(OPTIONS=options):
        Worker(run).result()
    assert known == [str(milliseconds)]


@pytest.mark.slow
@on_postgresql
def test_a_listening_relay_is_woken_long_before_it_would_poll(
    database, outbox_settings, monkeypatch
):
    monkeypatch.setattr("django_outbox.relay.policy.SLOW_CLAIM", 3600)  # or its cursor wakes it
    monkeypatch.setattr(health, "HEARTBEAT_INTERVAL", 3600)  # nor is it awake to say that it lives
    outbox_settings(POLL_INTERVAL=(60, 3600))
    publisher = ScriptedPublisher()
    stop = StopFlag()
    worker = Worker(relay_to(publisher).run, stop)
    for number in range(20):
        enqueued()
        wait_until(lambda n=number: len(publisher.received) == n + 1, "the relay is woken")
    enqueued(delay=timedelta(seconds=0.3))
    enqueued()
    wait_until(lambda: len(publisher.received) == 22, "the scheduled row is due")
    stop.set()
    worker.result()


@on_databases("mysql", "sqlite")
def test_a_relay_polls_if_the_database_has_no_notifications_and_logs_that_once(database, caplog):
    caplog.set_level(logging.INFO, "django_outbox")
    publisher = ScriptedPublisher()
    stop = StopFlag()
    worker = Worker(relay_to(publisher).run, stop)
    for number in range(3):
        enqueued()
        wait_until(lambda n=number: len(publisher.received) == n + 1, "the relay polls")
    stop.set()
    worker.result()
    assert [record.event for record in caplog.records].count("polling") == 1


def test_a_claim_counts_an_attempt_and_an_expired_lease_lets_another_relay_publish(database):
    [row] = enqueued()
    relay = relay_to(ScriptedPublisher())
    relay.database.claim(relay._claimer.limits, "somebody")
    row.refresh_from_db()
    assert (row.attempts, row.leased_by) == (1, "somebody")
    assert OutboxMessage.objects.in_flight().count() == 1
    rows().update(lease_expires_at=F("lease_expires_at") - timedelta(hours=1))
    assert relay.drain() == Totals(claimed=1, published=1)
