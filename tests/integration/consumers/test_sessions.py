"""A failed attempt leaves nothing in a worker's session, and a handler inherits no dead connection."""

from contextlib import closing, suppress
from itertools import count
from types import SimpleNamespace
from uuid import uuid4

import psycopg
import pytest
from django.db import DatabaseError, connection, connections, transaction

from django_outbox.conf import LOCAL_PUBLISHER
from django_outbox.consumers import (
    Consumer,
    Mode,
    Processed,
    consumer,
    lost_connections,
    process_once,
    sessions,
)
from django_outbox.consumers.attempt import deliver
from django_outbox.consumers.policy import Ack, RetryLater
from django_outbox.databases.connecting import may_have_ended, own_connection
from django_outbox.databases.connection_cache import borrowed_connection
from django_outbox.exceptions import PostponeMessage
from django_outbox.models import Delivery
from django_outbox.relay.loop import Relay
from tests.support.celery_shop import shop
from tests.support.databases import on_postgresql, on_postgresql_and_mysql
from tests.support.deliveries import SETTINGS, consume, send, states
from tests.support.messages import received
from tests.support.threads import wait_until
from tests.testapp.models import LedgerEntry

__all__ = ["shop"]

LOCAL = {"PUBLISHERS": {"default": {"BACKEND": LOCAL_PUBLISHER}}}

pytestmark = pytest.mark.slow


SQL = {
    "postgresql": {
        "session": "SELECT pg_backend_pid()",
        "lock": "SELECT pg_try_advisory_lock(hashtext(%s))",
        "kill": "SELECT pg_terminate_backend(%s)",
    },
    "mysql": {
        "session": "SELECT CONNECTION_ID()",
        "lock": "SELECT GET_LOCK(%s, 0)",
        "kill": "KILL %s",
    },
}
DEADLOCK = "DO $$ BEGIN RAISE deadlock_detected; END $$"


@pytest.fixture(autouse=True)
def other(database):
    """Give the test a connection that no worker has used, and yield another one."""
    before = connections["default"]
    connections["default"] = connections.create_connection("default")
    with closing(own_connection("default")) as other:
        yield other
    connection.close()
    connections["default"] = before


def ask(what, *params, on=connection):
    with on.cursor() as cursor:
        cursor.execute(SQL[on.vendor].get(what, what), params or None)
        return cursor.description and cursor.fetchone()[0]


def violate():
    ask("SELECT * FROM no_such_table")


def declared(handler, **options):
    return Consumer(name="ledger", handler=lambda message: handler(), **options)


def in_worker(handler, **options):
    with borrowed_connection("default"):
        return deliver(declared(handler, **options), received())


@on_postgresql_and_mysql
@pytest.mark.parametrize("way", ["command", "seen", "batches", "local", "wake-ups"])
def test_the_lock_of_a_failed_handler_ends_before_the_next_handler(shop, settings, other, way):
    name, used = uuid4().hex, []
    options = {"batches": {"batch": 2}, "seen": {"mode": "seen"}}.get(way, {})

    @consumer("order.*", name="ledger", retry=[3600], **options)
    def ledger(message):
        used.append(ask("session"))
        if len(used) == 1:
            assert ask("lock", name)
            violate()

    settings.OUTBOX = {"local": LOCAL, "wake-ups": shop.outbox}.get(way, SETTINGS)
    send(1, 2, 3)
    if way in ("local", "wake-ups"):
        with borrowed_connection("default"):
            Relay().run_once() if way == "local" else shop.work()
    else:
        consume()
    assert used[0] != used[1] == used[2]
    wait_until(lambda: ask("lock", name, on=other), "the lock is free")
    if way == "command":
        assert states() == [("pending", 1), ("done", 1), ("done", 1)]


def catches_the_error(call):
    with suppress(DatabaseError):
        violate()


def postpones(call):
    raise PostponeMessage(60)


def deadlocks_once(call):
    if call == 1:
        ask(DEADLOCK)


def fails_after_the_commit(call):
    transaction.on_commit(violate, robust=True)


@on_postgresql
@pytest.mark.parametrize(
    "ending", [catches_the_error, postpones, deadlocks_once, fails_after_the_commit]
)
def test_every_kind_of_failure_ends_the_session(other, ending):
    name, calls = uuid4().hex, count(1)
    in_worker(lambda: (ask("lock", name), ending(next(calls))))
    wait_until(lambda: ask("lock", name, on=other), "the lock is free")


@on_postgresql
@pytest.mark.parametrize(
    ("sql", "keeps_session"),
    [
        ("SET app.tenant = 'north'", False),
        ("-- report\n/* slow */ SET app.tenant = 'north'", False),
        ("SELECT 1; set session app.tenant to north", False),
        ("SELECT set_config('app.tenant', lower('North'), false)", False),
        ("SET LOCAL app.tenant = 'north'", True),
        ("SELECT set_config('app.tenant', 'north', true), coalesce(NULL, false)", True),
        ("SET CONSTRAINTS ALL IMMEDIATE", True),
    ],
)
def test_a_handler_inherits_no_setting_from_the_previous_one(sql, keeps_session):
    sessions_used, tenants = [], []

    def handle():
        sessions_used.append(ask("session"))
        tenants.append(ask("SELECT current_setting('app.tenant', true)"))
        ask(sql)

    for _ in range(2):
        assert in_worker(handle) == Ack(Processed.HANDLED)
    assert not any(tenants)
    assert (sessions_used[0] == sessions_used[1]) == keeps_session


@on_postgresql
def test_the_session_in_another_database_ends_too(other):
    name, connections["second"] = uuid4().hex, own_connection("default")
    with pytest.MonkeyPatch.context() as patch, closing(connections["second"]):
        patch.setitem(connections.settings, "second", connections.settings["default"])
        in_worker(lambda: (ask("lock", name, on=connections["second"]), 1 / 0))
        wait_until(lambda: ask("lock", name, on=other), "the lock is free")
    del connections["second"]


@on_postgresql
def test_djangos_pool_does_not_get_the_session_back(other):
    pytest.importorskip("psycopg_pool")
    name, settings = uuid4().hex, connection.settings_dict
    connection.settings_dict = {**settings, "OPTIONS": {"pool": {"min_size": 1, "max_size": 1}}}
    try:
        in_worker(lambda: (ask("lock", name), violate()))
        wait_until(lambda: ask("lock", name, on=other), "the lock is free")
        assert in_worker(lambda: ask("session")) == Ack(Processed.HANDLED)
    finally:
        connection.close()
        connection.close_pool()
        connection.settings_dict = settings


@on_postgresql_and_mysql
def test_a_caller_that_is_no_worker_keeps_its_session():
    before = ask("session")
    with pytest.raises(DatabaseError):
        process_once(declared(violate), received())
    assert isinstance(deliver(declared(violate), received()), RetryLater)
    assert ask("session") == before


@on_postgresql_and_mysql
def test_a_handler_keeps_its_session_if_a_message_fails_inside_it():
    used = []

    def handler():
        used.append(ask("session"))
        deliver(Consumer(name="inner", handler=lambda message: violate()), received())
        used.append(ask("session"))

    in_worker(handler, mode=Mode.SEEN)
    assert used[0] == used[1]


@on_postgresql_and_mysql
@pytest.mark.parametrize("then", ["query", "transaction", "silent", "error"])
def test_a_connection_that_ends_before_its_first_use_is_replaced(other, monkeypatch, then):
    inherited = ask("session")
    if then == "silent":
        monkeypatch.setattr(sessions, "may_have_ended", lambda driver: False)
        monkeypatch.setattr(sessions, "LONG_IDLE", 0)

    def upload():
        ask("kill", inherited, on=other)
        wait_until(lambda: may_have_ended(connection.connection), "the session has ended")
        assert then != "error"
        if then == "transaction":
            with transaction.atomic():
                LedgerEntry.objects.create(account="sales", amount=1)
        else:
            LedgerEntry.objects.create(account="sales", amount=1)

    disposition = in_worker(upload, mode=Mode.SEEN)
    if then == "error":  # It counts, and is not taken for an outage.
        assert (type(disposition), disposition.cause) == (RetryLater, "raised")
    else:
        assert (disposition, LedgerEntry.objects.count()) == (Ack(Processed.HANDLED), 1)


@on_postgresql_and_mysql
def test_a_connection_that_the_handler_has_used_is_not_replaced(other):
    def handler():
        ask("kill", ask("session"), on=other)
        wait_until(lambda: may_have_ended(connection.connection), "the session has ended")
        LedgerEntry.objects.create(account="sales", amount=1)

    assert not isinstance(in_worker(handler, mode=Mode.SEEN), Ack)
    assert not LedgerEntry.objects.exists()


class ToSecond:
    def db_for_write(self, model, **hints):
        return "second" if model is LedgerEntry else None


@on_postgresql_and_mysql
@pytest.mark.parametrize(
    ("routers", "suffix", "status"),
    [([], "", "dead"), ([ToSecond()], "", "pending"), ([], "_legacy", "pending")],
)
def test_a_write_to_a_replica_fails_but_a_read_only_primary_is_an_outage(
    shop, settings, monkeypatch, other, routers, suffix, status
):
    characteristics = "CHARACTERISTICS AS" if other.vendor == "postgresql" else ""
    ask(f"SET SESSION {characteristics} TRANSACTION READ ONLY", on=other)
    other.alias = "second"
    second = {"NAME": connections.settings["default"]["NAME"] + suffix, "TEST": {}}
    monkeypatch.setattr(
        lost_connections,
        "connections",
        SimpleNamespace(settings={**connections.settings, "second": second}),
    )
    settings.DATABASE_ROUTERS = routers
    delete = f"DELETE FROM {LedgerEntry._meta.db_table}"
    shop.task(mode="seen", fail_on=Exception)(lambda message: ask(delete, on=other))
    send(1)
    shop.work()
    assert [each for each, _attempts in states()] == [status]


@on_postgresql
def test_too_many_parameters_are_no_outage(shop):
    @shop.task(max_attempts=1)
    def ledger(message):
        numbers = list(range(70_000))
        with connection.wrap_database_errors, psycopg.Cursor(connection.connection) as cursor:
            cursor.execute(f"SELECT 1 IN ({', '.join(['%s'] * len(numbers))})", numbers)

    send(1)
    shop.work()
    assert states() == [("dead", 1)]


@on_postgresql
def test_idling_out_of_another_connection_counts_an_attempt(shop, other):
    @shop.task(mode="seen", fail_on=Exception, max_attempts=2)
    def ledger(message):
        ask("SET idle_session_timeout = 50", on=other)
        wait_until(lambda: may_have_ended(other.connection), "the session has ended")
        ask("session", on=other)

    send(1)
    shop.work()
    assert [attempts for _status, attempts in states()] == [1]
    assert "idle" in Delivery.objects.get().last_error
