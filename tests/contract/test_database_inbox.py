"""What every database promises about the inbox's insert-first: one body for all of them."""

from __future__ import annotations

import threading
from collections.abc import Sequence
from concurrent.futures import Future
from contextlib import suppress
from functools import partial
from uuid import UUID, uuid4

import pytest
from django.db import connection

from django_outbox.databases import Database
from django_outbox.models import ProcessedMessage
from tests.support.databases import on_every_database_and_mongodb
from tests.support.isolation import isolation
from tests.support.threads import elsewhere, wait_until

__all__ = ["isolation"]

pytestmark = on_every_database_and_mongodb

LONG = 60.0
BOTH_LEVELS = pytest.mark.parametrize(
    "isolation", ["read committed", "repeatable read"], indirect=True
)


def row(message_id: UUID) -> dict[str, object]:
    return {
        "message_id": message_id,
        "topic": "invoice.issued",
        "aggregate_type": "invoice",
        "aggregate_id": "7",
        "sequence": 3,
    }


def insert(database: Database, *ids: UUID, consumer: str = "ledger") -> set[UUID]:
    """Insert with a lock timeout that a busy machine does not reach."""

    def work() -> set[UUID]:
        with database.atomic():
            return database.insert_new(consumer, [row(each) for each in ids], max_wait=LONG)

    return database.retrying(work)


def test_insert_new_stores_an_inbox_row_and_returns_the_new_message_id(database: Database) -> None:
    first, second = uuid4(), uuid4()
    assert insert(database, first) == {first}
    assert insert(database, second) == {second}
    stored = ProcessedMessage.objects.get(message_id=first)
    assert (stored.consumer, stored.topic) == ("ledger", "invoice.issued")
    assert (stored.aggregate_type, stored.aggregate_id, stored.sequence) == ("invoice", "7", 3)
    assert (
        abs(
            (
                stored.processed_at - ProcessedMessage.objects.get(message_id=second).processed_at
            ).total_seconds()
        )
        < LONG
    )


def test_insert_new_skips_duplicates_without_breaking_the_transaction(database: Database) -> None:
    known, fresh, later = uuid4(), uuid4(), uuid4()
    insert(database, known)
    with database.atomic():
        assert database.insert_new("ledger", [row(known)]) == set()
        assert database.insert_new("ledger", [row(known), row(fresh)]) == {fresh}
        assert database.insert_new("ledger", [row(fresh), row(known)]) == set()
        assert database.insert_new("ledger", [row(later)]) == {later}
    assert ProcessedMessage.objects.count() == 3


def test_is_in_inbox_finds_only_the_row_of_that_consumer_and_message(database: Database) -> None:
    known = uuid4()
    insert(database, known)
    asked = [("ledger", known), ("Ledger", known), ("ledger", uuid4())]
    assert [database.is_in_inbox(*each) for each in asked] == [True, False, False]


def test_each_consumer_has_an_inbox_of_its_own(database: Database) -> None:
    message_id = uuid4()
    assert insert(database, message_id, consumer="ledger") == {message_id}
    assert insert(database, message_id, consumer="mailer") == {message_id}
    assert insert(database, message_id, consumer="mailer") == set()


def test_a_message_id_given_twice_in_one_call_gets_one_inbox_row(database: Database) -> None:
    message_id, other = uuid4(), uuid4()
    assert insert(database, message_id, other, message_id) == {message_id, other}
    assert ProcessedMessage.objects.count() == 2


def test_an_inbox_row_needs_only_the_message_id(database: Database) -> None:
    message_id = uuid4()
    with database.atomic():
        assert database.insert_new("ledger", [{"message_id": message_id}]) == {message_id}
    stored = ProcessedMessage.objects.get()
    assert (stored.topic, stored.aggregate_type, stored.sequence) == ("", "", None)


def test_insert_new_without_rows_returns_an_empty_set(database: Database) -> None:
    assert insert(database) == set()


def test_insert_new_returns_only_the_new_ids_among_thousands(database: Database) -> None:
    ids = [uuid4() for _ in range(2500)]
    insert(database, *ids[::2])
    assert insert(database, *ids) == set(ids[1::2])


def test_rolling_back_to_a_savepoint_removes_the_inbox_rows(database: Database) -> None:
    if not connection.features.uses_savepoints:
        pytest.skip("there are none")
    message_id = uuid4()
    with database.atomic():
        with suppress(LookupError), database.atomic():
            database.insert_new("ledger", [row(message_id), row(uuid4())])
            raise LookupError
        assert database.insert_new("ledger", [row(message_id)]) == {message_id}


class First:
    """The transaction that has inserted and not ended yet."""

    def __init__(self, database: Database, ids: Sequence[UUID]) -> None:
        self.inserted, self.end, self.commit = threading.Event(), threading.Event(), True
        self._database, self._ids = database, ids

    def run(self) -> None:
        with suppress(LookupError), self._database.atomic():
            self._database.insert_new("ledger", [row(message_id) for message_id in self._ids])
            self.inserted.set()
            assert self.end.wait(LONG)
            if not self.commit:
                raise LookupError


def insert_patiently(database: Database, message_id: UUID, tries: list[None]) -> set[UUID]:
    """Insert one row, and note each try."""

    def work() -> set[UUID]:
        tries.append(None)
        with database.atomic():
            return database.insert_new("ledger", [row(message_id)], max_wait=LONG)

    return database.retrying(work)


def somebody_waits(vendor: str, many: int) -> bool:
    with connection.cursor() as cursor:
        if vendor == "postgresql":
            cursor.execute(
                "SELECT count(*) FROM pg_stat_activity"
                " WHERE datname = current_database() AND wait_event_type = 'Lock'"
            )
        else:
            cursor.execute(
                "SELECT count(*) FROM information_schema.innodb_trx"
                " WHERE trx_state = 'LOCK WAIT' AND trx_query LIKE '%processedmessage%'"
            )
        return int(cursor.fetchone()[0]) >= many


@BOTH_LEVELS
@pytest.mark.parametrize("commits", [True, False])
def test_concurrent_duplicates_wait_for_the_first(
    database: Database, isolation: str, commits: bool
) -> None:
    """Not new if it commits. If it rolls back, new for exactly one of those who waited."""
    # InnoDB makes a deadlock of several that wait for one that rolls back: see below.
    waiting = 1 if database.vendor == "mysql" and not commits else 3
    message_id = uuid4()
    first = First(database, [message_id])
    running = elsewhere(first.run)
    assert first.inserted.wait(LONG)
    others: list[Future[set[UUID]]] = []
    if database.vendor == "sqlite":
        # Its writers wait for the whole transaction, before they can even begin.
        first.commit = commits
        first.end.set()
        running.result(LONG)
        others = [elsewhere(lambda: insert(database, message_id)) for _ in range(waiting)]
    else:
        tries: list[list[None]] = [[] for _ in range(waiting)]
        others = [elsewhere(partial(insert_patiently, database, message_id, t)) for t in tries]
        if database.vendor == "mongodb":  # It refuses them instead of letting them wait.
            wait_until(lambda: all(len(each) > 1 for each in tries), "each has tried again")
        else:
            # InnoDB renews what it shows only when nobody has asked for a tenth of a second.
            wait_until(lambda: somebody_waits(database.vendor, waiting), "they wait", every=0.2)
        assert not any(other.done() for other in others)
        first.commit = commits
        first.end.set()
        running.result(LONG)
    results = [other.result(LONG) for other in others]
    assert sorted(map(len, results)) == ([0] * waiting if commits else [0] * (waiting - 1) + [1])
    assert ProcessedMessage.objects.count() == 1


@BOTH_LEVELS
def test_concurrent_batches_of_the_same_messages_insert_each_inbox_row_once(
    database: Database, isolation: str
) -> None:
    ids = sorted(uuid4() for _ in range(40))
    running = [elsewhere(lambda: insert(database, *ids)) for _ in range(4)]
    news = [future.result(LONG) for future in running]
    assert sum(map(len, news)) == 40
    assert set().union(*news) == set(ids)
