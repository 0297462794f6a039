"""Cancelling, replacing and dropping waiting messages, on every SQL database."""

from __future__ import annotations

import threading
from contextlib import contextmanager
from dataclasses import replace
from datetime import timedelta
from uuid import uuid4

import pytest
from django.db import connection, transaction
from django.db.models import F
from django.test.utils import CaptureQueriesContext

from django_outbox import Cancellation, KeyOutcome, Replace, Unique, cancel, enqueue
from django_outbox.databases.clock import DatabaseNow
from django_outbox.exceptions import DuplicateMessageId, InvalidPayload
from django_outbox.messages.batches import Dead, Published, Released, Retry
from django_outbox.models import MessageKey, OutboxMessage
from django_outbox.operations.messages.changes import REPLAY, REQUEUE
from django_outbox.operations.prune import prune
from tests.support.databases import on_every_database
from tests.support.rows import LIMITS, statements
from tests.support.threads import PATIENCE, Worker, elsewhere, wait_for
from tests.support.waiting import wait_for_a_waiting_connection

pytestmark = [pytest.mark.slow, on_every_database, pytest.mark.usefixtures("database")]

HOUR = timedelta(hours=1)


def put(name, key=None, topic="invoice.changed", **options):
    with transaction.atomic():
        return enqueue(topic, {"name": name}, key=key, **options)


def pending():
    return [each.payload["name"] for each in OutboxMessage.objects.pending().order_by("id")]


def take(database, limits=LIMITS):
    batch = database.claim(limits, "host:1")
    return [each.message.payload["name"] for each in batch.claimed] if batch else []


def attempt(database, settlement, **options):
    batch = database.claim(LIMITS, "host:1")
    database.settle(batch.token, {each.row_id: settlement for each in batch.claimed}, **options)


@contextmanager
def uncommitted(work, *, commits=True):
    """Run the function in another thread's transaction, which ends with the block."""
    done, may_end, results = threading.Event(), threading.Event(), []

    def run():
        with transaction.atomic():
            try:
                results.append(work())
            finally:
                done.set()
            wait_for(may_end, "the transaction may end")
            transaction.set_rollback(not commits)

    worker = Worker(run)
    try:
        wait_for(done, "the work is done")
        yield results[0]
    finally:
        may_end.set()
        worker.result()


def take_meanwhile(database, limits=LIMITS):
    """Claim while another transaction is open. SQLite's claim could only wait for it to end."""
    return [] if database.vendor == "sqlite" else take(database, limits)


def test_a_cancelled_message_is_never_claimed(database):
    first, second = put("a"), put("b")
    assert cancel(first) is Cancellation.CANCELLED
    assert cancel(str(first.message_id)) is Cancellation.CANCELLED
    assert take(database) == ["b"]
    assert cancel(second.message_id) is Cancellation.TOO_LATE
    assert cancel(uuid4()) is cancel(key="unknown") is Cancellation.NOT_FOUND


def test_cancel_by_key_takes_the_latest_message_and_frees_the_key():
    put("a", Replace("k"), delay=HOUR)
    put("b", Replace("k"), delay=HOUR)
    assert cancel(key="k")
    assert pending() == []
    assert put("c", Unique("k")).key_outcome is KeyOutcome.NEW


HISTORIES = {
    "in flight": take,
    "released": lambda db: attempt(db, Released()),
    "retrying": lambda db: attempt(db, Retry(HOUR, "refused")),
    "dead": lambda db: attempt(db, Dead("refused")),
    "requeued": lambda db: (attempt(db, Dead("")), REQUEUE.apply(OutboxMessage.objects.all())),
    "published": lambda db: attempt(db, Published()),
    "replayed": lambda db: (attempt(db, Published()), REPLAY.apply(OutboxMessage.objects.all())),
    "published and deleted": lambda db: attempt(db, Published(), delete_published=True),
}


@pytest.mark.parametrize("history", HISTORIES)
def test_a_message_that_was_ever_attempted_is_left_alone(database, history):
    put("a", Replace("r"))
    put("b", Unique("u"))
    HISTORIES[history](database)
    before = list(OutboxMessage.objects.order_by("id").values())
    assert cancel(key="r") is Cancellation.TOO_LATE
    assert put("c", Replace("r")).key_outcome is KeyOutcome.TOO_LATE
    assert put("d", Unique("u")).key_outcome is KeyOutcome.TOO_LATE
    assert list(OutboxMessage.objects.order_by("id").values())[:-2] == before
    assert pending()[-2:] == ["c", "d"]


def test_a_replacement_has_a_new_id_and_its_own_due_time(database):
    first, second = put("a", Replace("k"), delay=HOUR), put("b", Replace("k"))
    assert (first.key_outcome, second.key_outcome) == (KeyOutcome.NEW, KeyOutcome.REPLACED)
    assert first.message_id != second.message_id
    assert pending() == take(database) == ["b"]


def test_a_dropped_message_returns_the_waiting_one():
    with transaction.atomic():
        first, second = put("a", Unique("k")), put("b", Unique("k"))
        put("c", Unique("K"))
    assert (second.key_outcome, second.message_id) == (KeyOutcome.DROPPED, first.message_id)
    assert pending() == ["a", "c"]


def test_unique_drops_a_message_only_for_one_of_its_own_topic():
    first = [put(topic, Unique("k"), topic) for topic in "abc"]
    again = [put("again", Unique("k"), topic) for topic in "abca"]
    assert [each.message_id for each in again] == [each.message_id for each in (*first, first[0])]
    assert put("new b", Replace("k"), "b").key_outcome is KeyOutcome.REPLACED
    put("other key", Unique("l"))
    assert pending() == ["a", "c", "new b", "other key"]
    assert cancel(key="k")
    assert pending() == ["other key"]


def test_replace_names_both_topics_if_it_cancels_a_message_of_another(caplog):
    online, offline = f"online.{uuid4()}", f"offline.{uuid4()}"
    for topic in (online, online, offline, online, offline):
        put(topic, Replace("k"), topic)
    assert pending() == [offline]
    lines = [each for each in caplog.records if getattr(each, "event", "") == "key_shared"]
    assert [each.args for each in lines] == [(offline, online), (online, offline)]


def test_unique_keeps_a_message_that_is_due_later():
    put("tomorrow", Unique("k"), delay=24 * HOUR)
    assert put("now", Unique("k")).key_outcome is KeyOutcome.DROPPED


@pytest.mark.parametrize("kind", [Replace, Unique])
def test_cancel_by_key_also_takes_overdue_messages(database, kind):
    def put_overdue(name):
        put(name, kind("k", max_wait=HOUR))
        MessageKey.objects.update(waiting_since=F("waiting_since") - 2 * HOUR)

    put_overdue("sent")
    put_overdue("sent too")
    attempt(database, Published())
    for name in "abc":
        put_overdue(name)
    assert MessageKey.objects.count() == 3
    assert cancel(key="k") is Cancellation.CANCELLED
    assert pending() == []


def test_a_refused_replacement_leaves_the_waiting_message():
    taken = put("other").message_id
    put("a", Replace("k"))
    with transaction.atomic():
        with pytest.raises(InvalidPayload):
            enqueue("invoice.changed", object(), key=Replace("k"))
        with pytest.raises(DuplicateMessageId):
            enqueue("invoice.changed", {}, key=Replace("k"), message_id=taken)
        assert put("b", Replace("k"), message_id=taken, on_conflict="ignore") is None
    assert pending() == ["other", "a"]
    assert put("c", Replace("k")).key_outcome is KeyOutcome.REPLACED


@pytest.mark.parametrize("use_tz", [True, False])
def test_replacements_are_due_when_the_first_has_waited_for_max_wait(settings, use_tz):
    settings.USE_TZ = use_tz
    key = Replace("k", max_wait=HOUR)
    put("a", key, delay=HOUR / 2)
    MessageKey.objects.update(waiting_since=F("waiting_since") - HOUR * 0.75)
    since = MessageKey.objects.get().waiting_since
    for name in "bc":
        assert put(name, key, delay=HOUR / 2).available_at == since + HOUR
    assert pending() == ["c"]


@pytest.mark.parametrize("kind", [Replace, Unique])
def test_an_overdue_message_is_neither_replaced_nor_locked(database, kind):
    key = kind("k", max_wait=3600)
    put("a", key)
    MessageKey.objects.update(waiting_since=F("waiting_since") - 2 * HOUR)
    with uncommitted(lambda: put("b", key, delay=60)) as second:
        taken = take_meanwhile(database)
    assert second.key_outcome is KeyOutcome.TOO_LATE
    assert (taken if database.vendor != "sqlite" else take(database)) == ["a"]
    assert put("c", key).key_outcome in (KeyOutcome.REPLACED, KeyOutcome.DROPPED)


HOLDERS = {
    "drop": (lambda: put("x", Unique("k")), True),
    "cancel, rolled back": (lambda: cancel(key="k"), False),
    "replace, rolled back": (lambda: put("x", Replace("k")), False),
}


@pytest.mark.parametrize("holder", HOLDERS)
@pytest.mark.parametrize("uses_cursor", [False, True])
def test_a_held_message_neither_starts_nor_is_overtaken(database, holder, uses_cursor):
    start = put("a1", aggregate=("t", "a")).available_at
    put("a2", Unique("k"), aggregate=("t", "a"))
    put("a3", aggregate=("t", "a"))
    put("b1", aggregate=("t", "b"))
    limits = replace(LIMITS, due_since=start) if uses_cursor else LIMITS
    work, commits = HOLDERS[holder]
    with uncommitted(work, commits=commits):
        taken = take_meanwhile(database, limits)
    if database.vendor == "sqlite":
        assert take(database) == ["a1", "a2", "a3", "b1"]
        return
    assert taken == ["a1", "b1"]
    first = OutboxMessage.objects.order_by("id").first()
    database.settle(first.lease_token, {first.pk: Published()})
    assert take(database) == ["a2", "a3"]


@pytest.mark.parametrize(
    ("kind", "commits", "outcome", "left"),
    [
        (Unique, True, KeyOutcome.DROPPED, ["a"]),
        (Unique, False, KeyOutcome.NEW, ["b"]),
        (Replace, True, KeyOutcome.REPLACED, ["b"]),
    ],
)
def test_the_second_transaction_with_a_key_waits_for_the_first(kind, commits, outcome, left):
    with uncommitted(lambda: put("a", kind("k")), commits=commits):
        second = elsewhere(lambda: put("b", kind("k")))
        wait_for_a_waiting_connection()
    assert second.result(PATIENCE).key_outcome is outcome
    assert pending() == left


def test_transactions_with_different_keys_do_not_wait_for_each_other(database):
    if database.vendor == "sqlite":
        pytest.skip("SQLite has a single writer")
    put("a", Replace("k"))
    with uncommitted(lambda: put("b", Replace("k"))):
        for number in range(8):
            put("other", Replace(f"k{number % 4}"))
    assert pending() == ["b", *["other"] * 4]


def test_cancel_that_loses_the_race_with_a_claim_is_too_late(database):
    message = put("a")
    with uncommitted(lambda: take(database)) as taken:
        cancelling = elsewhere(lambda: cancel(message))
        wait_for_a_waiting_connection()
    assert (taken, cancelling.result(PATIENCE)) == (["a"], Cancellation.TOO_LATE)


def test_a_message_in_flight_is_not_locked(database):
    if database.vendor == "sqlite":
        pytest.skip("SQLite has a single writer")
    put("a", Unique("k"))
    batch = database.claim(LIMITS, "host:1")
    with uncommitted(lambda: put("b", Unique("k"))):
        assert database.settle(batch.token, {batch.claimed[0].row_id: Published()}) == set()
    assert pending() == ["b"]


def test_racing_relays_and_producers_lose_no_replacement(database):
    def produce(name):
        return [put(f"{name}{number}", Replace("k")) for number in range(10)]

    put("first", Replace("k"))
    producers, taken = [Worker(produce, name) for name in "abc"], []
    while any(each.is_at_work for each in producers):
        taken += take(database)
    outcomes = [message.key_outcome for each in producers for message in each.result()]
    taken += take(database)
    assert len(taken) == 1 + outcomes.count(KeyOutcome.TOO_LATE)
    assert sorted(taken) == sorted(pending())
    assert OutboxMessage.objects.discarded().count() == outcomes.count(KeyOutcome.REPLACED)
    assert not OutboxMessage.objects.discarded().filter(attempts__gt=0).exists()


def test_a_plain_enqueue_is_one_insert():
    with transaction.atomic(), CaptureQueriesContext(connection) as queries:
        enqueue("invoice.changed", {})
    assert len(queries) == statements()


def test_a_key_is_pruned_after_its_message(database):
    put("a", Unique("sent"))
    attempt(database, Published(), delete_published=True)
    waiting = put("b", Unique("waiting"), delay=HOUR)
    assert prune().message_keys == 0
    MessageKey.objects.update(used_at=DatabaseNow() - 48 * HOUR)
    assert prune().message_keys == 1
    assert MessageKey.objects.get().message_id == waiting.message_id
