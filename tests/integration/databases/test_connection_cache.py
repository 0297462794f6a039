"""A worker's process keeps its connection between wake-ups, and never lends it to other code."""

from concurrent.futures import ThreadPoolExecutor

import pytest
from django.db import connection, connections

from django_outbox.databases.connecting import own_connection, refresh, temporary_connection
from django_outbox.databases.connection_cache import (
    borrowed_connection,
    close_kept_connections,
    shared_connection,
)
from django_outbox.databases.watchdog import is_watched
from tests.support.databases import on_postgresql_and_mysql
from tests.support.threads import wait_until

pytestmark = on_postgresql_and_mysql

SQL = {
    "postgresql": (
        "SELECT pg_backend_pid()",
        "SELECT pid FROM pg_stat_activity",
        "SELECT pg_terminate_backend({})",
    ),
    "mysql": ("SELECT CONNECTION_ID()", "SELECT id FROM information_schema.processlist", "KILL {}"),
}


@pytest.fixture(autouse=True)
def server(database):
    """Give the test a connection that nothing has used, and yield a cursor of another one."""
    before, other = connections["default"], own_connection("default")
    connections["default"] = connections.create_connection("default")
    with other.cursor() as cursor:
        yield cursor
    close_kept_connections()
    connection.close()
    other.close()
    connections["default"] = before


def session():
    with connection.cursor() as cursor:
        cursor.execute(SQL[connection.vendor][0])
        return cursor.fetchone()[0]


def call(keep_for=60):
    with borrowed_connection("default", keep_for):
        assert is_watched(connections["default"])
        used = session()
    connection.close()  # Celery does this after every task.
    return used


def wait_for_end(server, ended):
    def has_ended():
        server.execute(SQL[connection.vendor][1])
        return (ended,) not in server.fetchall()

    wait_until(has_ended, "the session has ended")


def test_calls_share_a_connection_only_if_one_has_asked_for_that():
    assert call(0) != call(0) != call() == call(0) == call()


def test_other_code_gets_a_new_unwatched_connection_in_place_of_the_kept_one(server):
    kept = call()
    assert session() != kept
    assert not is_watched(connections["default"])
    wait_for_end(server, kept)


def test_an_idle_connection_is_closed(server):
    wait_for_end(server, call(0.05))


def test_a_connection_that_the_server_has_closed_is_replaced(server):
    kept = call()
    server.execute(SQL[connection.vendor][2].format(kept))
    wait_for_end(server, kept)
    assert call() != kept


def shared_session(**options):
    with shared_connection("default", **options):
        return session()


def test_threads_share_a_connection_that_no_task_or_handler_gets():
    shared = shared_session()
    with ThreadPoolExecutor(4) as threads:
        assert set(threads.map(lambda _: shared_session(), range(8))) == {shared}
    assert shared not in (call(), session(), shared_session(group="calls"))


@pytest.mark.slow
def test_a_renewal_gets_a_short_extra_connection_while_all_are_busy(server):
    with ThreadPoolExecutor(1) as thread, shared_connection("default"):
        wait_for_end(server, thread.submit(shared_session, is_urgent=True).result(60))


def test_a_connection_that_the_project_reuses_stays_open():
    before = session()
    with borrowed_connection("default", 60):
        assert session() == before
    assert session() == before


def test_a_connection_that_is_not_kept_ends_with_the_task(monkeypatch):
    monkeypatch.setitem(connection.settings_dict, "CONN_MAX_AGE", 0)
    with borrowed_connection("default"):
        used = session()
        refresh(connections["default"])  # A pass does this between its handlers.
        with temporary_connection("default"):
            assert session() == used
    connection.close_if_unusable_or_obsolete()  # Celery 5.5 calls this instead of close().
    assert session() != used
