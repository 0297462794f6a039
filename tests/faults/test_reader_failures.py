"""A reader that loses its database leaves the queue to a healthy worker, but does not hand it around."""

import json
from contextlib import contextmanager
from datetime import timedelta

import pytest
from django.core.management import call_command
from django.db import connection, transaction

from django_outbox.databases.clock import DatabaseNow
from django_outbox.models import OutboxMessage, QueueLease, StoredDeadLetter
from django_outbox.tenants import TENANT_HEADER
from tests.support.databases import on_postgresql
from tests.support.proxy import TcpProxy
from tests.support.receiving import foreign, receiver
from tests.support.tenants import OWN_TABLES
from tests.support.threads import wait_until
from tests.support.workers import workers

__all__ = ["receiver", "workers"]

pytestmark = on_postgresql

READING = "This worker stores the events"
CONNECTED = "Connected to RabbitMQ"
GAVE_UP = "leaves the queue"


@pytest.fixture(autouse=True)
def impatient(receiver):
    receiver.outbox["ALERT_LAG"] = 1


def events(number, **options):
    return [foreign(aggregate=7, **options) for _ in range(number)]


@contextmanager
def reader_behind_proxy(receiver):
    address = connection.settings_dict
    with TcpProxy(address["HOST"], int(address["PORT"] or 5432)) as proxy:
        worker = receiver.worker(database={"HOST": "127.0.0.1", "PORT": proxy.port})
        worker.wait_for_line(READING)
        yield worker, proxy


def take_down(proxy):
    proxy.refuse()
    proxy.cut()


def test_a_reader_without_a_database_leaves_its_events_to_a_healthy_worker(receiver):
    with reader_behind_proxy(receiver) as (sick, proxy):
        receiver.worker("--hostname", "healthy").wait_for_line("Another process reads the queue")
        take_down(proxy)
        ids = receiver.sender.send(*events(3))
        assert receiver.handled(3) == ids
        assert GAVE_UP in sick.text


@pytest.mark.parametrize("receiver", ["quorum"], indirect=True)
def test_an_outage_for_all_workers_returns_the_messages_only_once(receiver):
    sender = receiver.sender
    receiver.outbox["TOPOLOGY"]["QUEUES"][sender.queue]["DELIVERY_LIMIT"] = 1
    with reader_behind_proxy(receiver) as (worker, proxy):
        take_down(proxy)
        ids = sender.send(*events(3))
        worker.wait_for_line(GAVE_UP)
        connected = worker.text.count(CONNECTED)
        wait_until(lambda: worker.text.count(CONNECTED) > connected, "it has connected again")
        assert sender.consumers() == 0
        proxy.accept()
        assert receiver.handled(3) == ids
    assert not StoredDeadLetter.objects.exists()


@pytest.mark.full
@pytest.mark.parametrize("receiver", ["quorum"], indirect=True)
def test_a_reader_joins_a_lost_consumer_and_reports_its_late_messages(receiver):
    sender = receiver.sender
    call_command("outbox_topology")
    lost = sender.broker.channel.connection.channel()
    lost.basic_qos(prefetch_count=1)
    lost.basic_consume(sender.queue, lambda *_: None)
    held, later = sender.send(*events(2))
    long_ago = DatabaseNow() - timedelta(hours=1)
    QueueLease.objects.create(queue=sender.queue, own_consumers=1, renewed_at=long_ago)
    worker = receiver.worker()
    wait_until(OutboxMessage.objects.exists, "it has taken over", every=0.3, patience=180)
    assert "out of order" not in worker.text
    lost.close()
    assert receiver.handled(2) == [later, held]
    assert "out of order" in worker.text


@contextmanager
def locked_outbox():
    with transaction.atomic(), connection.cursor() as cursor:
        cursor.execute(f"LOCK TABLE {OutboxMessage._meta.db_table}")
        yield


def interrupt_waiting(function):
    """Call a function of PostgreSQL for each session that waits for the outbox table."""
    with connection.cursor() as cursor:
        cursor.execute(
            f"SELECT {function}(pid) FROM pg_locks WHERE relation = %s::regclass AND NOT granted",
            [OutboxMessage._meta.db_table],
        )
        return cursor.fetchall()


@pytest.mark.full
@pytest.mark.parametrize("receiver", ["quorum"], indirect=True)
def test_a_reader_keeps_its_queue_and_its_lease_while_the_table_is_locked(receiver):
    worker = receiver.worker()
    worker.wait_for_line(READING)
    lease = QueueLease.objects.filter(queue=receiver.sender.queue).values_list("renewed_at")
    renewals = set()

    def has_renewed():
        interrupt_waiting("pg_cancel_backend")  # As a statement_timeout does.
        if "the database is unavailable" in worker.text:
            renewals.add(lease.all().get())
        return len(renewals) == 3

    with locked_outbox():
        ids = receiver.sender.send(*events(3))
        wait_until(has_renewed, "it has renewed twice", every=0.2)
    assert receiver.handled(3) == ids
    assert GAVE_UP not in worker.text


@pytest.mark.full
def test_a_reader_names_a_failing_tenant_and_returns_only_once_it_can_store(receiver):
    worker = receiver.worker(CHILD_SETTINGS=json.dumps({"OUTBOX_TENANTS": OWN_TABLES}))
    worker.wait_for_line(READING)

    attempts = []

    def has_kept_failing():
        has_left = GAVE_UP in worker.text
        sessions = interrupt_waiting("pg_terminate_backend")
        if has_left and sessions:
            attempts.append(receiver.sender.consumers())
        return len(attempts) == 4

    with locked_outbox():
        receiver.sender.send(*events(2, headers={TENANT_HEADER: "beta"}))
        wait_until(has_kept_failing, "it has tried again after leaving", every=0.2)
    assert attempts == [0] * 4
    assert "the database of the tenant 'beta' is unavailable" in worker.text
    wait_until(lambda: OutboxMessage.objects.count() == 2, "both are stored")
