"""What every database promises about claiming: one body for all of them."""

from __future__ import annotations

import json
import tracemalloc
from contextlib import suppress
from dataclasses import replace
from datetime import timedelta
from uuid import uuid4

import pytest
from django.db import connection
from django.db.models import F

from django_outbox.databases import Database
from django_outbox.databases.clock import DatabaseNow
from django_outbox.messages.batches import Batch, Limits, Released, Retry
from django_outbox.models import OutboxMessage
from tests.support.bulk_rows import fill
from tests.support.databases import on_every_database_and_mongodb
from tests.support.rows import LIMITS, new_message, write
from tests.support.threads import elsewhere

pytestmark = on_every_database_and_mongodb

LONG = 30.0


def limits(rows: int = 500, size: int = 1 << 30) -> Limits:
    return Limits(rows=rows, bytes=size, lease=timedelta(seconds=60))


def claim(database: Database, wanted: Limits = LIMITS) -> Batch:
    batch = database.claim(wanted, "host:1")
    assert batch is not None
    return batch


def ids(batch: Batch | None) -> list[int]:
    return [claimed.row_id for claimed in batch.claimed] if batch else []


def test_a_claim_leases_the_row_and_returns_every_field_of_the_message(database: Database) -> None:
    row = new_message(
        topic="invoice.issued",
        payload='{"b": 1, "a": "ü"}',
        headers={"traceparent": "00-x", "n": 1},
        aggregate=("invoice", "7"),
        sequence=3,
        correlation_id="c",
        causation_id="d",
        schema_version=2,
    )
    write(database, row)
    batch = claim(database)
    [claimed] = batch.claimed
    message = claimed.message
    assert claimed.attempts == message.attempt == 1
    assert claimed.size == row.size
    assert message.id == row.message_id
    assert (message.topic, message.schema_version) == ("invoice.issued", 2)
    assert (message.aggregate_type, message.aggregate_id, message.sequence) == ("invoice", "7", 3)
    assert (message.correlation_id, message.causation_id) == ("c", "d")
    assert json.loads(message.body) == {"b": 1, "a": "ü"}
    assert message.headers == {"traceparent": "00-x", "n": 1}
    stored = OutboxMessage.objects.get()
    assert (stored.lease_token, stored.leased_by) == (batch.token, "host:1")
    assert message.created_at == stored.created_at
    assert stored.lease_expires_at is not None
    lease = stored.lease_expires_at - stored.created_at
    assert 60 <= lease.total_seconds() < 60 + LONG


def test_a_claim_by_priority_takes_the_highest_priority_first(database: Database) -> None:
    rows = [new_message()._replace(niceness=niceness) for niceness in (0, 5, -7, -7)]
    event, later = new_message(), new_message(delay=timedelta(hours=1))._replace(niceness=-9)
    write(database, event, later, *rows)
    one = replace(limits(1), by_priority=True)
    taken = [claim(database, one).claimed[0].message.id for _ in rows]
    assert taken == [rows[number].message_id for number in (2, 3, 0, 1)]
    assert database.claim(one, "host:1") is None


def test_a_claim_returns_the_payload_exactly_as_it_is_stored(database: Database) -> None:
    write(database, new_message(payload='{"a": 1.50, "b": [1, 2], "z": "\\u00e9"}'))
    if database.vendor == "mongodb":
        stored = connection.get_collection("django_outbox_outboxmessage").find_one()["payload"]
    else:
        with connection.cursor() as cursor:
            cast = "payload::text" if connection.vendor == "postgresql" else "payload"
            cursor.execute(f"SELECT {cast} FROM {database.table}")
            [(stored,)] = cursor.fetchall()
    [claimed] = claim(database).claimed
    assert claimed.message.body == stored


def test_a_claim_returns_none_if_no_message_is_due(database: Database) -> None:
    assert database.claim(LIMITS, "host:1") is None
    write(database, new_message(delay=timedelta(hours=1)))
    assert database.claim(LIMITS, "host:1") is None


def test_claimed_messages_are_sorted_by_id(database: Database) -> None:
    rows = [new_message(delay=timedelta(milliseconds=20 - number)) for number in range(20)]
    write(database, *rows)
    OutboxMessage.objects.update(available_at=F("available_at") - timedelta(seconds=1))
    batch = claim(database)
    assert [claimed.message.id for claimed in batch.claimed] == [row.message_id for row in rows]
    assert ids(batch) == sorted(ids(batch))


def test_the_messages_that_have_been_due_longest_are_claimed_first(database: Database) -> None:
    rows = [new_message() for _ in range(10)]
    write(database, *rows)
    late = list(OutboxMessage.objects.order_by("id").values_list("id", flat=True))[:5]
    OutboxMessage.objects.exclude(id__in=late).update(
        available_at=DatabaseNow() - timedelta(seconds=9)
    )
    batch = claim(database, limits(rows=5))
    assert not set(ids(batch)) & set(late)


def test_a_batch_is_bounded_by_rows(database: Database) -> None:
    write(database, *(new_message() for _ in range(7)))
    assert [len(claim(database, limits(rows=3))) for _ in range(3)] == [3, 3, 1]


def test_a_batch_is_bounded_by_bytes_but_always_has_a_row(database: Database) -> None:
    write(database, *(new_message(size=size) for size in (400, 500, 200, 2000, 10, 10, 10)))
    sizes = []
    while batch := database.claim(limits(size=1000), "host:1"):
        sizes.append([claimed.size for claimed in batch.claimed])
    assert sizes == [[400, 500], [200], [2000], [10, 10, 10]]


def test_a_claim_does_not_load_the_payloads_that_exceed_its_byte_limit(database: Database) -> None:
    megabyte = json.dumps({"text": "x" * 1_000_000})
    for _ in range(20):
        write(database, new_message(payload=megabyte))
    tracemalloc.start()
    try:
        batch = claim(database, limits(size=1_500_000))
        _now, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert len(batch) == 1
    assert peak < 8_000_000


def test_a_claim_skips_messages_of_a_kind_that_the_relay_does_not_know(database: Database) -> None:
    write(database, new_message()._replace(kind="task"), new_message())
    assert ids(claim(database)) == [OutboxMessage.objects.get(kind="event").pk]
    assert database.claim(LIMITS, "host:1") is None
    assert database.seconds_until_due(LIMITS) is None
    task = OutboxMessage.objects.get(kind="task")
    assert (task.attempts, task.lease_token) == (0, None)


def test_an_event_waits_for_an_earlier_message_of_any_kind(database: Database) -> None:
    mine = new_message(aggregate=("invoice", "7"))
    write(database, mine._replace(kind="task"), mine._replace(message_id=uuid4()))
    task = OutboxMessage.objects.filter(kind="task")
    task.update(attempts=1)
    assert database.claim(LIMITS, "host:1") is None
    assert [message.kind for message in OutboxMessage.objects.blocked()] == ["event"]
    task.delete()
    assert len(claim(database)) == 1


def test_a_row_inserted_without_a_kind_is_claimed_as_an_event(database: Database) -> None:
    if database.vendor == "mongodb":
        pytest.skip("no version without kinds has written to MongoDB")
    fill(1)
    assert len(claim(database)) == 1
    assert OutboxMessage.objects.get().kind == "event"


def test_a_claim_counts_an_attempt_and_a_release_takes_it_back(database: Database) -> None:
    write(database, new_message())
    retry, release = Retry(timedelta(0), "x"), Released()
    counted = []
    for settlement in (release, retry, release, retry, retry):
        [claimed] = (batch := claim(database)).claimed
        counted.append(claimed.attempts)
        database.settle(batch.token, {claimed.row_id: settlement})
    assert counted == [1, 1, 2, 2, 3]


def test_a_message_leased_by_one_relay_is_not_claimed_by_another(database: Database) -> None:
    write(database, *(new_message() for _ in range(10)))
    first = claim(database, limits(rows=4))
    second = elsewhere(lambda: claim(database)).result(LONG)
    assert first.token != second.token
    assert sorted(ids(first) + ids(second)) == list(
        OutboxMessage.objects.order_by("id").values_list("id", flat=True)
    )
    assert elsewhere(lambda: database.claim(LIMITS, "host:3")).result(LONG) is None


def test_a_message_with_an_expired_lease_is_claimed_by_another_relay(database: Database) -> None:
    write(database, new_message(), new_message())
    lost = claim(database)
    assert database.claim(LIMITS, "host:2") is None
    OutboxMessage.objects.update(lease_expires_at=DatabaseNow())
    taken = claim(database)
    assert ids(taken) == ids(lost)
    assert [(each.attempts, each.is_suspect) for each in taken.claimed] == [(1, True), (1, True)]
    assert database.settle(lost.token, dict.fromkeys(ids(lost), Released())) == set(ids(lost))
    assert set(OutboxMessage.objects.values_list("attempts", "lease_token")) == {(2, taken.token)}


def test_a_message_with_an_expired_lease_can_be_settled_if_no_other_relay_claimed_it(
    database: Database,
) -> None:
    write(database, new_message())
    batch = claim(database)
    OutboxMessage.objects.update(lease_expires_at=DatabaseNow() - timedelta(seconds=1))
    assert not database.settle(batch.token, {ids(batch)[0]: Released()})


def test_a_long_relay_name_is_truncated_in_leased_by(database: Database) -> None:
    write(database, new_message())
    database.claim(LIMITS, "h" * 300)
    assert OutboxMessage.objects.get().leased_by == "h" * 100


def test_a_claim_and_a_settle_work_inside_a_test_s_transaction(database: Database) -> None:
    with suppress(LookupError), database.atomic():
        database.insert_messages([new_message()])
        batch = claim(database)
        assert not database.settle(batch.token, {ids(batch)[0]: Released()})
        raise LookupError
    assert OutboxMessage.objects.count() == 0


def test_seconds_until_due_returns_the_wait_for_the_next_due_message(database: Database) -> None:
    assert database.seconds_until_due(LIMITS) is None
    write(database, new_message(delay=timedelta(seconds=500)))
    wait = database.seconds_until_due(LIMITS)
    assert wait is not None
    assert 500 - LONG < wait <= 500
    write(database, new_message())
    assert database.seconds_until_due(LIMITS) == 0
    batch = claim(database)
    assert database.seconds_until_due(LIMITS) != 0
    database.settle(batch.token, {ids(batch)[0]: Retry(timedelta(seconds=100), "x")})
    wait = database.seconds_until_due(LIMITS)
    assert wait is not None
    assert 100 - LONG < wait <= 100
