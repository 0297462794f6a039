"""What Debezium publishes, with the configuration that outbox_debezium prints, from a real log."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from importlib.util import find_spec
from io import StringIO
from pathlib import Path

import pytest
from django.core.management import call_command
from django.db import connection, transaction

from django_outbox import Message, enqueue
from django_outbox.brokers.debezium.logs import heartbeat_topic
from django_outbox.brokers.kafka.records import KafkaRecord, from_kafka, headers_of
from django_outbox.messages.amqp import from_amqp
from django_outbox.models import OutboxMessage
from django_outbox.operations.messages.changes import REPLAY
from django_outbox.relay.loop import Relay
from tests.acceptance.example import ISSUE, consuming, manage, manage_well
from tests.support.kafka import KafkaBroker, kafka
from tests.support.partitioned import migrate
from tests.support.postgresql_server import logical_database, postgresql_port
from tests.support.rabbitmq import Broker
from tests.support.services import do_without
from tests.support.threads import wait_until

__all__ = ["kafka", "logical_database", "postgresql_port"]

BY_RELAY, BY_DEBEZIUM = [("#", {})], [("#", {"published_by": "debezium"})]
WITH_EVERYTHING = {
    "payload": {"total": "120.10", "rate": 1.10, "lines": [1, "zwei", None, {"ä": "\n"}]},
    "aggregate": ("billing.invoice", "17/ü"),
    "sequence": 4,
    "headers": {
        "tenant": "acme",
        "id": "own",
        "retries": 3,
        "is_test": True,
        "traceparent": "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01",
    },
    "correlation_id": "c-1",
    "schema_version": 2,
}


@pytest.fixture(scope="module", autouse=True)
def is_installed() -> None:
    """Debezium comes with a dependency group of its own, and wants a Java."""
    for name, is_there in {
        "pydbzengine": find_spec("pydbzengine"),
        "Java": shutil.which("java"),
    }.items():
        if not is_there:
            do_without(f"{name} is not installed: .ci/run debezium says how")


def prepare() -> None:
    """Do what ``--check`` advises: make the publication and the slot."""
    out = StringIO()
    with pytest.raises(Exception, match="WRONG"):
        call_command("outbox_debezium", "--check", stdout=out)
    with connection.cursor() as cursor:
        for line in out.getvalue().splitlines():
            if line.strip().startswith(("DROP", "CREATE", "SELECT")):
                cursor.execute(line.strip())


@pytest.fixture(autouse=True)
def prepared(logical_database: object) -> Iterator[None]:
    """A database that a connector can read."""
    prepare()
    yield
    with connection.cursor() as cursor:
        cursor.execute("SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots")


@contextmanager
def connector(folder: Path, *how: str, printed: str = "") -> Iterator[None]:
    """Run what the command prints, or has ``printed`` elsewhere, until the block ends."""
    file = folder / "configuration"
    with file.open("w") as out:
        if printed:
            out.write(printed)
        else:
            call_command(
                "outbox_debezium", *(["--server"] if how[0] == "server" else []), stdout=out
            )
    command = [sys.executable, "-m", "tests.support.debezium", how[0], str(file), *how[1:]]
    secrets = {"DATABASE_PASSWORD": "", "BROKER_PASSWORD": "guest"}
    with (folder / "log").open("ab") as log:
        process = subprocess.Popen(
            command, env=os.environ | secrets, stdin=subprocess.PIPE, stdout=log, stderr=log
        )
    try:

        def reads() -> bool:
            assert process.poll() is None, (folder / "log").read_text()[-5000:]
            return slot("active") is True

        wait_until(reads, "the connector reads the log", every=0.2, patience=180)
        yield
    finally:
        process.kill()
        process.communicate()
        wait_until(lambda: not slot("active"), "the server has noticed it", every=0.1)


def slot(column: str) -> object:
    with connection.cursor() as cursor:
        cursor.execute(f"SELECT {column} FROM pg_replication_slots")
        return cursor.fetchone()[0]


def write() -> None:
    with transaction.atomic():
        enqueue(
            "invoice.issued",
            WITH_EVERYTHING["payload"],
            **{n: v for n, v in WITH_EVERYTHING.items() if n != "payload"},
        )
        enqueue("invoice.paid", None)


def test_rabbitmq_gets_the_same_messages_whoever_publishes_them(
    logical_database, rabbitmq: Broker, outbox_settings, tmp_path
):
    exchange = rabbitmq.exchange()
    queue = rabbitmq.queue(exchange, "invoice.#")
    publisher = {
        "BACKEND": "django_outbox.publishers.rabbitmq.RabbitMQPublisher",
        "URL": rabbitmq.url,
        "EXCHANGE": exchange,
    }
    outbox_settings(PUBLISHERS={"default": publisher}, ROUTES=BY_DEBEZIUM)

    def received(count: int) -> list[Message]:
        wait_until(lambda: rabbitmq.count(queue) >= count, f"{count} messages are there")
        return [from_amqp(*each) for each in rabbitmq.take(queue)]

    write()  # before there is a connector: the slot keeps it
    with connector(tmp_path, "server"):
        by_debezium = received(2)
        with connection.cursor() as cursor:
            cursor.execute("CREATE TABLE busy AS SELECT 1")
            cursor.execute("SELECT pg_current_wal_lsn()")
            (written,) = cursor.fetchone()
        wait_until(
            lambda: slot(f"confirmed_flush_lsn > '{written}'"),
            "an idle outbox holds no log",
            every=0.2,
        )
        assert REPLAY.apply(OutboxMessage.objects.all()).changed == 2
        assert received(2) == by_debezium
    outbox_settings(ROUTES=BY_RELAY)
    REPLAY.apply(OutboxMessage.objects.all())
    assert Relay(logical_database).drain().published == 2
    assert received(2) == by_debezium


def test_the_example_books_its_invoices_without_a_relay(
    postgresql_port, kafka: KafkaBroker, tmp_path
):
    variables = {
        "DATABASE_URL": f"postgres://postgres@127.0.0.1:{postgresql_port}/postgres",
        "OUTBOX_KAFKA_SERVERS": kafka.address,
        "OUTBOX_PUBLISHED_BY": "debezium",
    }
    manage_well("migrate", "-v0", **variables)
    manage_well("outbox_topology", **variables)
    manage_well("shell", "-v0", "-c", ISSUE, **variables)
    printed = manage("outbox_debezium", **variables).stdout

    def is_booked() -> bool:
        with connection.cursor() as cursor:
            cursor.execute("SELECT count(*) FROM ledger_entry")
            return cursor.fetchone() == (4,)

    with connector(tmp_path, "connect", kafka.address, printed=printed), consuming(**variables):
        wait_until(is_booked, "two bookings of two entries", every=0.2)


@pytest.fixture
def partitions(prepared: None) -> Iterator[None]:
    """The outbox's table, partitioned by month."""
    migrate()
    prepare()
    yield
    migrate(back=True)


@pytest.mark.parametrize("how", ["connect", "server"])
def test_kafka_gets_the_same_messages_whoever_publishes_them(
    logical_database, partitions, kafka: KafkaBroker, outbox_settings, tmp_path, how
):
    topic = kafka.topic()
    publisher = {
        "BACKEND": "django_outbox.publishers.kafka.KafkaPublisher",
        "SERVERS": kafka.address,
        "TOPICS": {"invoice.*": topic, "#": "others"},
        "CONFIG": {"message.max.bytes": 2_000_000},
    }
    outbox_settings(PUBLISHERS={"default": publisher}, ROUTES=BY_DEBEZIUM)
    call_command("outbox_topology", stdout=StringIO())
    with connector(tmp_path, how, *([kafka.address] if how == "connect" else [])):
        write()
        with transaction.atomic():
            enqueue("invoice.scanned", "x" * (1024 * 1024 - 4))  # exactly MAX_MESSAGE_BYTES
        kafka.records(topic, 3)
        call_command("outbox_debezium", "--check", stdout=StringIO())
        assert kafka.records(heartbeat_topic("default"), 1)
    outbox_settings(ROUTES=BY_RELAY)
    REPLAY.apply(OutboxMessage.objects.all())
    assert Relay(logical_database).drain().published == 3
    records = kafka.records(topic, 6)
    messages = []
    for each in records:
        record = KafkaRecord(each.key(), each.value(), tuple(each.headers()))
        messages.append(from_kafka(headers_of(record), record.value))
    assert messages[:3] == messages[3:]
    assert [record.key() for record in records[:1]] == [b"17/\xc3\xbc"]
