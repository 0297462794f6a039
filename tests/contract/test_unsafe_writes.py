"""What a rollback of a handler's transaction could not undo is refused before it runs."""

import asyncio
import threading
from contextlib import closing, nullcontext, suppress
from contextvars import copy_context

import pytest
from asgiref.sync import async_to_sync, sync_to_async
from celery import Celery
from django.core.cache import cache
from django.core.mail import EmailMessage
from django.core.management import call_command
from django.db import DatabaseError, connection, connections, transaction

from django_outbox import enqueue
from django_outbox.consumers import Consumer, Processed, consumer, process_once
from django_outbox.consumers.registry import Mode, isolated_registry
from django_outbox.databases.connecting import own_connection
from django_outbox.databases.statements import MySQLServer, committing_keyword, written_tables
from django_outbox.exceptions import UnsafeWrite
from django_outbox.mail import EmailBackend
from django_outbox.models import Delivery, OutboxMessage, ProcessedMessage
from tests.support.databases import on_mysql, on_postgresql, on_postgresql_and_mysql
from tests.support.deliveries import SETTINGS, book, booked, consume, send, states
from tests.support.messages import received
from tests.testapp.models import Balance, LedgerEntry

pytestmark = pytest.mark.slow
MARIADB = MySQLServer(101119, is_mariadb=True)


@pytest.fixture(autouse=True)
def transport(database, outbox_settings):
    outbox_settings(**SETTINGS, MAIL={})
    with isolated_registry():
        yield


def handle(work, **options):
    return process_once(Consumer(name="ledger", handler=lambda _: work(), **options), received())


def execute(statement):
    with connection.cursor() as cursor:
        cursor.execute(statement.format(Balance._meta.db_table))


# Other threads.


def write():
    LedgerEntry.objects.create(account="ledger", amount=1)


async def write_async():
    await LedgerEntry.objects.acreate(account="ledger", amount=1)


def enqueue_event():
    with transaction.atomic():
        enqueue("order.paid", {})


def send_mail():
    EmailBackend().send_messages([EmailMessage("Hello", "", "a@example.com", ["b@example.com"])])


def copy_in():
    statement = f"COPY {LedgerEntry._meta.db_table} (account, amount, reference) FROM STDIN"
    with connection.cursor() as cursor, cursor.copy(statement) as copy:
        copy.write_row(("ledger", 1, ""))


def closing_connection(work):
    try:
        work()
    finally:
        connections.close_all()


@on_postgresql_and_mysql
def test_a_write_under_asyncio_run_is_a_dead_letter_even_on_an_older_connection(database):
    asyncio.run(LedgerEntry.objects.acount())

    @consumer("order.#", name="ledger")
    def ledger(message):
        book(message)
        asyncio.run(write_async())

    send(1)
    consume()
    assert states() == [("dead", 1)]
    assert "async_to_sync()" in Delivery.objects.get().last_error
    assert booked() == []


@on_postgresql
@pytest.mark.parametrize("work", [write, copy_in, enqueue_event, send_mail])
@pytest.mark.parametrize(
    "run",
    [
        lambda work: asyncio.run(sync_to_async(work)()),
        lambda work: asyncio.run(asyncio.to_thread(closing_connection, work)),
        lambda work: async_to_sync(sync_to_async(closing_connection, thread_sensitive=False))(work),
    ],
    ids=["sync_to_async", "to_thread", "not thread-sensitive"],
)
def test_a_handler_that_catches_the_refusal_is_not_handled_either(database, run, work):
    def handler():
        with suppress(Exception):
            run(work)

    with pytest.raises(UnsafeWrite):
        handle(handler)
    assert booked() == []
    assert not OutboxMessage.objects.exists()
    assert not ProcessedMessage.objects.exists()


def in_independent_thread():
    thread = threading.Thread(target=closing_connection, args=[write])
    thread.start()
    thread.join()


def on_own_connection():
    with closing(own_connection("default")) as own, own.cursor() as cursor:
        cursor.execute(f"DELETE FROM {Balance._meta.db_table}")
    write()


def after_reading():
    asyncio.run(LedgerEntry.objects.acount())
    write()


@on_postgresql
@pytest.mark.parametrize(
    "work",
    [
        pytest.param(lambda: async_to_sync(write_async)(), id="async_to_sync"),
        pytest.param(lambda: transaction.on_commit(lambda: asyncio.run(write_async())), id="later"),
        in_independent_thread,
        on_own_connection,
        after_reading,
        copy_in,
    ],
)
def test_other_writes_are_not_refused(database, work):
    assert handle(work) is Processed.HANDLED
    assert booked() == [1]


@on_postgresql
def test_a_handler_without_a_transaction_may_write_in_any_thread(database):
    assert handle(lambda: asyncio.run(write_async()), mode=Mode.SEEN) is Processed.HANDLED
    assert booked() == [1]


@on_postgresql
def test_a_copy_of_the_context_is_free_once_the_handler_has_ended(database):
    contexts = []
    handle(lambda: contexts.append(copy_context()))
    contexts[0].run(asyncio.run, write_async())
    assert booked() == [1]


@on_postgresql
def test_a_database_cache_may_be_written_in_another_thread(database, settings):
    backend = "django.core.cache.backends.db.DatabaseCache"
    settings.CACHES = {"default": {"BACKEND": backend, "LOCATION": "rates_cache"}}
    call_command("createcachetable")
    try:
        handle(lambda: asyncio.run(cache.aset("rate", 7)))
        assert cache.get("rate") == 7
    finally:
        execute("DROP TABLE rates_cache")


@on_postgresql_and_mysql
def test_a_temporary_table_may_be_filled_in_another_thread(database):
    def fill():
        execute("CREATE TEMPORARY TABLE Scratch (id int)")
        execute("INSERT INTO Scratch VALUES (1)")

    work = asyncio.to_thread(closing_connection, fill)
    assert handle(lambda: asyncio.run(work)) is Processed.HANDLED


@on_postgresql
@pytest.mark.parametrize(
    ("write_there", "expected"),
    [
        (lambda: asyncio.run(write_async()), []),
        (lambda: async_to_sync(write_async)(), [1]),
        (lambda: transaction.on_commit(lambda: asyncio.run(write_async())), [1]),
    ],
)
def test_on_give_up_gets_advice_that_it_can_follow(database, write_there, expected):
    @consumer(
        "order.#", name="sms", mode="seen", max_attempts=1, on_give_up=lambda *_: write_there()
    )
    def sms(message):
        raise ConnectionError

    send(1)
    consume()
    assert booked() == expected
    if not expected:
        advice = Delivery.objects.get(destination__name="sms.on_give_up").last_error
        assert "on_commit()" in advice
        assert "seen" not in advice


@on_postgresql
@pytest.mark.parametrize("options", [{}, {"drop_stale": True}])
def test_only_a_consumer_that_can_have_mode_seen_is_told_of_it(database, options):
    with pytest.raises(UnsafeWrite) as refusal:
        handle(lambda: asyncio.run(write_async()), **options)
    assert ('mode="seen"' in str(refusal.value)) == (not options)


@pytest.mark.parametrize(
    ("sql", "tables"),
    [
        ('/* a note */ INSERT INTO "shop"."Entry" VALUES (1)', ["Entry"]),
        ("COPY a (b) FROM STDIN; COPY c TO STDOUT; COPY (SELECT * FROM d) TO STDOUT", ["a"]),
        (
            "CREATE TEMP TABLE IF NOT EXISTS a (b int); INSERT INTO a VALUES (1); DELETE FROM c",
            ["c"],
        ),
        ("SELECT ';DELETE FROM a', $x$;DELETE FROM b$x$; -- it's\nTRUNCATE TABLE c", ["c"]),
        ("WITH old AS (DELETE FROM a RETURNING *) INSERT INTO b SELECT * FROM old", ["a", "b"]),
        ("WITH it AS (SELECT upper(REPLACE(a, 'b', 'c')) FROM a FOR UPDATE) SELECT 1", []),
    ],
)
def test_the_tables_that_sql_writes_to(sql, tables):
    assert list(written_tables(sql, None)) == tables


# Statements that commit.

COMMITTING = [
    "TRUNCATE {0}",
    "\n  lock tables {0} write",
    "CREATE TABLE IF NOT EXISTS {0} (id int)",
    "DROP TABLE IF EXISTS no_such_table",
    "ANALYZE LOCAL TABLE {0}",
    "CHECK TABLE {0}",
    "FLUSH TABLES {0}",
    "COMMIT",
    "BEGIN",
    "begin work;",
    "START TRANSACTION",
    "GRANT SELECT ON no_such_table TO nobody_at_all",
    "SET @unused = 1, @@session.autocommit = ON",
    "/* Empty\n the table. */ TRUNCATE {0}",
    "--\n-- Empty the table.\r\n# Really.\nTRUNCATE {0}",
    "/*!40000 ALTER TABLE {0} ENABLE KEYS */",
    "/*!999999 SELECT */ TRUNCATE {0}",
]
COMMITTING_ON_MARIADB = [
    "SET STATEMENT max_statement_time = 60 FOR TRUNCATE {0}",
    "/*M!100000 TRUNCATE {0} */",
    "BEGIN NOT ATOMIC SET @unused = 1; TRUNCATE {0}; END",
    "EXECUTE IMMEDIATE 'TRUNCATE {0}'",
]
HARMLESS = [
    "-- TRUNCATE is not used.\nDELETE FROM {0}",
    "/* Not */ SELECT /* a statement: */ TRUNCATE(1.5, 0)",
    "SELECT 'it\\'s; COMMIT', \"; COMMIT\" AS `; COMMIT`",
    "/*!999999 TRUNCATE {0} */",
    "CREATE TEMPORARY TABLE IF NOT EXISTS scratch (id int)",
    "DROP TEMPORARY TABLE IF EXISTS scratch",
    "CHECKSUM TABLE {0}",
    "SET @autocommit = 1, autocommit = 0",
    "UNLOCK TABLES",
]
HARMLESS_ON_MARIADB = [
    "SET STATEMENT max_statement_time = 60 FOR SELECT 1 FROM {0} FOR UPDATE",
    "BEGIN NOT ATOMIC DO 1; END",
    "ANALYZE DELETE FROM {0}",
    "/*!80000 TRUNCATE {0} */",
]


def commits(statement):
    """Ask the server whether the statement commits."""
    with suppress(DatabaseError), transaction.atomic():
        write()
        try:
            execute(statement)
        finally:
            transaction.set_rollback(True)
    connection.close()
    return LedgerEntry.objects.all().delete()[0] == 1


def is_refused(statement):
    def handler():
        write()
        execute(statement)

    try:
        handle(handler)
    except UnsafeWrite:
        assert booked() == []
        return True
    LedgerEntry.objects.all().delete()
    return False


@on_mysql
def test_exactly_the_statements_that_commit_are_refused(database):
    is_mariadb = connection.mysql_is_mariadb
    committing = COMMITTING + (COMMITTING_ON_MARIADB if is_mariadb else [])
    statements = committing + HARMLESS + (HARMLESS_ON_MARIADB if is_mariadb else [])
    assert list(filter(commits, statements)) == committing
    assert list(filter(is_refused, statements)) == committing


@pytest.mark.parametrize(
    "sql",
    ["SET FOREIGN_KEY_CHECKS = 0; TRUNCATE price", "DELETE FROM a WHERE b = ';'; TRUNCATE price"],
)
def test_each_statement_of_a_script_is_read(sql):
    """Only mysqlclient runs such a script by default."""
    assert committing_keyword(sql, MARIADB) == "TRUNCATE"


@on_mysql
@pytest.mark.parametrize("catching", [nullcontext(), suppress(Exception)], ids=["raised", "caught"])
def test_a_refused_statement_leaves_a_dead_letter_and_no_change(database, catching):
    Balance.objects.create(account="sales")

    @consumer("order.#", name="ledger")
    def ledger(message):
        book(message)
        with catching:
            execute("TRUNCATE {0}")

    send(1)
    consume()
    assert states() == [("dead", 1)]
    assert "TRUNCATE was refused" in Delivery.objects.get().last_error
    assert booked() == []
    assert Balance.objects.exists()
    assert not ProcessedMessage.objects.exists()


@on_mysql
def test_a_callback_and_a_handler_without_a_transaction_may_commit(database):
    def empty():
        execute("TRUNCATE {0}")

    Balance.objects.create(account="sales")
    handle(lambda: transaction.on_commit(empty))
    assert not Balance.objects.exists()
    assert handle(empty, mode=Mode.SEEN) is Processed.HANDLED


@on_postgresql
def test_an_eager_task_may_write_where_its_handler_may_not():
    def write_beside():
        asyncio.run(write_async())

    app = Celery(set_as_current=False)
    app.conf.update(task_always_eager=True, task_eager_propagates=True)
    task = app.task(write_beside, shared=False)

    def call_and_write():
        task.delay()
        write_beside()

    with pytest.raises(UnsafeWrite):
        handle(call_and_write)
    assert LedgerEntry.objects.count() == 1
