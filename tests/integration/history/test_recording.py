"""What relays and workers record, what that costs, and what happens if it fails."""

import logging
from datetime import timedelta
from io import StringIO
from time import time

import pytest
from django.core.management import call_command
from django.db import connection, connections, transaction
from django.db.backends.utils import CursorWrapper

from django_outbox import enqueue
from django_outbox.consumers.history import recorder
from django_outbox.consumers.history.figures import (
    ANY_TASK,
    IDLE,
    RELAYS,
    TOTAL,
    UNKNOWN,
    Figures,
    Series,
)
from django_outbox.consumers.history.recorder import Recorder
from django_outbox.consumers.history.table import DAY
from django_outbox.consumers.registry import consumer, isolated_registry
from django_outbox.databases.clock import DatabaseNow
from django_outbox.exceptions import PostponeMessage
from django_outbox.models import Delivery, HistoryInterval, OutboxMessage
from django_outbox.operations.monitoring import measuring
from django_outbox.operations.monitoring.measuring import measure
from django_outbox.operations.pauses import pause
from django_outbox.relay.loop import Relay
from tests.support.databases import (
    on_every_database,
    on_every_database_and_mongodb,
    on_postgresql,
)
from tests.support.deliveries import SETTINGS, consume, running, send
from tests.support.history import recorded
from tests.support.ports import free_port
from tests.support.threads import Worker, wait_until

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("database")]
LEDGER, QUIET = Series("consumer", "ledger"), Series("consumer", "quiet")
LOCAL = {"default": {"BACKEND": "django_outbox.publishers.local.LocalPublisher"}}


@pytest.fixture(autouse=True)
def project(database, outbox_settings, monkeypatch):
    monkeypatch.setattr(recorder, "FIRST_WRITE", 3600)

    def handle(message):
        if message.payload["n"] == -1:
            raise ValueError
        if message.payload["n"] == -2:
            raise PostponeMessage(timedelta(hours=1), "too early")

    outbox_settings(**SETTINGS, CONSUMERS={"BACKOFF_BASE": 900, "BACKOFF_CAP": 900})
    with isolated_registry():
        consumer("order.#", name="ledger")(handle)
        consumer("other.#", name="quiet")(lambda message: None)
        yield


@pytest.fixture
def statements(monkeypatch):
    """The SQL that any thread runs."""
    seen, execute = [], CursorWrapper._execute

    def noted(self, sql, *args):
        seen.append(sql)
        return execute(self, sql, *args)

    monkeypatch.setattr(CursorWrapper, "_execute", noted)
    return seen


@pytest.fixture
def clock(monkeypatch):
    """This machine's clock, which stands still until the test sets it."""
    now = [time()]
    monkeypatch.setattr(recorder, "time", lambda: now[0])
    return now


def write(writer, **options):
    Worker(lambda: writer.write(**options)).result()


@on_every_database
def test_attempts_survive_restarts_and_the_deletion_of_their_messages():
    for _ in range(2):
        send(1, 2, -1, -2)
        consume("--concurrency", "2")
        Delivery.objects.all().delete()
        OutboxMessage.objects.all().delete()
    assert recorded(TOTAL)[:2] == recorded(LEDGER)[:2] == recorded(LEDGER, period=DAY)[:2] == (4, 2)
    assert recorded(RELAYS)[:2] == (8, 0)


@on_every_database_and_mongodb
def test_consumers_inside_the_relay_are_recorded(outbox_settings, database):
    outbox_settings(PUBLISHERS=LOCAL)
    with database.atomic():
        enqueue("order.placed", {"n": 1})
    assert measure("default")[TOTAL].backlog == 1
    call_command("outbox_relay", "--once", stdout=StringIO())
    assert recorded(LEDGER)[:2] == recorded(TOTAL)[:2] == recorded(RELAYS)[:2] == (1, 0)
    assert measure("default")[LEDGER] == IDLE


def test_nothing_is_written_for_each_message(statements, clock):
    send(*range(60))
    consume()
    writes = [each for each in statements if "historyinterval" in each and "SELECT" not in each]
    assert recorded(LEDGER).handled == 60
    assert len(writes) == 2  # One for the minute, and one for the quarter.


@pytest.mark.parametrize("command", ["outbox_relay", "outbox_consume"])
def test_a_running_process_measures_the_backlog(command, monkeypatch):
    consume()
    monkeypatch.setattr(recorder, "FIRST_WRITE", 0.01)
    send(1, 2, 3)
    Relay().drain()
    Delivery.objects.update(available_at=DatabaseNow() - timedelta(minutes=5))
    arguments = ["--consumers", "quiet"] if command == "outbox_consume" else []
    with running(*arguments, command=command):
        wait_until(lambda: recorded(LEDGER).backlog, "the backlog is recorded")
    assert recorded(LEDGER).backlog == recorded(TOTAL).backlog == 3
    assert recorded(LEDGER).wait == recorded(TOTAL).wait >= 300
    assert recorded(QUIET) == IDLE


@on_every_database
def test_an_idle_minute_costs_five_statements_and_one_for_each_further_process(statements, clock):
    send(-1, -2)
    consume()  # A retry and a postponed message are due later.
    first, second = Recorder("default", measure), Recorder("default", measure)
    write(first)
    write(second)
    clock[0] += 60
    for writer, most in ((first, 6), (second, 1)):  # The sixth begins a quarter of an hour.
        statements.clear()
        write(writer)
        assert 1 <= len([each for each in statements if "django_outbox" in each]) <= most
    assert recorded(TOTAL).backlog == recorded(LEDGER).backlog == 0


@on_every_database
def test_a_due_delivery_behind_many_later_ones_is_not_taken_for_idleness(monkeypatch):
    monkeypatch.setattr(measuring, "_PROBED", 2)
    send(-2, -2)
    consume()
    send(1, topic="other.thing")
    Relay().drain()
    found = measure("default")
    assert (found[QUIET].backlog, found[LEDGER].backlog, found[TOTAL].backlog) == (1, 0, 1)


@on_every_database
@pytest.mark.parametrize("paused", [{}, {"consumer": "ledger"}, {"topic": "order.#"}], ids=str)
def test_a_few_rows_give_the_figures_of_the_whole_status(monkeypatch, paused):
    send(-1, -2, 1)
    consume()
    send(1, 2, 3, aggregate="a")
    send(1, topic="other.thing")
    Relay().drain()
    send(4, 5)
    Delivery.objects.due().update(available_at=DatabaseNow() - timedelta(hours=1))
    OutboxMessage.objects.pending().update(available_at=DatabaseNow() - timedelta(hours=2))
    if paused:
        pause(**paused, by="test", reason="test")

    def in_hours():
        found = measure("default").items()
        return {key: each._replace(wait=(each.wait or 0) // 3600) for key, each in found}

    few = in_hours()
    monkeypatch.setattr(measuring, "_PROBED", 1)
    assert few == in_hours()
    assert (few[TOTAL].backlog, few[TOTAL].wait) == ((4, 1) if "topic" in paused else (6, 2))


@on_postgresql
@pytest.mark.parametrize("waiting", [0, 1])
def test_a_measurement_does_not_read_a_page_for_each_row_that_a_snapshot_keeps(waiting):
    passed = 5000
    pages = "SELECT sum(pg_stat_get_xact_blocks_fetched(oid)) FROM pg_class WHERE relname LIKE 'django_outbox%'"
    send(1)
    consume()
    with transaction.atomic(using="postgresql"), connections["postgresql"].cursor() as backup:
        backup.execute("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ; SELECT 1")
        with connection.cursor() as cursor:
            cursor.execute(
                "INSERT INTO django_outbox_outboxmessage (message_id, topic, payload, available_at)"
                " SELECT gen_random_uuid(), 'order.placed', '{}', now() - random() * INTERVAL '1 hour'"
                f" FROM generate_series(1, {passed});"
                "INSERT INTO django_outbox_delivery (destination_id, message_id, topic, available_at)"
                " SELECT destination_id, m.message_id, m.topic, m.available_at FROM django_outbox_delivery,"
                " django_outbox_outboxmessage AS m WHERE m.status = 'pending'"
            )
        OutboxMessage.objects.update(status="published", published_at=DatabaseNow())
        Delivery.objects.update(status="done", finished_at=DatabaseNow())
        send(*range(waiting))
        Relay().drain()
        send(*range(waiting))
        with transaction.atomic(), connection.cursor() as cursor:
            cursor.execute("ANALYZE django_outbox_outboxmessage, django_outbox_delivery")
            cursor.execute(pages)
            [before] = cursor.fetchone()
            found = measure("default")
            cursor.execute(pages)
            [after] = cursor.fetchone()
    connections["postgresql"].close()
    assert (found[TOTAL].backlog, found[LEDGER].backlog) == (2 * waiting, waiting)
    assert after - before < passed / 2


def test_tasks_are_recorded_under_their_names(settings):
    from django_outbox.django_tasks.running import register_consumer
    from tests.integration.django_tasks.tasks import book

    backend = {"BACKEND": "django_outbox.django_tasks.OutboxBackend", "QUEUES": []}
    settings.TASKS = {"default": backend}
    register_consumer()
    consume()
    book.using(queue_name="slow.reports").enqueue("rent")
    Relay().drain()
    own, found = Series("task", book.module_path), measure("default")
    assert (found[own].backlog, found[ANY_TASK]) == (1, IDLE)
    consume()
    assert recorded(own).handled == recorded(Series("consumer", "django-tasks")).handled == 1
    assert recorded(TOTAL).handled == 1


def test_a_consumer_without_a_worker_gets_the_backlog_of_its_queue(outbox_settings, rabbitmq):
    name, backend = rabbitmq.exchange(), "django_outbox.publishers.rabbitmq.RabbitMQPublisher"
    outbox_settings(
        PUBLISHERS={"default": {"BACKEND": backend, "URL": rabbitmq.url, "EXCHANGE": name}},
        TOPOLOGY={"QUEUES": {name: {"CONSUMERS": ["ledger"]}}},
    )
    call_command("outbox_topology")
    send(1, 2)
    call_command("outbox_relay", "--once")
    wait_until(lambda: measure("default")[LEDGER].backlog == 2, "the messages wait", every=0.1)
    assert measure("default")[LEDGER].wait is not None


def test_the_backlog_of_an_unreachable_broker_is_unknown(outbox_settings):
    backend = "django_outbox.publishers.rabbitmq.RabbitMQPublisher"
    outbox_settings(
        PUBLISHERS={"default": {"BACKEND": backend, "URL": f"amqp://127.0.0.1:{free_port()}/"}},
        TOPOLOGY={"EXCHANGE": "events", "QUEUES": {"orders": {"BINDINGS": ["order.#"]}}},
    )
    send(1)
    found = measure("default")
    assert found[Series("queue", "orders")] == UNKNOWN
    assert found[LEDGER].backlog is None
    assert (found[TOTAL].backlog, found[TOTAL].is_lower_bound) == (1, True)


@on_every_database
def test_a_missing_table_disturbs_nothing_and_the_counts_are_stored_later(caplog):
    writer, table = Recorder("default"), HistoryInterval._meta.db_table
    writer.add(RELAYS, failed=2)
    with connection.cursor() as cursor:
        cursor.execute(f"ALTER TABLE {table} RENAME TO no_history")
    try:
        send(1, 2)
        assert "2 messages" in consume()
        with caplog.at_level(logging.DEBUG, "django_outbox"):
            caplog.clear()
            write(writer, is_last=True)
            write(writer, is_last=True)
    finally:
        with connection.cursor() as cursor:
            cursor.execute(f"ALTER TABLE no_history RENAME TO {table}")
    assert [each.event for each in caplog.records if each.name == recorder.__name__] == [
        "history_failed"
    ]
    write(writer, is_last=True)
    assert recorded(RELAYS) == Figures(0, 2)


def test_a_machine_with_a_wrong_clock_records_at_the_database_s_time(clock):
    clock[0] -= 5 * 3600
    writer = Recorder("default")
    writer.add(TOTAL, handled=1)
    write(writer, is_last=True)
    assert recorded(TOTAL).handled == 1


def test_a_command_inside_a_test_s_transaction_leaves_no_rows():
    consume()
    with transaction.atomic():
        send(1)
        call_command("outbox_relay", "--once", stdout=StringIO())
        transaction.set_rollback(True)
    assert not recorded(RELAYS).handled
