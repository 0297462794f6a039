"""Connections that projects set up in other ways: prepared statements, a pool, autocommit off."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from uuid import uuid4

import pytest
from django.db import DatabaseError, connection, transaction

from django_outbox.databases import Database
from django_outbox.databases.errors import is_disconnect
from django_outbox.databases.listening import PostgreSQLListener
from django_outbox.exceptions import ImproperlyConfiguredOutbox
from django_outbox.messages.batches import Published
from tests.support.aliases import set_up
from tests.support.children import Child
from tests.support.consumer_children import handle_with_an_endless_query
from tests.support.databases import needs_postgresql, on_every_database, on_postgresql, on_sqlite
from tests.support.rows import LIMITS, new_message, write
from tests.support.threads import elsewhere, wait_until


@contextmanager
def pooled() -> Iterator[None]:
    pytest.importorskip("psycopg_pool")
    with set_up(OPTIONS={"pool": {"min_size": 1, "max_size": 1}}):
        try:
            yield
        finally:
            connection.close()
            connection.close_pool()


@pytest.mark.parametrize("server_side_binding", [False, True])
@needs_postgresql
def test_every_statement_of_a_relay_can_be_prepared(
    database: Database, server_side_binding: bool
) -> None:
    write(database, *(new_message(aggregate=("t", "1")) for _ in range(4)))
    with set_up(
        OPTIONS={"prepare_threshold": 0, "server_side_binding": server_side_binding},
    ):
        for _ in range(4):
            batch = database.claim(replace(LIMITS, rows=1), "host:1")
            assert batch is not None
            settlements = {row.row_id: Published() for row in batch.claimed}
            assert not database.settle(batch.token, settlements)
        assert database.seconds_until_due(LIMITS) is None


@on_every_database
def test_without_autocommit_nothing_is_claimed_rather_than_published_for_ever(
    database: Database,
) -> None:
    write(database, new_message())
    with set_up(AUTOCOMMIT=False), pytest.raises(ImproperlyConfiguredOutbox, match="AUTOCOMMIT"):
        database.claim(LIMITS, "host:1")
    batch = database.claim(LIMITS, "host:1")
    assert batch is not None
    assert batch.claimed[0].attempts == 1


@needs_postgresql
def test_a_pool_gets_nothing_of_what_a_listener_has_set(database: Database) -> None:
    with pooled():
        listener = database.listener()
        assert listener.prepare()
        listener.close()
        with connection.cursor() as cursor:
            cursor.execute(
                "SELECT current_setting('lock_timeout'), count(*) FROM pg_locks"
                " WHERE locktype = 'advisory' AND pid = pg_backend_pid()"
            )
            assert cursor.fetchone() == ("0", 0)
            cursor.execute("SELECT count(*) FROM pg_listening_channels()")
            assert cursor.fetchone() == (0,)


@needs_postgresql
def test_a_pool_does_not_keep_the_lock_of_work_that_broke_off(database: Database) -> None:
    def break_off() -> None:
        with transaction.atomic(), database.one_at_a_time("prune") as mine:
            assert mine
            with connection.cursor() as cursor:
                cursor.execute("SELECT 1 FROM no_such_table")

    with pooled():
        with pytest.raises(DatabaseError, match="no_such_table"):
            break_off()
        connection.close()
    with database.one_at_a_time("prune") as mine:
        assert mine


@needs_postgresql
def test_a_pool_that_has_no_connection_to_give_is_a_database_that_is_away(
    database: Database,
) -> None:
    def fail() -> bool:
        with pytest.raises(DatabaseError) as caught:
            database.claim(LIMITS, "host:1")
        return is_disconnect(caught.value)

    with pooled():
        connection.ensure_connection()
        connection.pool.timeout = 0.01
        assert elsewhere(fail).result()


@pytest.fixture
def tenant(database: Database) -> Iterator[None]:
    """A schema with an outbox of its own, to which only this thread's connection is led after a
    ``SET search_path``, as by django-tenants."""
    with connection.cursor() as cursor:
        cursor.execute("CREATE SCHEMA tenant CREATE TABLE django_outbox_outboxmessage ()")
        cursor.execute("CREATE TABLE tenant.theirs ()")
    yield
    connection.close()
    with connection.cursor() as cursor:
        cursor.execute("DROP SCHEMA tenant CASCADE")


@needs_postgresql
def test_who_prunes_for_one_tenant_keeps_nobody_from_pruning_for_another(
    database: Database, tenant: None
) -> None:
    with database.one_at_a_time("prune") as mine:
        assert mine
        with connection.cursor() as cursor:
            cursor.execute("SET search_path = tenant")
        with database.one_at_a_time("prune") as other:
            assert other


@needs_postgresql
def test_a_relay_listens_to_the_outbox_of_its_tenant(database: Database, tenant: None) -> None:
    with connection.cursor() as cursor:
        cursor.execute("SET search_path = tenant")
    listener = PostgreSQLListener("default", '"theirs"')
    assert listener.prepare()
    listener.close()


@on_sqlite
def test_a_file_may_be_named_by_a_uri(database: Database) -> None:
    with database.one_at_a_time("prune") as mine:
        assert mine
        with (
            set_up(NAME=f"file:{connection.settings_dict['NAME']}?cache=private"),
            database.one_at_a_time("prune") as other,
        ):
            assert not other, "it is the same file"


@pytest.mark.slow
@on_postgresql
def test_the_query_of_a_killed_worker_does_not_keep_its_message_locked(database):
    def is_sleeping():
        with connection.cursor() as cursor:
            sleeping = "SELECT 1 FROM pg_stat_activity WHERE pid = %s AND wait_event = 'PgSleep'"
            cursor.execute(sleeping, [session])
            return cursor.fetchone() is not None

    with Child(handle_with_an_endless_query, str(uuid4())) as child:
        session = int(child.hear().split()[1])
        wait_until(is_sleeping, "the query is running")
    wait_until(lambda: not is_sleeping(), "the query has ended")
