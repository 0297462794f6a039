"""Connections that go silent, and servers that become read-only."""

import socket
import sys
import threading
import time
from contextlib import ExitStack, closing, suppress

import pytest
from django.core.management import call_command
from django.db import Error as DatabaseError
from django.db import InterfaceError, connection, connections, transaction

from django_outbox.consumers import consumer
from django_outbox.consumers.inbox import database_answers
from django_outbox.consumers.registry import isolated_registry
from django_outbox.databases import compat, watchdog
from django_outbox.databases.errors import ReadOnlyServer, is_disconnect
from django_outbox.databases.sessions import SESSIONS
from django_outbox.deliveries.destinations import store_consumers
from django_outbox.deliveries.polling import PollingClaimer
from django_outbox.models import Delivery, OutboxMessage
from django_outbox.publishers.database import DatabasePublisher
from django_outbox.relay.claim import MessageClaimer
from django_outbox.relay.loop import Relay
from django_outbox.runtime import liveness
from tests.support.aliases import set_up
from tests.support.databases import on_postgresql, on_postgresql_and_mysql, on_sqlite
from tests.support.deliveries import SETTINGS, book, booked, consume, running, send, states
from tests.support.pgbouncer import pgbouncer
from tests.support.proxy import TcpProxy
from tests.support.threads import PATIENCE, elsewhere, wait_for, wait_until
from tests.testapp.models import LedgerEntry


@pytest.fixture(autouse=True)
def short_lease(outbox_settings):
    outbox_settings(**SETTINGS, LEASE=4, CONFIRM_TIMEOUT=1)
    with isolated_registry():
        yield


@pytest.fixture
def proxy(database):
    found = connection.settings_dict
    with TcpProxy(found["HOST"], int(found["PORT"])) as proxy, set_up(PORT=proxy.port):
        yield proxy


def execute(sql):
    with connection.cursor() as cursor:
        cursor.execute(sql)


def sleep_in_server(seconds):
    execute(f"SELECT {'pg_sleep' if connection.vendor == 'postgresql' else 'SLEEP'}({seconds})")


@pytest.mark.slow
@on_postgresql_and_mysql
def test_a_silent_commit_fails_and_its_locks_are_released(database, proxy, caplog):
    entry = LedgerEntry.objects.create(account="ledger", amount=1)
    database.notice_lost_server()

    @transaction.atomic
    def change():
        LedgerEntry.objects.update(amount=2)
        proxy.silence()

    with pytest.raises(DatabaseError) as raised:
        change()

    assert is_disconnect(raised.value)
    assert "connection_silent" in [getattr(each, "event", "") for each in caplog.records]
    connection.close()
    with transaction.atomic():
        assert LedgerEntry.objects.select_for_update().get(pk=entry.pk).amount == 1


@pytest.mark.thorough
@on_postgresql_and_mysql
def test_a_slow_statement_is_left_alone(database, monkeypatch):
    sessions, answers = SESSIONS[database.vendor], []
    ask = sessions.is_working
    monkeypatch.setattr(
        sessions, "is_working", lambda *args: answers.append(ask(*args)) or answers[-1]
    )
    database.notice_lost_server()

    sleep_in_server(4)

    assert answers[0] is True


@pytest.mark.thorough
@pytest.mark.skipif(sys.platform != "linux", reason="Only Linux tells when data last arrived.")
@on_postgresql_and_mysql
def test_a_statement_fails_if_its_large_result_does_not_arrive(database, proxy):
    LedgerEntry.objects.bulk_create(LedgerEntry(account="ledger", amount=1) for _ in range(64))
    table = LedgerEntry._meta.db_table
    database.notice_lost_server()
    if database.vendor == "mysql":
        execute("SET net_write_timeout = 3600")
    execute("SELECT 1")
    pause = "pg_sleep(2)" if database.vendor == "postgresql" else "SLEEP(2)"
    silence = threading.Timer(1, proxy.silence)
    silence.start()

    with pytest.raises(DatabaseError) as raised:
        execute(f"SELECT repeat('x', 1000000), late.* FROM (SELECT {pause} AS p) late, {table}")

    silence.join()
    assert is_disconnect(raised.value)


@pytest.mark.thorough
@on_postgresql_and_mysql
def test_an_older_statement_is_not_taken_for_that_of_an_unknown_session(database):
    sessions, began = SESSIONS[database.vendor], time.monotonic()
    connection.ensure_connection()
    found = []

    def report():
        connection.ensure_connection()
        found.append(sessions.identify(connection.connection))
        with suppress(DatabaseError):
            sleep_in_server(PATIENCE)

    def is_working(since):
        return sessions.is_working(connection.connection, None, since)

    with ExitStack() as cleanup:
        cleanup.callback(elsewhere(report).result)
        cleanup.callback(lambda: sessions.end(connection.connection, found[0]))
        wait_until(lambda: is_working(began), "the report is slow", every=0.1)

        wait_until(lambda: not is_working(time.monotonic()), "the report is too old", every=0.1)
        assert is_working(began)


@pytest.mark.deep
@on_postgresql_and_mysql
def test_a_statement_fails_if_new_connections_are_silent_too(database, proxy):
    database.notice_lost_server()
    execute("SELECT 1")
    proxy.stall()

    with pytest.raises(DatabaseError) as raised:
        execute("SELECT 1")

    proxy.flow()
    assert is_disconnect(raised.value)


@pytest.mark.thorough
@on_postgresql_and_mysql
def test_connecting_fails_if_the_server_never_greets(database):
    with (
        socket.create_server(("127.0.0.1", 0)) as mute,
        set_up(PORT=mute.getsockname()[1], OPTIONS={"connect_timeout": 2}),
    ):
        database.notice_lost_server()
        with pytest.raises(DatabaseError) as raised:
            execute("SELECT 1")

    assert is_disconnect(raised.value)


@pytest.mark.thorough
@on_postgresql_and_mysql
def test_the_steps_after_a_timeout_do_not_each_wait_for_another(database, proxy, monkeypatch):
    timeouts, connect = [], compat.connect_in_time

    def recording(connection, call, params):
        if threading.current_thread().name != "outbox watchdog":
            timeouts.append(params["connect_timeout"])
        return connect(connection, call, params)

    def fail():
        database.notice_lost_server()
        with pytest.raises(DatabaseError) as raised:
            execute("SELECT 1")
        assert is_disconnect(raised.value)

    monkeypatch.setattr(compat, "connect_in_time", recording)
    monkeypatch.setattr(watchdog, "_SHORTEST", 600.0)  # Only a probe ends the silence in time.
    monkeypatch.setattr(watchdog, "patience", lambda: 1.0)
    proxy.stall()
    fail()
    fail()
    elsewhere(fail).result()
    assert timeouts == [3]  # A short lease shortens the timeout.

    proxy.flow()
    wait_until(lambda: database_answers("default"), "a probe has reached the server", every=0.1)


@on_postgresql
def test_outbox_consume_watches_its_connection_from_the_first_statement(database, monkeypatch):
    watched, store = [], PollingClaimer.store_consumers

    def recording(self):
        watched.append(watchdog.is_watched(connections[database.alias]))
        store(self)

    monkeypatch.setattr(PollingClaimer, "store_consumers", recording)
    consumer("order.placed", name="ledger")(book)
    with set_up():
        call_command("outbox_consume", "--relay", "--once")

    assert watched[0] is True


@pytest.mark.thorough
@on_postgresql
def test_behind_a_pooler_only_a_silent_statement_fails(database):
    with (
        pgbouncer(sessions=3) as port,
        TcpProxy("127.0.0.1", port) as proxy,
        set_up(PORT=proxy.port),
    ):
        database.notice_lost_server()
        sleep_in_server(4)
        proxy.silence()

        with pytest.raises(DatabaseError):
            execute("SELECT 1")


@pytest.mark.full_except("None")
@pytest.mark.thorough
@on_postgresql
@pytest.mark.parametrize("batch", [None, 2])
def test_behind_a_pooler_a_silent_handler_releases_its_message(database, batch):
    calls = []

    def book_and_fall_silent(argument):
        for message in argument if batch else [argument]:
            book(message)
        if not calls:
            proxy.silence()
        calls.append(argument)

    consumer("order.placed", name="ledger", batch=batch)(book_and_fall_silent)
    send(1, 2)
    with (
        pgbouncer(sessions=10) as port,
        TcpProxy("127.0.0.1", port) as proxy,
        set_up(PORT=proxy.port),
        running("--relay"),
    ):
        wait_until(lambda: calls, "the handler has run")
        wait_until(lambda: sorted(booked()) == [1, 2], "the old session has released the inbox row")


@pytest.mark.full
@pytest.mark.thorough
@on_postgresql
def test_behind_a_pooler_slow_statements_in_and_after_a_handler_are_left_alone(database):
    def handle_slowly(message):
        sleep_in_server(4)
        transaction.on_commit(lambda: (sleep_in_server(4), book(message)))

    consumer("order.placed", name="ledger")(handle_slowly)
    send(1)
    with pgbouncer(sessions=10) as port, set_up(PORT=port):
        consume()

    assert booked() == [1]


@on_postgresql
def test_a_session_is_found_and_ended_if_connections_start_with_another_role(database):
    """``ALTER ROLE app SET role = owner`` does the same, and that role cannot see the sessions of app."""
    sessions = SESSIONS["postgresql"]
    with set_up(OPTIONS={"options": "-c role=pg_read_all_data"}):
        database.notice_lost_server()
        connection.ensure_connection()
        session = sessions.identify(connection.connection)

        def ask(question):
            with connection._outbox_watch._second_connection() as driver:
                return question(driver, session)

        def is_working():
            execute("SELECT 1")
            return ask(sessions.is_working)

        assert is_working() or is_working()  # On a busy machine, the statement may be too old.
        ask(sessions.end)
        wait_until(lambda: not connection.is_usable(), "the session has ended")


@on_postgresql_and_mysql
def test_a_session_is_not_taken_for_one_of_another_server(database):
    sessions = SESSIONS[database.vendor]
    connection.ensure_connection()
    session = sessions.identify(connection.connection)
    namesake = (session[0], "another", session[2])

    sessions.end(connection.connection, namesake)

    assert sessions.is_working(connection.connection, session)
    assert not sessions.is_working(connection.connection, namesake)


@pytest.mark.thorough
@on_postgresql_and_mysql
def test_a_worker_and_its_relay_recover_from_a_silent_proxy(database, proxy):
    consumer("order.placed", name="ledger")(book)
    with running("--relay", "--concurrency=2"):
        send(1)
        wait_until(lambda: booked() == [1], "the worker is running")
        connection.close()

        proxy.silence()

        send(2)
        wait_until(lambda: booked() == [1, 2], "the worker has recovered")
        connection.close()
        proxy.silence()  # The command must also be able to stop.


@pytest.mark.thorough
def test_a_relay_that_hangs_while_it_creates_deliveries_loses_its_lease(
    database, outbox_settings, monkeypatch
):
    outbox_settings(LEASE=1, CONFIRM_TIMEOUT=0.2)
    consumer("order.placed", name="ledger")(book)
    store_consumers()
    hangs, goes_on, publish = threading.Event(), threading.Event(), DatabasePublisher.publish

    def hang_once(self, messages):
        if not hangs.is_set():
            hangs.set()
            goes_on.wait(2 * PATIENCE)
        return publish(self, messages)

    monkeypatch.setattr(DatabasePublisher, "publish", hang_once)
    send(1)
    with ExitStack() as cleanup:
        cleanup.callback(elsewhere(lambda: Relay().drain()).result)
        cleanup.callback(goes_on.set)
        wait_for(hangs, "the first relay hangs")

        wait_until(lambda: Relay().drain().published, "another relay has taken over", every=0.2)

    assert OutboxMessage.objects.get().status == "published"


@on_postgresql
def test_an_idle_loop_is_told_of_a_read_only_server(database):
    database.notice_lost_server()
    execute("SET default_transaction_read_only = on")

    with pytest.raises(ReadOnlyServer) as raised:
        database.require_primary()

    assert is_disconnect(raised.value)
    connection.close()
    database.require_primary()


@on_postgresql
def test_a_listener_leaves_a_read_only_server(database):
    with closing(database.listener()) as listener:
        assert listener.prepare()
        listener._connection.cursor().execute("SET default_transaction_read_only = on")

        assert not listener.prepare()

        wait_until(listener.prepare, "the listener has a new session")


@pytest.mark.slow
@on_postgresql
def test_a_worker_needs_no_connection_of_djangos_pool(database):
    pytest.importorskip("psycopg_pool")
    consumer("order.placed", name="ledger")(book)
    with set_up(OPTIONS={"pool": {"min_size": 1, "max_size": 1, "timeout": 600}}):
        try:
            send(1, 2, 3)  # This thread keeps the pool's only connection.
            with running("--relay", "--concurrency=3"):
                wait_until(lambda: sorted(booked()) == [1, 2, 3], "all are handled")
        finally:
            connection.close()
            connection.close_pool()


@pytest.mark.slow
@on_postgresql
def test_a_long_handler_succeeds_at_the_servers_repeatable_read(database, outbox_settings):

    outbox_settings(LEASE=1, CONFIRM_TIMEOUT=0.2)
    levels = []

    def lease():
        return elsewhere(lambda: Delivery.objects.get().lease_expires_at).result()

    @consumer("order.placed", name="ledger", max_attempts=1)
    def slow(message):
        before = lease()
        wait_until(lambda: lease() != before, "the lease has been extended", every=0.1)
        with connection.cursor() as cursor:
            cursor.execute("SHOW transaction_isolation")
            levels.extend(cursor.fetchone())

    with set_up(OPTIONS={"options": r"-c default_transaction_isolation=repeatable\ read"}):
        send(1)
        with running("--relay"):
            wait_until(Delivery.objects.exclude(finished_at=None).exists, "the delivery has ended")

    assert (Delivery.objects.get().status, levels) == ("done", ["repeatable read"])


@on_sqlite
def test_on_sqlite_a_backlog_leaves_others_time_to_write(database, outbox_settings):
    outbox_settings(LEASE=60)
    started, has_written = threading.Event(), threading.Event()

    @consumer("order.placed", name="ledger")
    def slow(message):
        started.set()
        has_written.wait(0.2)

    send(*range(150))
    with running("--relay", "--concurrency=2"):
        wait_for(started, "the worker holds the lock")
        for amount in range(3):
            LedgerEntry.objects.create(account="web", amount=amount)
            started.clear()
            wait_for(started, "the worker holds the lock again")
        done = Delivery.objects.filter(status="done").count()
        has_written.set()

    assert done < 100


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("loop", "method"), [(MessageClaimer, "claim"), (PollingClaimer, "_claim")]
)
def test_a_process_is_not_alive_while_one_of_its_loops_hangs(
    database, outbox_settings, monkeypatch, tmp_path, loop, method
):
    outbox_settings(LEASE=1, CONFIRM_TIMEOUT=0.2, BREAKER_CAP=1)
    monkeypatch.setattr(liveness, "_SHORTEST", 1)
    consumer("order.placed", name="ledger")(book)
    alive, goes_on, call = tmp_path / "alive", threading.Event(), getattr(loop, method)
    monkeypatch.setattr(loop, method, lambda *args: goes_on.wait(PATIENCE) and call(*args))

    with running("--relay", "--concurrency=2", f"--liveness-file={alive}"), ExitStack() as cleanup:
        cleanup.callback(goes_on.set)
        wait_until(liveness.is_hanging, "the loop has missed its deadline")
        time.sleep(0.2)
        alive.unlink(missing_ok=True)
        time.sleep(2)
        assert not alive.exists()

        goes_on.set()
        wait_until(alive.exists, "the process is alive again")


@on_postgresql
@pytest.mark.parametrize("options", [{}, {"batch": 5}, {"mode": "seen"}], ids=str)
def test_new_deliveries_and_their_marks_are_durable(database, options):
    consumer("order.placed", name="ledger", **options)(lambda message: None)
    send(1, 2)
    execute(
        """
        CREATE FUNCTION require_disk() RETURNS trigger LANGUAGE plpgsql AS $$
        BEGIN ASSERT current_setting('synchronous_commit') <> 'off'; RETURN NULL; END $$;
        CREATE CONSTRAINT TRIGGER require_disk AFTER UPDATE ON django_outbox_delivery
        DEFERRABLE INITIALLY DEFERRED FOR EACH ROW WHEN (NEW.is_running OR NEW.status = 'done')
        EXECUTE FUNCTION require_disk();
        CREATE CONSTRAINT TRIGGER require_disk_for_new AFTER INSERT ON django_outbox_delivery
        DEFERRABLE INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION require_disk()
        """
    )
    try:
        consume()
    finally:
        execute("DROP FUNCTION require_disk CASCADE")

    assert [status for status, _ in states()] == ["done", "done"]


@on_postgresql_and_mysql
@pytest.mark.parametrize("are_lost", [True, False])
def test_a_failover_between_creating_deliveries_and_settling_loses_nothing(database, are_lost):
    consumer("order.placed", name="ledger")(book)
    store_consumers()
    send(1, 2, aggregate=7)

    def fail_over(*args, **kwargs):
        del database.settle
        if are_lost:  # The new primary has the lease, but not the later commit.
            Delivery.objects.all().delete()
        raise InterfaceError

    database.settle = fail_over

    assert Relay().drain().published == 2
    consume()
    assert (booked(), Delivery.objects.count()) == ([1, 2], 2)


@on_postgresql_and_mysql
@pytest.mark.canary
def test_the_watchdog_sees_every_call_that_waits_for_the_server(database, monkeypatch):
    """A canary for the private methods that ``compat.wrap_round_trips`` wraps."""
    seen, waiting = [], watchdog._Watch._waiting

    def note(self, call, *args):
        seen.append(getattr(call, "__name__", ""))
        return waiting(self, call, *args)

    monkeypatch.setattr(watchdog._Watch, "_waiting", note)
    with set_up():
        database.notice_lost_server()
        with transaction.atomic():
            pass
        with database.rolled_back():
            pass
        connection.is_usable()

    assert {"_commit", "_rollback", "_set_autocommit", "is_usable"} <= set(seen)
