"""The watchdog leaves healthy work alone, and a time limit reaches its query behind a proxy."""

import json
import socket
import subprocess
import sys
import threading
import time
from contextlib import contextmanager, suppress
from datetime import timedelta

import pytest
from django.db import Error as DatabaseError
from django.db import connection, connections

from django_outbox.consumers import Consumer
from django_outbox.consumers.attempt import deliver
from django_outbox.consumers.registry import Mode
from django_outbox.databases import watchdog
from django_outbox.databases.interrupting import sever
from django_outbox.databases.sessions import SESSIONS
from tests.support.aliases import set_up
from tests.support.databases import on_mysql, on_postgresql, on_postgresql_and_mysql
from tests.support.messages import received
from tests.support.proxy import TcpProxy
from tests.support.threads import PATIENCE, elsewhere, wait_until
from tests.testapp.models import LedgerEntry

SECOND = timedelta(seconds=1)
pytestmark = pytest.mark.thorough


@pytest.fixture
def examined(database, monkeypatch):
    """Return a function that blocks until the watchdog has examined the waiting call."""
    done, examine = threading.Semaphore(0), watchdog._Watch.examine

    def examine_and_tell(self, wait):
        examine(self, wait)
        done.release()

    def wait_for_watchdog():
        time.sleep(1.1)  # The server counts a session as working for a second after its statement.
        while done.acquire(blocking=False):
            pass
        assert done.acquire(timeout=PATIENCE)

    monkeypatch.setattr(watchdog._Watch, "examine", examine_and_tell)
    monkeypatch.setattr(watchdog, "patience", lambda: 0.5)
    monkeypatch.setattr(watchdog, "_SHORTEST", 0.2)
    return wait_for_watchdog


@pytest.fixture
def proxy(database, monkeypatch):
    monkeypatch.setenv("PGSSLMODE", "disable")  # The proxy must recognise a request to cancel.
    found = connection.settings_dict
    with TcpProxy(found["HOST"], int(found["PORT"])) as proxy, set_up(PORT=proxy.port):
        yield proxy


def rows(sql, params=None):
    with connection.cursor() as cursor:
        cursor.execute(sql, params)
        return list(cursor.fetchall())


def sleep_in_server(seconds):
    rows(f"SELECT {'pg_sleep' if connection.vendor == 'postgresql' else 'SLEEP'}({seconds})")


def is_sleeping(marker):
    if connection.vendor == "postgresql":
        sql = "SELECT query FROM pg_stat_activity WHERE datname = current_database()"
        sql += " AND wait_event = 'PgSleep'"
    else:
        sql = "SELECT info FROM information_schema.processlist WHERE db = DATABASE()"
        sql += " AND state = 'User sleep'"
    return any(f"({marker})" in query for (query,) in rows(sql))


@pytest.mark.parametrize("size", [1, 1_000_000], ids=["small", "larger than the buffers"])
@on_mysql
def test_the_driver_may_take_long_to_convert_a_result(database, examined, size):
    """psycopg converts rows when they are fetched, which the watchdog does not see."""
    LedgerEntry.objects.bulk_create(LedgerEntry(account="a", amount=1) for _ in range(32))
    waits = [examined]
    conversions = connection.get_connection_params()["conv"]
    slow = {10: lambda text: waits and waits.pop()()}  # The type DATE.
    with set_up(OPTIONS={"conv": {**conversions, **slow}}):
        database.notice_lost_server()

        found = rows(f"SELECT CURDATE(), REPEAT('x', {size}) FROM {LedgerEntry._meta.db_table}")

        assert (len(found), waits, rows("SELECT 1")) == (32, [], [(1,)])


@on_postgresql_and_mysql
def test_the_parameters_may_take_long_to_compute(database, examined):
    def parameters():
        yield (1,)
        examined()
        yield (2,)

    LedgerEntry.objects.create(account="a", amount=0)
    with set_up():
        database.notice_lost_server()
        with connection.cursor() as cursor:
            sql = f"UPDATE {LedgerEntry._meta.db_table} SET amount = amount + %s"
            cursor.executemany(sql, parameters())

        assert LedgerEntry.objects.get().amount == 3


@pytest.mark.skipif(sys.platform != "linux", reason="Only Linux tells when data last moved.")
@on_postgresql_and_mysql
def test_a_result_may_arrive_slowly(database, examined, proxy):
    database.notice_lost_server()
    rows("SELECT 1")
    proxy.trickle = True
    watching = elsewhere(lambda: (examined(), setattr(proxy, "trickle", False)))

    assert rows("SELECT repeat('x', 30000)") == [("x" * 30000,)]

    watching.result()


@on_postgresql_and_mysql
def test_a_slow_statement_survives_while_new_connections_are_refused(database, examined, proxy):
    database.notice_lost_server()
    rows("SELECT 1")
    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        proxy.redirect(unused.getsockname()[1])

        sleep_in_server(2.5)

    assert rows("SELECT 1") == [(1,)]


@on_postgresql_and_mysql
def test_a_default_timeout_for_sockets_changes_nothing(database, examined):
    socket.setdefaulttimeout(PATIENCE)
    try:
        with set_up():
            database.notice_lost_server()
            sleep_in_server(1.5)
            sleep_in_server(0.1)
            assert rows("SELECT 1") == [(1,)]
    finally:
        socket.setdefaulttimeout(None)


@pytest.mark.parametrize("is_hidden", [False, True], ids=["known session", "hidden session"])
@pytest.mark.parametrize(("mode", "in_thread"), [(Mode.TRANSACTIONAL, False), (Mode.SEEN, True)])
@on_postgresql_and_mysql
def test_a_time_limit_cancels_only_its_query_if_a_proxy_passes_no_request_to_cancel(
    database, proxy, monkeypatch, is_hidden, mode, in_thread
):
    proxy.drops_cancel_requests = True
    if is_hidden:
        monkeypatch.setattr(SESSIONS[database.vendor], "identify", lambda driver: None)
    own, other, sessions = 601, 602, []

    def bystander():
        connection.ensure_connection()
        sessions.append(type(SESSIONS[database.vendor])().identify(connection.connection))
        with suppress(DatabaseError):
            sleep_in_server(other)

    def attempt():
        database.notice_lost_server()
        slow = Consumer(name="a", handler=lambda _: sleep_in_server(own), mode=mode, timeout=SECOND)
        return deliver(slow, received())

    thread = elsewhere(bystander)
    wait_until(lambda: is_sleeping(other), "another client runs a query", every=0.05)
    try:
        assert (elsewhere(attempt).result() if in_thread else attempt()).cause == "timed_out"

        wait_until(lambda: not is_sleeping(own), "the query has ended", every=0.05)
        assert is_sleeping(other)
    finally:
        SESSIONS[database.vendor].end(connection.connection, sessions[0])
        thread.result()


@on_postgresql_and_mysql
def test_the_connection_of_an_abandoned_handler_is_cut_during_its_query(database):
    found = []

    def query():
        database.notice_lost_server()
        connection.ensure_connection()
        found.append(connections["default"])
        with pytest.raises(DatabaseError):
            sleep_in_server(603)

    thread = elsewhere(query)
    wait_until(lambda: is_sleeping(603), "the query runs", every=0.05)
    session = watchdog.session_of(found[0])
    try:
        sever(found[0])
        thread.result()
    finally:
        SESSIONS[database.vendor].end(connection.connection, session)


@contextmanager
def under_gevent(*arguments):
    """Yield a function that runs a statement in a process under gevent, and returns how it ended."""
    names = ("ENGINE", "NAME", "USER", "PASSWORD", "HOST", "PORT")
    settings = json.dumps({name: connection.settings_dict[name] for name in names})
    command = [sys.executable, "-m", "tests.support.gevent_client", settings, *arguments]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}

    def run(statement):
        print(statement, file=client.stdin, flush=True)
        return elsewhere(client.stdout.readline).result().strip()

    with subprocess.Popen(command, **pipes) as client:
        try:
            yield run
        finally:
            client.kill()


@pytest.mark.full
@on_postgresql_and_mysql
def test_under_gevent_a_silent_connection_is_cut_and_a_slow_statement_is_not(database, proxy):
    sleep = "pg_sleep" if connection.vendor == "postgresql" else "SLEEP"
    with under_gevent() as run:
        assert run(f"SELECT {sleep}(3)") == "done"
        proxy.silence()
        assert run("SELECT 1") == "lost"
        assert run("SELECT 1") == "done"


@pytest.mark.full
@on_postgresql
def test_a_slow_statement_survives_while_another_greenlet_blocks_the_process(database):
    """The watchdog's own connections then time out, although the server answers."""
    with under_gevent("1.7") as run:
        assert run("SELECT pg_sleep(40)") == "done"
