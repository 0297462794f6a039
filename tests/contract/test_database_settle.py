"""What every database promises about settling: one body for all of them."""

from __future__ import annotations

from datetime import timedelta
from uuid import uuid4

import pytest
from django.db.models import F

from django_outbox.databases import Database
from django_outbox.databases.clock import DatabaseNow, read_clock
from django_outbox.messages.batches import Batch, Dead, Expired, Published, Released, Retry
from django_outbox.models import OutboxMessage, Status
from tests.support.databases import on_every_database_and_mongodb
from tests.support.rows import LIMITS, new_message, write
from tests.support.threads import PATIENCE, elsewhere

pytestmark = on_every_database_and_mongodb


def claim(database: Database) -> Batch:
    batch = database.claim(LIMITS, "host:1")
    assert batch is not None
    return batch


def test_a_settle_stores_each_outcome_and_clears_every_lease(database: Database) -> None:
    write(database, *(new_message() for _ in range(9)))
    batch = claim(database)
    ids = [claimed.row_id for claimed in batch.claimed]
    settlements = {
        ids[0]: Published(),
        ids[1]: Published(),
        ids[2]: Released(),
        ids[3]: Released(),
        ids[4]: Retry(timedelta(seconds=60), "Nacked: no reason"),
        ids[5]: Retry(timedelta(seconds=0.5), "TimedOut: 20 s"),
        ids[6]: Dead("Unroutable: no queue"),
        ids[7]: Dead("TooLarge"),
        ids[8]: Expired(),
    }
    tick = timedelta(milliseconds=2)  # some databases keep no finer times
    before = read_clock(database.alias) - tick
    assert not database.settle(batch.token, settlements)
    after = read_clock(database.alias) + tick
    rows = list(OutboxMessage.objects.order_by("id"))
    assert [(row.status, row.attempts, row.last_error) for row in rows[:-1]] == [
        (Status.PUBLISHED, 1, ""),
        (Status.PUBLISHED, 1, ""),
        (Status.PENDING, 0, ""),
        (Status.PENDING, 0, ""),
        (Status.PENDING, 1, "Nacked: no reason"),
        (Status.PENDING, 1, "TimedOut: 20 s"),
        (Status.DEAD, 1, "Unroutable: no queue"),
        (Status.DEAD, 1, "TooLarge"),
    ]
    assert (rows[-1].status, rows[-1].attempts) == (Status.DISCARDED, 1)
    assert "expired" in rows[-1].last_error
    assert all(row.lease_token is None and row.lease_expires_at is None for row in rows)
    assert rows[0].published_at is not None
    assert rows[0].published_at >= rows[0].created_at
    assert rows[2].available_at == rows[2].created_at
    for row in rows[4:6]:
        assert before <= row.available_at - settlements[row.id].delay <= after


def test_a_settle_with_delete_published_deletes_only_the_published_rows(database: Database) -> None:
    write(database, new_message(), new_message())
    batch = claim(database)
    ids = [claimed.row_id for claimed in batch.claimed]
    settlements = {ids[0]: Published(), ids[1]: Released()}
    assert not database.settle(batch.token, settlements, delete_published=True)
    assert list(OutboxMessage.objects.values_list("id", flat=True)) == [ids[1]]


def test_a_settle_waits_for_no_transaction_that_enqueues(database: Database) -> None:
    if database.vendor == "sqlite":
        pytest.skip("SQLite has one writer at a time")
    write(database, *(new_message() for _ in range(3)))
    batch = claim(database)
    published = {each.row_id: Published() for each in batch.claimed}
    with database.atomic():
        database.insert_messages([new_message() for _ in range(3)])
        settled = elsewhere(lambda: database.settle(batch.token, published, delete_published=True))
        assert settled.result(PATIENCE / 2) == set()


def test_a_settle_returns_the_rows_whose_lease_was_lost_and_does_not_change_them(
    database: Database,
) -> None:
    write(database, *(new_message() for _ in range(5)))
    batch = claim(database)
    ids = [claimed.row_id for claimed in batch.claimed]
    other = uuid4()
    OutboxMessage.objects.filter(id__in=ids[:4]).update(lease_token=other)
    lost = database.settle(
        batch.token,
        {
            ids[0]: Published(),
            ids[1]: Released(),
            ids[2]: Retry(timedelta(seconds=1), "x"),
            ids[3]: Dead("x"),
            ids[4]: Published(),
        },
    )
    assert lost == set(ids[:4])
    left = OutboxMessage.objects.filter(id__in=ids[:4])
    assert set(left.values_list("status", "attempts", "lease_token", "last_error")) == {
        (Status.PENDING, 1, other, "")
    }


def test_last_error_is_truncated_and_its_invalid_characters_are_replaced(
    database: Database,
) -> None:
    write(database, new_message(), new_message())
    batch = claim(database)
    ids = [claimed.row_id for claimed in batch.claimed]
    reasons = ["x" * 5000, "nul \x00 and half a pair \ud800 and 100 % {of} it's 'here' \\"]
    settlements = {ids[0]: Retry(timedelta(0), reasons[0]), ids[1]: Dead(reasons[1])}
    assert not database.settle(batch.token, settlements)
    kept = list(OutboxMessage.objects.order_by("id").values_list("last_error", flat=True))
    assert (len(kept[0]), kept[0][:900], kept[0][-900:]) == (2000, "x" * 900, "x" * 900)
    assert kept[1] == "nul \ufffd and half a pair ? and 100 % {of} it's 'here' \\"


def test_retries_of_an_unroutable_message_keep_its_attempts_and_its_unroutable_since(
    database: Database,
) -> None:
    write(database, new_message(), new_message())
    rows = OutboxMessage.objects.order_by("id")
    # The first was never tried before; the second has failed thrice.
    rows.filter(id=rows[1].id).update(attempts=3)

    def again() -> tuple[Batch, set[int]]:
        rows.update(available_at=DatabaseNow())
        batch = claim(database)
        settlement = Retry(timedelta(hours=1), "no queue", is_charged=False)
        return batch, database.settle(
            batch.token, {each.row_id: settlement for each in batch.claimed}
        )

    batch, lost = again()
    assert not lost
    assert [each.unroutable_for for each in batch.claimed] == [None, None]
    first = list(rows.values_list("attempts", "unroutable_since", "last_error"))
    assert [attempts for attempts, _, _ in first] == [1, 3]
    assert all(since is not None and error == "no queue" for _, since, error in first)
    rows.update(unroutable_since=F("unroutable_since") - timedelta(hours=2))
    for _ in range(2):
        batch, _ = again()
        assert [each.charged for each in batch.claimed] == [1, 3]
        waited = [each.unroutable_for or timedelta(0) for each in batch.claimed]
        assert all(timedelta(hours=2) <= each < timedelta(hours=2.5) for each in waited)
        assert list(rows.values_list("attempts", flat=True)) == [1, 3]

    rows.update(attempts=0)  # requeued: the time counts from the next attempt
    batch, _ = again()
    assert [each.unroutable_for for each in batch.claimed] == [None, None]
    now = rows[0].unroutable_since
    assert now is not None
    assert first[0][1] <= now


def test_settling_no_messages_reports_no_lost_lease(database: Database) -> None:
    assert not database.settle(uuid4(), {})
