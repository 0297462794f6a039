from __future__ import annotations

import datetime
import uuid
from dataclasses import replace

from django.utils import timezone

from django_outbox.models import OutboxMessage, Status
from django_outbox.operations.messages.changes import id_chunks
from django_outbox.operations.messages.selection import every_message
from django_outbox.operations.requeue import requeue
from tests.support.databases import on_every_database, on_postgresql
from tests.support.rows import LIMITS

AN_HOUR = datetime.timedelta(hours=1)


def make(status=Status.DEAD, **fields):
    now = timezone.now()
    if status == Status.PUBLISHED:
        fields.setdefault("published_at", now)
    fields = {"attempts": 10, "last_error": "FAILED nack", **fields}
    return OutboxMessage.objects.create(
        message_id=uuid.uuid4(), topic="a.b", payload={}, status=status, **fields
    )


def leased(until):
    return {
        "status": Status.PENDING,
        "attempts": 1,
        "lease_token": uuid.uuid4(),
        "lease_expires_at": until,
    }


@on_every_database
def test_a_dead_message_is_pending_again_and_due_now(database):
    dead = make(available_at=timezone.now() + AN_HOUR)
    assert requeue(every_message()).requeued == 1
    dead.refresh_from_db()
    assert (dead.status, dead.attempts) == (Status.PENDING, 0)
    assert dead.last_error == "FAILED nack"
    assert list(OutboxMessage.objects.due()) == [dead]


@on_every_database
def test_what_is_in_flight_is_refused_and_counted(database):
    in_flight = make(**leased(timezone.now() + AN_HOUR))
    make()
    done = requeue(every_message())
    assert (done.requeued, done.in_flight, done.not_failed) == (1, 1, 0)
    before = in_flight.lease_token
    in_flight.refresh_from_db()
    assert (in_flight.lease_token, in_flight.attempts) == (before, 1)


@on_every_database
def test_a_message_that_waits_for_its_next_try_has_it_now_and_keeps_its_turn(database):
    mine = {"aggregate_type": "invoice", "aggregate_id": "7"}
    waits = make(Status.PENDING, attempts=9, available_at=timezone.now() + AN_HOUR, **mine)
    behind = make(Status.PENDING, attempts=0, available_at=timezone.now() - AN_HOUR, **mine)
    assert requeue(every_message()).requeued == 1
    waits.refresh_from_db()
    assert (waits.attempts, waits.last_error) == (9, "FAILED nack")
    assert set(OutboxMessage.objects.due()) == {waits, behind}
    assert [row.row_id for row in database.claim(LIMITS, "host:1").claimed] == [waits.pk]


@on_every_database
def test_what_is_due_already_stays_due_since_then(database):
    due = make(Status.PENDING, attempts=1, available_at=timezone.now() - AN_HOUR)
    before = OutboxMessage.objects.get().available_at
    assert requeue(every_message()).requeued == 1
    due.refresh_from_db()
    assert due.available_at == before


@on_every_database
def test_only_what_has_failed_is_requeued(database):
    kept = [make(status) for status in (Status.PUBLISHED, Status.DISCARDED)]
    kept.append(make(Status.PENDING, attempts=0, available_at=timezone.now() + AN_HOUR))
    before = list(OutboxMessage.objects.order_by("id").values())
    done = requeue(every_message())
    assert (done.requeued, done.in_flight, done.not_failed) == (0, 0, len(kept))
    assert list(OutboxMessage.objects.order_by("id").values()) == before


@on_every_database
def test_a_selection_is_requeued_in_chunks_and_nothing_else_is(database):
    chosen = [make() for _ in range(7)]
    other = make()
    done = requeue(every_message().exclude(pk=other.pk), chunk=3)
    assert done.requeued == 7
    assert set(OutboxMessage.objects.pending()) == set(chosen)
    assert list(OutboxMessage.objects.dead()) == [other]


def test_a_selection_that_shrinks_while_it_is_worked_on_loses_no_row(database):
    for _ in range(7):
        make()
    assert requeue(every_message().dead(), chunk=2).requeued == 7


def test_chunks_come_in_id_order_and_bounded(database):
    ids = [make().pk for _ in range(5)]
    assert list(id_chunks(every_message().order_by("-topic"), 2)) == [ids[:2], ids[2:4], ids[4:]]
    assert list(id_chunks(every_message().filter(pk=0))) == []


@on_postgresql
def test_the_time_is_that_of_the_database(database):
    make()
    requeue(every_message())
    with database.connection.cursor() as cursor:
        cursor.execute(
            "SELECT statement_timestamp() - available_at FROM django_outbox_outboxmessage"
        )
        (age,) = cursor.fetchone()
    assert datetime.timedelta(0) <= age < datetime.timedelta(minutes=1)


@on_every_database
def test_a_requeued_message_goes_before_those_that_have_waited_behind_it(database):
    mine = {"aggregate_type": "invoice", "aggregate_id": "7", "attempts": 0}
    first, *behind = [make(Status.PENDING, **mine) for _ in range(5)]
    OutboxMessage.objects.filter(pk=first.pk).update(status=Status.DEAD, attempts=10)
    requeue(every_message().filter(pk=first.pk))
    two = replace(LIMITS, rows=2)
    assert [row.row_id for row in database.claim(two, "host:1").claimed] == [
        first.pk,
        behind[0].pk,
    ]


@on_every_database
def test_a_requeued_message_may_wait_for_its_queue_as_long_as_a_new_one(database):
    row = make(unroutable_since=timezone.now() - 48 * AN_HOUR)
    requeue(OutboxMessage.objects.dead())
    row.refresh_from_db()
    assert row.unroutable_since is None
