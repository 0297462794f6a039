"""What every database promises about writing messages: one body for all of them."""

from __future__ import annotations

from contextlib import suppress
from datetime import UTC, datetime, timedelta
from uuid import uuid4

import pytest
from django.db import DatabaseError, connection
from django.test.utils import CaptureQueriesContext

from django_outbox.databases import Database
from django_outbox.models import OutboxMessage
from tests.support.databases import on_every_database_and_mongodb
from tests.support.rows import new_message, statements, write

pytestmark = on_every_database_and_mongodb


@pytest.mark.parametrize("count", [1, 3])
def test_an_insert_returns_the_ids_and_timestamps_that_the_database_assigned(
    database: Database, count: int
) -> None:
    rows = [new_message() for _ in range(count)]
    inserted = write(database, *rows)
    stored = {row.message_id: row for row in OutboxMessage.objects.all()}
    assert inserted.keys() == stored.keys() == {row.message_id for row in rows}
    for message_id, row in stored.items():
        got = inserted[message_id]
        assert (got.row_id, got.available_at, got.created_at) == (
            row.id,
            row.available_at,
            row.created_at,
        )
    assert [inserted[row.message_id].row_id for row in rows] == sorted(
        row.id for row in stored.values()
    )


@pytest.mark.parametrize("count", [1, 2])
def test_a_duplicate_message_id_is_skipped_without_breaking_the_transaction(
    database: Database, count: int
) -> None:
    known = new_message(payload='{"first": true}')
    write(database, known)
    again = new_message(message_id=known.message_id)
    fresh = [new_message() for _ in range(count - 1)]
    with database.atomic():
        inserted = database.insert_messages([again, *fresh])
        assert inserted.keys() == {row.message_id for row in fresh}
        last = new_message()
        assert database.insert_messages([last]).keys() == {last.message_id}
    assert OutboxMessage.objects.count() == 1 + count
    assert OutboxMessage.objects.get(message_id=known.message_id).payload == {"first": True}


def test_the_first_of_two_messages_with_the_same_id_in_one_insert_is_stored(
    database: Database,
) -> None:
    first = new_message(topic="first.one")
    second = new_message(topic="second.one", message_id=first.message_id)
    other = new_message()
    inserted = write(database, first, other, second)
    assert inserted.keys() == {first.message_id, other.message_id}
    assert OutboxMessage.objects.get(message_id=first.message_id).topic == "first.one"


def test_a_delay_is_added_to_the_database_s_clock(database: Database) -> None:
    delayed, at_once = new_message(delay=timedelta(hours=2)), new_message()
    fixed = new_message(available_at=datetime(2100, 1, 2, 3, 4, 5, 678900, tzinfo=UTC))
    for row in (delayed, at_once, fixed):
        written = write(database, row)
    alone = {row.message_id: row for row in OutboxMessage.objects.all()}
    for row, seconds in ((delayed, 7200), (at_once, 0)):
        stored = alone[row.message_id]
        assert (stored.available_at - stored.created_at).total_seconds() == pytest.approx(
            seconds, abs=0.01
        )
    due = datetime(
        2100, 1, 2, 3, 4, 5, 678000 if database.vendor == "mongodb" else 678900, tzinfo=UTC
    )
    assert alone[fixed.message_id].available_at == due
    assert written[fixed.message_id].available_at == due


def test_messages_in_one_insert_keep_their_own_due_times(database: Database) -> None:
    rows = [
        new_message(),
        new_message(delay=timedelta(minutes=1)),
        new_message(available_at=datetime(2100, 1, 2, tzinfo=UTC)),
    ]
    write(database, *rows)
    stored = {row.message_id: row for row in OutboxMessage.objects.all()}
    first, second, third = (stored[row.message_id] for row in rows)
    assert (first.available_at - first.created_at).total_seconds() == pytest.approx(0, abs=0.01)
    assert (second.available_at - first.created_at).total_seconds() == pytest.approx(60, abs=0.01)
    assert third.available_at == rows[2].available_at


def test_ten_thousand_messages_are_inserted_with_ten_statements(database: Database) -> None:
    rows = [new_message() for _ in range(10_000)]
    with database.atomic(), CaptureQueriesContext(connection) as queries:
        inserted = database.insert_messages(rows)
    assert len(inserted) == 10_000
    assert len(queries) == statements(10)
    ids = [inserted[row.message_id].row_id for row in rows]
    assert ids == sorted(ids)


def test_one_message_is_inserted_with_one_statement(database: Database) -> None:
    with database.atomic(), CaptureQueriesContext(connection) as queries:
        database.insert_messages([new_message()])
    assert len(queries) == statements(1)


def test_any_text_and_number_is_stored_as_it_is(database: Database) -> None:
    odd = "%s {x} \\ \" ' ; , {a,b} NULL ü 漢 😀 \n\t"
    rows = [
        new_message(
            payload='{"text": "\\u00fc \\" % {} \\\\ 😀", "big": 12345678901234567890.5}',
            headers={"h": odd, "n": None, "b": True, "i": -(2**62), "f": 1.5},
            aggregate=(odd, odd),
            correlation_id=odd,
            causation_id="",
            sequence=sequence,
        )
        for sequence in (-(2**63), 2**63 - 1, None)
    ]
    write(database, *rows[:1])
    write(database, *rows[1:])
    for row in rows:
        stored = OutboxMessage.objects.get(message_id=row.message_id)
        assert (stored.aggregate_type, stored.aggregate_id, stored.correlation_id) == (odd,) * 3
        assert stored.sequence == row.sequence
        assert stored.headers == {"h": odd, "n": None, "b": True, "i": -(2**62), "f": 1.5}
        assert stored.payload["text"] == 'ü " % {} \\ 😀'


def test_an_insert_raises_database_errors_other_than_a_duplicate_message_id(
    database: Database,
) -> None:
    # MongoDB takes any text, up to the size of a document.
    wrong = "no json" if database.vendor != "mongodb" else "x" * 17_000_000
    row = new_message(payload=wrong)
    with pytest.raises(DatabaseError), database.atomic():
        database.insert_messages([row])
    assert OutboxMessage.objects.count() == 0
    with pytest.raises(DatabaseError), database.atomic():
        database.insert_messages([new_message(), row])
    assert OutboxMessage.objects.count() == 0


def test_rolling_back_to_a_savepoint_removes_the_messages_inserted_after_it(
    database: Database,
) -> None:
    with database.atomic():
        kept = new_message()
        database.insert_messages([kept])
        with suppress(LookupError), database.savepoint():
            database.insert_messages([new_message(message_id=uuid4())])
            raise LookupError
    assert list(OutboxMessage.objects.values_list("message_id", flat=True)) == [kept.message_id]
