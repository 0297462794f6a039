"""LISTEN and NOTIFY on PostgreSQL: only who sleeps is woken, and nobody sleeps through new rows."""

from __future__ import annotations

import os
import random
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import datetime
from functools import partial
from typing import Any

import pytest
from django.db import connection, transaction
from django.db.backends.signals import connection_created

from django_outbox.databases import Database, listening
from django_outbox.databases.listening import WorkListener
from django_outbox.models import OutboxMessage
from tests.support.aliases import set_up
from tests.support.databases import on_postgresql
from tests.support.rows import LIMITS, new_message, write
from tests.support.threads import elsewhere

pytestmark = on_postgresql

#: A bound for what should take milliseconds.
LONG = 30.0


@pytest.fixture
def listener(database: Database) -> Iterator[WorkListener]:
    made = database.listener()
    yield made
    made.close()


def test_a_sleeping_relay_is_woken_by_new_rows(database: Database, listener: WorkListener) -> None:
    assert listener.prepare()
    assert database.seconds_until_due(LIMITS) != 0
    writing = elsewhere(lambda: write(database, new_message()))
    assert listener.wait(LONG)
    writing.result(LONG)
    assert database.seconds_until_due(LIMITS) == 0


def test_rows_of_another_program_wake_as_well(database: Database, listener: WorkListener) -> None:
    assert listener.prepare()
    OutboxMessage.objects.create(message_id=os.urandom(16).hex(), topic="a.b", payload={})
    assert listener.wait(LONG)


def test_many_rows_in_one_statement_wake_once(database: Database, listener: WorkListener) -> None:
    assert listener.prepare()
    write(database, *(new_message() for _ in range(100)))
    assert listener.wait(LONG)
    assert listener.prepare()
    assert not listener.wait(0.05)


def test_rows_that_are_rolled_back_wake_nobody(database: Database, listener: WorkListener) -> None:
    assert listener.prepare()
    with transaction.atomic():
        database.insert_messages([new_message()])
        transaction.set_rollback(True)
    assert not listener.wait(0.05)


def test_nobody_is_notified_while_nobody_sleeps(database: Database, listener: WorkListener) -> None:
    assert listener.prepare()
    listener.cancel()
    write(database, new_message())
    assert not listener.wait(0.1)


def test_an_open_transaction_that_did_not_notify_keeps_the_relay_from_sleeping(
    database: Database, listener: WorkListener
) -> None:
    with transaction.atomic():
        database.insert_messages([new_message()])
        assert listener.prepare() is False
    assert listener.prepare()
    assert database.seconds_until_due(LIMITS) == 0


def test_the_second_sleeper_hears_what_wakes_the_first(
    database: Database, listener: WorkListener
) -> None:
    second = database.listener()
    try:
        assert listener.prepare()
        assert not second.prepare()
        write(database, new_message())
        assert second.wait(LONG)
        assert listener.wait(LONG)
    finally:
        second.close()


def test_to_wait_in_vain_is_no_error_that_the_server_would_log(database: Database) -> None:
    """One relay at a time is announced: the others try at each of their polls."""
    opened = []

    def note(connection: Any, **kwargs: object) -> None:
        opened.append(connection)

    connection_created.connect(note)
    listeners = [database.listener(), database.listener()]
    try:
        assert [each.prepare() for each in listeners] == [True, False]
        assert not listeners[1].prepare()
        listeners[0].cancel()
        with transaction.atomic():
            database.insert_messages([new_message()])
            assert not listeners[1].prepare()
        assert listeners[1].prepare()
    finally:
        connection_created.disconnect(note)
        for each in listeners:
            each.close()
    assert len(opened) >= 2
    assert not any(each.errors_occurred for each in opened)


def test_a_readable_descriptor_ends_the_sleep(listener: WorkListener, database: Database) -> None:
    readable, writable = os.pipe()
    try:
        assert listener.prepare()
        os.write(writable, b"x")
        started = time.monotonic()
        assert not listener.wait(LONG, readable)
        assert time.monotonic() - started < LONG
        assert os.read(readable, 1) == b"x"
    finally:
        os.close(readable)
        os.close(writable)


@contextmanager
def role(options: str = "") -> Iterator[str]:
    """``default`` logs in as a role of its own; yields the role's name."""
    name = f"relay_{os.getpid()}"
    with connection.cursor() as cursor:
        cursor.execute(f"CREATE ROLE {name} LOGIN PASSWORD '{name}' {options}")
    try:
        with set_up(USER=name, PASSWORD=name):
            yield name
    finally:
        with connection.cursor() as cursor:
            cursor.execute(f"DROP ROLE {name}")


def backend_pid(listener: WorkListener) -> int:
    with connection.cursor() as cursor:
        cursor.execute(
            "SELECT pid FROM pg_stat_activity WHERE query LIKE '%%SELECT pg_try_advisory_lock%%' AND pid <> pg_backend_pid() AND datname = current_database()"
        )
        [(pid,)] = cursor.fetchall()
    return int(pid)


def test_a_sleep_that_goes_on_keeps_the_connection_in_use(
    database: Database, listener: WorkListener
) -> None:
    """Firewalls forget connections on which nothing is said."""

    assert listener.prepare()
    pid = backend_pid(listener)

    def last_said() -> datetime:
        with connection.cursor() as cursor:
            cursor.execute("SELECT query_start FROM pg_stat_activity WHERE pid = %s", [pid])
            said: datetime = cursor.fetchone()[0]
            return said

    before = last_said()
    assert not listener.wait(0.01)
    assert listener.prepare()
    assert last_said() > before


def test_a_lost_connection_means_polling_and_then_listening_again(
    database: Database, listener: WorkListener, caplog: pytest.LogCaptureFixture
) -> None:
    assert listener.prepare()
    with connection.cursor() as cursor:
        cursor.execute("SELECT pg_terminate_backend(%s)", [backend_pid(listener)])
    assert not listener.wait(0.2)
    assert [record.levelname for record in caplog.records if "Lost" in record.message] == [
        "WARNING"
    ]
    assert listener.prepare()
    write(database, new_message())
    assert listener.wait(LONG)


def test_a_connection_that_the_server_refuses_means_polling_and_is_said_once(
    database: Database,
    listener: WorkListener,
    caplog: pytest.LogCaptureFixture,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(listening, "REFUSED_INTERVAL", 0)
    with role("CONNECTION LIMIT 1"):
        assert [listener.prepare() for _ in range(3)] == [False] * 3
        assert not listener.wait(0)
    assert [record.event for record in caplog.records] == ["listening_refused"]  # type: ignore[attr-defined]
    assert listener.prepare()


def test_a_server_that_refuses_is_not_asked_at_every_poll(
    database: Database, listener: WorkListener
) -> None:
    with role("CONNECTION LIMIT 1"):
        assert not listener.prepare()
    assert not listener.prepare()


def test_a_role_that_may_not_listen_polls_and_says_so_once(
    database: Database, listener: WorkListener, caplog: pytest.LogCaptureFixture
) -> None:
    function = "FUNCTION pg_try_advisory_lock(bigint)"
    with connection.cursor() as cursor:
        cursor.execute(f"REVOKE EXECUTE ON {function} FROM PUBLIC")
    try:
        with role():
            assert [listener.prepare() for _ in range(3)] == [False] * 3
    finally:
        with connection.cursor() as cursor:
            cursor.execute(f"GRANT EXECUTE ON {function} TO PUBLIC")
    assert [record.event for record in caplog.records] == ["listening_refused"]  # type: ignore[attr-defined]


@pytest.mark.slow
@pytest.mark.parametrize("each", [100, pytest.param(2000, marks=pytest.mark.deep)])
def test_no_wake_up_is_lost_whenever_writers_commit(database: Database, each: int) -> None:
    """The relay sleeps whenever it finds nothing, for good."""
    writers = 4
    stop, has_slept = threading.Event(), threading.Event()

    def produce(number: int) -> None:
        chance = random.Random(number)
        for turn in range(each):
            if turn == each // 2:  # On a busy machine, the relay might otherwise never catch up.
                assert has_slept.wait(LONG)
            with transaction.atomic():
                database.insert_messages([new_message()])
                if chance.random() < 0.02:
                    time.sleep(0.005)
            time.sleep(chance.expovariate(60))

    def relay() -> tuple[int, int, int]:
        done = sleeps = overslept = 0
        listener = database.listener()
        try:
            while done < writers * each and not stop.is_set():
                batch = database.claim(LIMITS, "relay")
                if batch is not None:
                    done += len(batch)
                    OutboxMessage.objects.filter(lease_token=batch.token).delete()
                    continue
                if not listener.prepare():
                    continue
                if database.seconds_until_due(LIMITS) == 0:
                    listener.cancel()
                    continue
                sleeps += 1
                has_slept.set()
                if not listener.wait(LONG):
                    overslept += 1
        finally:
            listener.close()
        return done, sleeps, overslept

    relaying = elsewhere(relay)
    producing = [elsewhere(partial(produce, number)) for number in range(writers)]
    try:
        for producer in producing:
            producer.result(120)
        done, sleeps, overslept = relaying.result(2 * LONG)
    finally:
        stop.set()
    assert done == writers * each
    assert overslept == 0
    assert sleeps > 0
