"""Locks of MariaDB: of rows, which whoever looks at them has for a moment, and named ones."""

from __future__ import annotations

import pytest
from django.db import OperationalError, connection, transaction

from django_outbox.databases import Database, mysql
from django_outbox.models import OutboxMessage
from tests.support.databases import on_mysql
from tests.support.rows import LIMITS, new_message, write
from tests.support.threads import elsewhere, wait_until

LONG = 60.0


@on_mysql
def test_what_comes_after_a_locked_row_in_its_aggregate_waits_for_it(database: Database) -> None:
    names = ["a1", "a2", "a3", "b1", "-1"]
    for name in names:
        aggregate = ("", "") if name[0] == "-" else ("t", name[0])
        write(database, new_message(aggregate=aggregate, payload=f'"{name}"'))
    with transaction.atomic():
        OutboxMessage.objects.select_for_update().get(payload="a2")
        batch = elsewhere(lambda: database.claim(LIMITS, "relay")).result(LONG)
    assert batch is not None
    assert [claimed.message.payload for claimed in batch.claimed] == ["a1", "b1", "-1"]


@on_mysql
def test_who_loses_the_connection_under_a_named_lock_is_told_so(database: Database) -> None:
    def end_of_session() -> None:
        with database.one_at_a_time("prune"), connection.cursor() as cursor:
            cursor.execute("SELECT CONNECTION_ID()")
            [session] = cursor.fetchone()
            elsewhere(lambda: connection.cursor().execute(f"KILL {session}")).result(LONG)
            cursor.execute("SELECT 1")

    with pytest.raises(OperationalError):
        elsewhere(end_of_session).result(LONG)


@on_mysql
def test_a_relay_that_falls_silent_while_it_claims_lets_others_claim(
    database: Database, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(mysql, "CLAIM_LOCK_TIMEOUT", 1)
    write(database, new_message())

    def another_relay_claims() -> bool:
        return elsewhere(lambda: database.claim(LIMITS, "relay")).result(LONG) is not None

    with database._one_relay_claims(lease=1) as mine:  # type: ignore[attr-defined]
        assert mine
        wait_until(another_relay_claims, "the server has ended the silent session")


@on_mysql
def test_a_claim_leaves_the_sessions_idle_timeout_as_it_was(database: Database) -> None:
    with connection.cursor() as cursor:
        cursor.execute("SET SESSION wait_timeout = 12345")
        database.claim(LIMITS, "relay")
        cursor.execute("SELECT @@SESSION.wait_timeout")
        assert cursor.fetchone() == (12345,)
