"""What every database promises about work that only one may do: one body for all of them."""

from __future__ import annotations

import contextlib
import threading

import pytest
from django.db import DatabaseError, connection

from django_outbox.databases import Database
from django_outbox.models import OutboxMessage
from tests.support.databases import on_every_database_and_mongodb
from tests.support.rows import new_message, write
from tests.support.threads import elsewhere

pytestmark = on_every_database_and_mongodb

LONG = 60.0


def try_elsewhere(database: Database, name: str) -> bool:
    def attempt() -> bool:
        with database.one_at_a_time(name) as mine:
            return mine

    return elsewhere(attempt).result(LONG)


def test_a_named_lock_has_one_holder_at_a_time(database: Database) -> None:
    with database.one_at_a_time("prune") as mine:
        assert mine
        assert not try_elsewhere(database, "prune")
        assert try_elsewhere(database, "archive")
    assert try_elsewhere(database, "prune")


def test_a_failed_try_to_take_the_lock_does_not_release_it(database: Database) -> None:
    with database.one_at_a_time("prune") as mine:
        assert mine
        for _ in range(3):
            assert not try_elsewhere(database, "prune")


def test_the_lock_is_held_across_transactions(database: Database) -> None:
    with database.one_at_a_time("prune") as mine:
        assert mine
        for _ in range(2):
            write(database, new_message())
            assert not try_elsewhere(database, "prune")
    assert OutboxMessage.objects.count() == 2


def test_an_exception_releases_the_lock(database: Database) -> None:
    with contextlib.suppress(LookupError), database.one_at_a_time("prune") as mine:
        assert mine
        raise LookupError
    assert try_elsewhere(database, "prune")


def test_a_broken_transaction_raises_its_own_error_and_does_not_leave_the_lock_held(
    database: Database,
) -> None:
    with pytest.raises(DatabaseError) as raised:
        break_a_transaction(database)
    assert "no_such_table" in str(raised.value.__cause__)
    connection.close()
    assert try_elsewhere(database, "prune")


def break_a_transaction(database: Database) -> None:
    with database.atomic(), database.one_at_a_time("prune") as mine:
        assert mine
        if database.vendor == "mongodb":
            connection.database.aggregate([{"$no_such_table": 1}], session=connection.session)
        with connection.cursor() as cursor:
            cursor.execute("SELECT 1 FROM no_such_table")


def test_closing_the_holders_connection_releases_the_lock(database: Database) -> None:
    taken = threading.Event()

    def die() -> None:
        lock = database.one_at_a_time("prune")
        assert lock.__enter__()
        taken.set()
        connection.close()

    elsewhere(die).result(LONG)
    assert taken.is_set()
    assert try_elsewhere(database, "prune")
