"""The Node.js consumer of "Share events between services", with RabbitMQ and PostgreSQL."""

import io
import re
from contextlib import contextmanager
from uuid import uuid4

import pika
import psycopg
import pytest
from django.core.management import call_command

from tests.support import services
from tests.support.databases import on_postgresql
from tests.support.journeys import produce, relay_all
from tests.support.node import npm_package
from tests.support.pages import Reader, section
from tests.support.small_project import own_database
from tests.support.threads import wait_until

pytestmark = pytest.mark.thorough

TEXT = section("howto/share-events.md", "Consume in another language")
CODE = dict(re.findall(r"```(\w+)\n(.*?)```", TEXT, re.DOTALL))
PACKAGES = {"amqplib": "2.4.4", "pg": "8.23.1"}


@pytest.fixture
def shipping_url(django_db_blocker):
    """The URL of the Node.js service's own database."""
    services.require(services.POSTGRESQL_URL, "PostgreSQL")
    with django_db_blocker.unblock(), own_database("postgresql") as url:
        yield url


@pytest.fixture
def shipping(shipping_url):
    """A connection to that database, which has the tables of the page."""
    with psycopg.connect(shipping_url, autocommit=True) as connection:
        connection.execute(CODE["sql"])
        yield connection


@pytest.fixture
def queue(rabbitmq, outbox_settings):
    """The name of the consumer's queue, and of the exchange to which the relay publishes."""
    name = rabbitmq.exchange()
    backend = "django_outbox.publishers.rabbitmq.RabbitMQPublisher"
    publisher = {"BACKEND": backend, "URL": rabbitmq.url, "EXCHANGE": name}
    outbox_settings(SOURCE="/billing", PUBLISHERS={"default": publisher})
    yield name
    rabbitmq.remove(name, name, f"{name}.dead")


@pytest.fixture
def start_consumer(tmp_path, rabbitmq, queue, shipping_url):
    """A function that returns a context manager in which the consumer runs."""
    (tmp_path / "node_modules").mkdir()
    for name, version in PACKAGES.items():
        (tmp_path / "node_modules" / name).symlink_to(npm_package(name, version))
    code = CODE["javascript"].replace('"shipping', f'"{queue}').replace("domain.events", queue)
    code = code.replace("RETRY_DELAY_MS = 5000", "RETRY_DELAY_MS = 20")
    (tmp_path / "consumer.mjs").write_text(code + 'console.log("Consuming");\n')
    reader = Reader(tmp_path, {"BROKER_URL": rabbitmq.url, "DATABASE_URL": shipping_url})

    @contextmanager
    def running():
        with reader.running("node consumer.mjs") as (process, log):
            wait_until(lambda: log.read_text() or process.poll() is not None, "node has started")
            assert log.read_text().startswith("Consuming"), log.read_text()
            yield process, log

    return running


def publish(number):
    row = produce("invoice.issued", {"number": number})
    relay_all()
    return row


def column(connection, query):
    return sorted(value for (value,) in connection.execute(query))


def wait_for_shipments(connection, *numbers):
    wait_until(
        lambda: set(numbers) <= set(column(connection, "SELECT invoice FROM shipments")),
        f"{numbers} are shipped",
    )
    assert column(connection, "SELECT invoice FROM shipments") == list(numbers)


@pytest.mark.full
@on_postgresql
def test_duplicates_are_skipped_and_bad_messages_become_dead_letters(
    database, rabbitmq, queue, shipping, start_consumer
):
    with start_consumer() as (_, log):
        first = publish("A-1")
        call_command("outbox_replay", "--topic", "invoice.issued", stdout=io.StringIO())
        assert relay_all().published == 1
        failing = publish(None)  # The column is NOT NULL.
        not_json = pika.BasicProperties(headers={"ce-source": "/other", "ce-id": str(uuid4())})
        rabbitmq.channel.basic_publish(queue, "invoice.issued", b"{", not_json)
        rabbitmq.channel.basic_publish(queue, "invoice.issued", b'{"number": "no id"}')
        last = publish("A-2")
        wait_until(lambda: rabbitmq.count(f"{queue}.dead") == 3, "three messages are dead")
        wait_for_shipments(shipping, "A-1", "A-2")
        assert log.read_text().count(f"Event {failing.message_id} failed") == 11
        # The consumer gets this message only after it has acknowledged the last shipment.
        rabbitmq.channel.basic_publish(queue, "invoice.issued", b'{"number": "no id"}')
        wait_until(lambda: rabbitmq.count(f"{queue}.dead") == 4, "the last message is dead")
    assert column(shipping, "SELECT source || ' ' || id FROM inbox") == sorted(
        f"/billing {row.message_id}" for row in (first, last)
    )
    dead_ids = [properties.message_id for properties, _ in rabbitmq.take(f"{queue}.dead")]
    assert str(failing.message_id) in dead_ids
    assert rabbitmq.count(queue) == 0


@on_postgresql
def test_an_event_is_redelivered_if_the_database_connection_is_lost_before_the_commit(
    database, shipping, start_consumer
):
    blocked = "FROM pg_locks WHERE relation = 'shipments'::regclass AND NOT granted"
    with start_consumer() as (process, _), shipping.transaction():
        shipping.execute("LOCK TABLE shipments")
        publish("A-1")
        wait_until(lambda: column(shipping, f"SELECT pid {blocked}"), "the handler is blocked")
        shipping.execute(f"SELECT pg_terminate_backend(pid) {blocked}")
        assert process.wait(60) == 1
    assert column(shipping, "SELECT id FROM inbox") == []
    with start_consumer():
        wait_for_shipments(shipping, "A-1")
