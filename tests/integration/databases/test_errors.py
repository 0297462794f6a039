"""Errors of real databases, sorted into what may be retried and what means the connection is gone."""

from __future__ import annotations

import socket
import threading
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from pathlib import Path
from uuid import uuid4

import pytest
from django.db import Error, IntegrityError, ProgrammingError, connection, connections, transaction

from django_outbox.databases import Database
from django_outbox.databases.errors import (
    describe_error,
    is_disconnect,
    is_retryable,
    is_transient,
    is_unmigrated,
)
from django_outbox.models import OutboxMessage
from tests.support.aliases import set_up
from tests.support.databases import (
    on_every_database,
    on_mysql,
    on_postgresql,
    on_postgresql_and_mysql,
    on_sqlite,
)
from tests.support.isolation import isolation
from tests.support.rows import LIMITS, new_message, write
from tests.support.threads import elsewhere

__all__ = ["isolation"]

LONG = 60.0


def error_of(work: Callable[[], object]) -> Error:
    with pytest.raises(Error) as caught:
        work()
    return caught.value


def kind(error: Error) -> str:
    """What becomes of it: exactly one of the three."""
    if is_retryable(error):
        return "both" if is_disconnect(error) else "retry"
    return "gone" if is_disconnect(error) else "neither"


def run(sql: str) -> None:
    with connection.cursor() as cursor:
        cursor.execute(sql)


@on_every_database
def test_mistakes_are_neither(database: Database) -> None:
    message = new_message()
    write(database, message)
    broken = error_of(lambda: run("SELECT no_such_column FROM django_outbox_outboxmessage"))
    assert kind(broken) == "neither"
    twice = error_of(
        lambda: OutboxMessage.objects.create(message_id=message.message_id, topic="a", payload={})
    )
    assert isinstance(twice, IntegrityError)
    assert kind(twice) == "neither"
    assert not is_retryable(ValueError("deadlock"))
    assert not is_disconnect(ValueError("gone away"))


@pytest.mark.slow
@on_postgresql_and_mysql
def test_a_deadlock_may_be_retried(database: Database) -> None:
    rows = [new_message() for _ in range(2)]
    write(database, *rows)
    ids = list(OutboxMessage.objects.order_by("id").values_list("id", flat=True))
    both_have_one = threading.Barrier(2, timeout=LONG)

    def cross(first: int, second: int) -> Error | None:
        try:
            with transaction.atomic():
                OutboxMessage.objects.filter(id=first).update(leased_by="x")
                both_have_one.wait()
                OutboxMessage.objects.filter(id=second).update(leased_by="x")
        except Error as error:
            return error
        return None

    running = [elsewhere(lambda: cross(*ids)), elsewhere(lambda: cross(*reversed(ids)))]
    [error] = [error for future in running if (error := future.result(LONG)) is not None]
    assert kind(error) == "retry"


@on_postgresql_and_mysql
def test_a_lock_that_is_not_had_in_time_may_be_retried(database: Database) -> None:
    write(database, new_message())
    limit = {
        "postgresql": "SET lock_timeout = '50ms'",
        "mysql": "SET innodb_lock_wait_timeout = 1",
    }[database.vendor]

    def wait() -> Error:
        run(limit)
        return error_of(lambda: OutboxMessage.objects.update(leased_by="x"))

    with transaction.atomic():
        list(OutboxMessage.objects.select_for_update())
        assert kind(elsewhere(wait).result(LONG)) == "retry"


@on_postgresql
@pytest.mark.parametrize("isolation", ["repeatable read", "serializable"], indirect=True)
def test_a_serialization_failure_may_be_retried(database: Database, isolation: str) -> None:
    write(database, new_message())

    def conflict() -> None:
        with transaction.atomic():
            OutboxMessage.objects.get()
            elsewhere(lambda: OutboxMessage.objects.update(leased_by="x")).result(LONG)
            OutboxMessage.objects.update(leased_by="y")

    assert kind(error_of(conflict)) == "retry"


@on_sqlite
def test_a_locked_database_may_be_retried(database: Database) -> None:
    def write_impatiently() -> Error:
        run("PRAGMA busy_timeout = 10")
        return error_of(lambda: write(database, new_message()))

    with transaction.atomic():
        run("DELETE FROM django_outbox_outboxmessage")
        assert kind(elsewhere(write_impatiently).result(LONG)) == "retry"


def kill(vendor: str, session: int) -> None:
    run(f"SELECT pg_terminate_backend({session})" if vendor == "postgresql" else f"KILL {session}")


def session_id(vendor: str) -> int:
    with connection.cursor() as cursor:
        cursor.execute(
            "SELECT pg_backend_pid()" if vendor == "postgresql" else "SELECT connection_id()"
        )
        return int(cursor.fetchone()[0])


@on_postgresql_and_mysql
def test_a_connection_that_the_server_ended_is_gone(database: Database) -> None:
    session = session_id(database.vendor)
    elsewhere(lambda: kill(database.vendor, session)).result(LONG)
    assert kind(error_of(lambda: database.claim(LIMITS, "host:1"))) == "gone"
    database.refresh_connection()
    assert database.claim(LIMITS, "host:1") is None


@on_postgresql_and_mysql
def test_a_connection_that_ends_within_a_transaction_is_gone(database: Database) -> None:
    write(database, new_message())

    def lose_it() -> None:
        with transaction.atomic():
            OutboxMessage.objects.update(leased_by="x")
            session = session_id(database.vendor)
            elsewhere(lambda: kill(database.vendor, session)).result(LONG)
            OutboxMessage.objects.update(leased_by="y")

    assert kind(error_of(lose_it)) == "gone"
    connection.close()
    assert OutboxMessage.objects.get().leased_by == ""


@on_postgresql
def test_a_session_that_ends_for_the_length_of_its_transaction_is_gone(database: Database) -> None:
    if connection.pg_version < 170_000:
        pytest.skip("PostgreSQL has transaction_timeout from version 17 on")

    def take_too_long() -> None:
        with transaction.atomic():
            run("SET LOCAL transaction_timeout = '50ms'")
            run("SELECT pg_sleep(60)")

    assert kind(error_of(take_too_long)) == "gone"
    connection.close()


@on_postgresql_and_mysql
def test_a_server_that_does_not_answer_is_gone(database: Database) -> None:
    answering = connections.settings["default"]
    connections["default"].close()
    del connections["default"]
    connections.settings["default"] = {**answering, "PORT": "1"}
    try:
        assert kind(error_of(lambda: database.claim(LIMITS, "host:1"))) == "gone"
    finally:
        del connections["default"]
        connections.settings["default"] = answering


@on_postgresql_and_mysql
@pytest.mark.parametrize("setting", ["USER", "NAME"])
def test_a_server_that_refuses_the_login_is_gone_and_says_why(
    database: Database, setting: str
) -> None:
    with set_up(**{setting: "not_there"}):
        error = error_of(lambda: run("SELECT 1"))
    assert kind(error) == "gone"
    assert "not_there" in describe_error(error)


@on_mysql
def test_an_unknown_host_is_gone(database: Database) -> None:
    if connection.Database.__name__ != "MySQLdb":
        pytest.skip("Only mysqlclient has an error of its own for an unknown host")
    with set_up(HOST="db..invalid"):  # It is refused without a DNS query.
        assert kind(error_of(lambda: run("SELECT 1"))) == "gone"


@on_sqlite
def test_a_file_that_cannot_be_opened_is_gone(database: Database, tmp_path: Path) -> None:
    with set_up(NAME=tmp_path / "not mounted" / "db"):
        assert kind(error_of(lambda: run("SELECT 1"))) == "gone"


@on_postgresql
def test_an_invalid_option_is_a_mistake(database: Database) -> None:
    with set_up(OPTIONS={"no_such_option": 1}):
        assert kind(error_of(lambda: run("SELECT 1"))) == "neither"


@on_postgresql_and_mysql
@pytest.mark.parametrize("block", [nullcontext, transaction.atomic])
def test_any_error_after_which_the_connection_is_dead_is_gone(
    database: Database, block: Callable[[], AbstractContextManager[object]]
) -> None:
    def end_session() -> None:
        with block():
            if database.vendor == "postgresql":
                run("SET exit_on_error = on")
                run("SELECT 'personal'::int")
            else:
                run("KILL connection_id()")

    error = error_of(end_session)
    connection.close()
    run("SELECT 1")
    assert kind(error) == "gone"
    assert "personal" not in describe_error(error)


@on_postgresql
def test_a_fatal_error_of_a_pooler_is_gone_before_its_socket_is_closed(database: Database) -> None:
    def packet(tag: bytes, body: bytes) -> bytes:
        return tag + (len(body) + 4).to_bytes(4) + body

    def serve() -> None:
        with listener.accept()[0] as client:
            fatal = packet(b"E", b"SFATAL\0CXX000\0Mno connection in the pool\0\0")
            for answer in (packet(b"R", bytes(4)), fatal):
                client.recv(65536)
                client.sendall(answer + packet(b"Z", b"I"))
            client.recv(65536)

    with socket.create_server(("127.0.0.1", 0)) as listener:
        pooler = elsewhere(serve)
        port = listener.getsockname()[1]
        with set_up(HOST="127.0.0.1", PORT=port, OPTIONS={"sslmode": "disable"}):
            connection.connection = connection.get_new_connection(
                connection.get_connection_params()
            )
            connection.connection.autocommit = True
            assert kind(error_of(lambda: run("SELECT 1"))) == "gone"
        pooler.result(LONG)


@on_mysql
def test_asking_the_connection_leaves_its_transaction_alone(database: Database) -> None:
    with transaction.atomic():
        write(database, new_message())
        assert kind(error_of(lambda: run("SELECT no_such_column"))) == "neither"
    assert OutboxMessage.objects.count() == 1


@on_mysql
def test_a_quota_that_is_used_up_may_pass(database: Database) -> None:
    user = f"quota_{uuid4().hex[:12]}"
    run(f"CREATE USER {user} IDENTIFIED BY '{user}' WITH MAX_QUERIES_PER_HOUR 10")
    try:
        with set_up(USER=user, PASSWORD=user, NAME="information_schema"):
            error = error_of(lambda: [run("SELECT 1") for _ in range(11)])
    finally:
        run(f"DROP USER {user}")
    assert error.args[0] == 1226
    assert is_transient(error)


@on_postgresql_and_mysql
def test_a_standby_is_as_good_as_gone(database: Database) -> None:
    def write_to_a_standby() -> None:
        with transaction.atomic():
            run("SET TRANSACTION READ ONLY")
            OutboxMessage.objects.update(leased_by="x")

    assert kind(error_of(write_to_a_standby)) == "gone"


@on_postgresql_and_mysql
def test_a_statement_that_the_server_gives_up_may_pass(database: Database) -> None:
    """As it does with a time-out for all statements of a role, while it is busy."""
    if database.vendor == "postgresql":
        impatient, long = "SET statement_timeout = '10ms'", "SELECT pg_sleep(60)"
    else:
        is_mariadb = connection.mysql_is_mariadb
        impatient = (
            f"SET {'max_statement_time = 0.01' if is_mariadb else 'max_execution_time = 10'}"
        )
        # SLEEP() would return early instead.
        tables = ", ".join(f"information_schema.collations AS {name}" for name in "abcd")
        long = f"SELECT count(*) FROM {tables}"
    run(impatient)
    error = error_of(lambda: run(long))
    connection.close()
    assert kind(error) == "neither"
    assert is_transient(error)


@on_every_database
def test_what_migrations_would_have_made_is_told_from_other_mistakes(database: Database) -> None:
    assert is_unmigrated(error_of(lambda: run("SELECT 1 FROM no_such_table")))
    assert is_unmigrated(error_of(lambda: run("UPDATE testapp_balance SET no_such_column = 1")))
    mistake = error_of(lambda: run("SELECT FROM WHERE"))
    assert not is_unmigrated(mistake)
    assert not is_transient(mistake)


@on_every_database
def test_a_wrong_statement_is_not_run_again(database: Database) -> None:
    runs = []

    def work() -> None:
        runs.append(1)
        run("SELECT no_such_column FROM django_outbox_outboxmessage")

    error = error_of(lambda: database.retrying(work))
    assert isinstance(error, (ProgrammingError, Error))
    assert len(runs) == 1


@on_postgresql_and_mysql
def test_what_the_database_took_back_is_run_again(database: Database) -> None:
    """A settle that waits too long for a row of somebody else's goes through in the end."""
    write(database, new_message())
    failures: list[Error] = []

    def work() -> int:
        try:
            with database.transaction() as cursor:
                cursor.execute(
                    "SET LOCAL lock_timeout = '50ms'"
                    if database.vendor == "postgresql"
                    else "SET innodb_lock_wait_timeout = 1"
                )
                return OutboxMessage.objects.update(leased_by="done")
        except Error as error:
            failures.append(error)
            let_go.set()
            raise

    locked, let_go = threading.Event(), threading.Event()

    def hold() -> None:
        with transaction.atomic():
            list(OutboxMessage.objects.select_for_update())
            locked.set()
            assert let_go.wait(LONG)

    holding = elsewhere(hold)
    assert locked.wait(LONG)
    assert database.retrying(work) == 1
    holding.result(LONG)
    assert len(failures) >= 1
    assert OutboxMessage.objects.get().leased_by == "done"
