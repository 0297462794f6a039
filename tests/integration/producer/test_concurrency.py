"""Two transactions that enqueue at the same time: the same event, or each in the other's way."""

from __future__ import annotations

import threading
import uuid

import pytest
from django.db import transaction
from django.db.models import F

from django_outbox import Event, enqueue, enqueue_many
from django_outbox.exceptions import DuplicateMessageId, EffectUndone
from django_outbox.models import OutboxMessage
from django_outbox.signals import message_enqueued
from tests.support.databases import on_every_database, on_postgresql_and_mysql
from tests.support.isolation import isolation
from tests.support.threads import PATIENCE, Worker
from tests.support.waiting import wait_for_a_waiting_connection
from tests.testapp.models import Balance, Invoice

__all__ = ["isolation"]

OWN = uuid.uuid5(uuid.NAMESPACE_URL, "https://example.com/payments/1")


def enqueue_second(on_conflict):
    with transaction.atomic():
        Invoice.objects.create(number="second")
        written = enqueue("a.b", {"n": 2}, message_id=OWN, on_conflict=on_conflict)
        Invoice.objects.create(number="the transaction goes on")
    return written


def while_the_first_is_open(on_conflict, *, commits):
    """What the second call comes to, when the first transaction ends while it waits."""
    with transaction.atomic():
        enqueue("a.b", {"n": 1}, message_id=OWN)
        second = Worker(enqueue_second, on_conflict)
        # Asked over another connection: this one is in the transaction that is waited for.
        looking = Worker(wait_for_a_waiting_connection)
        looking.result()
        assert second.is_at_work
        transaction.set_rollback(not commits)
    return second.result()


@on_every_database
def test_a_concurrent_duplicate_id_waits_and_is_ignored_if_the_first_writer_commits(database):
    assert while_the_first_is_open("ignore", commits=True) is None
    assert OutboxMessage.objects.get().payload == {"n": 1}
    assert Invoice.objects.count() == 2


@on_every_database
def test_a_concurrent_duplicate_id_waits_and_is_refused_if_the_first_writer_commits(database):
    with pytest.raises(DuplicateMessageId):
        while_the_first_is_open("raise", commits=True)
    assert OutboxMessage.objects.get().payload == {"n": 1}
    assert Invoice.objects.count() == 0


@on_every_database
def test_a_concurrent_duplicate_id_is_stored_if_the_first_writer_rolls_back(database):
    written = while_the_first_is_open("raise", commits=False)
    assert OutboxMessage.objects.get() == written
    assert written.payload == {"n": 2}


@on_every_database
def test_concurrent_writers_of_one_message_id_store_one_message(database):
    def write(number):
        with transaction.atomic():
            return enqueue("a.b", {"n": number}, message_id=OWN, on_conflict="ignore")

    written = [worker.result() for worker in [Worker(write, number) for number in range(6)]]
    assert written.count(None) == 5
    assert OutboxMessage.objects.count() == 1


@on_postgresql_and_mysql
@pytest.mark.parametrize("isolation", ["repeatable read"], indirect=True)
def test_a_duplicate_id_is_detected_even_if_the_transactions_snapshot_cannot_see_it(
    database, isolation
):
    def enqueue_elsewhere():
        with transaction.atomic():
            enqueue("a.b", {"n": 1}, message_id=OWN)

    events = [Event("a.b", {"n": 2}, message_id=OWN), Event("a.b", {"n": 3})]
    with transaction.atomic():
        assert not OutboxMessage.objects.exists(), "from here on it sees this moment"
        Worker(enqueue_elsewhere).result()
        assert enqueue("a.b", {"n": 2}, message_id=OWN, on_conflict="ignore") is None
        assert [m.payload for m in enqueue_many(events, on_conflict="ignore")] == [{"n": 3}]
        with pytest.raises(DuplicateMessageId):
            enqueue_many(events)
        enqueue("a.b", {"n": 4})
    assert sorted(m.payload["n"] for m in OutboxMessage.objects.all()) == [1, 3, 4]


@pytest.mark.slow
@on_postgresql_and_mysql
def test_enqueue_raises_effect_undone_if_a_signal_receiver_deadlocks(database):
    Balance.objects.bulk_create([Balance(account="one"), Balance(account="two")])
    crossing = threading.Barrier(2, timeout=PATIENCE)

    def listen(messages, **kwargs):
        crossing.wait()
        Balance.objects.select_for_update().get(account=messages[0].payload["other"])

    def issue(own, other):
        try:
            with transaction.atomic():
                Balance.objects.filter(account=own).update(amount=F("amount") + 1)
                enqueue("a.b", {"other": other})
        except EffectUndone:
            return False
        return True

    message_enqueued.connect(listen)
    try:
        workers = [Worker(issue, "one", "two"), Worker(issue, "two", "one")]
        assert sorted(worker.result() for worker in workers) == [False, True]
    finally:
        message_enqueued.disconnect(listen)
    assert sum(Balance.objects.values_list("amount", flat=True)) == 1
    assert OutboxMessage.objects.count() == 1
