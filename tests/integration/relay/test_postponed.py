"""A consumer whose second database is down delays only its own messages, in order, and counts no attempt."""

from __future__ import annotations

import io
from datetime import timedelta

import pytest
from django.core.management import call_command
from django.db import InterfaceError, connections, transaction
from django.utils import timezone

from django_outbox import enqueue
from django_outbox.consumers import consumer
from django_outbox.consumers.registry import isolated_registry
from django_outbox.exceptions import PostponeMessage
from django_outbox.models import OutboxMessage, Status
from django_outbox.relay.loop import Relay
from django_outbox.testing import Outbox
from tests.support.databases import on_every_database_and_mongodb, on_postgresql
from tests.support.outages import database_away
from tests.support.rows import enqueue_numbered

pytestmark = pytest.mark.slow

LOCAL = {"default": {"BACKEND": "django_outbox.publishers.local.LocalPublisher"}}


@pytest.fixture(autouse=True)
def local_consumers(outbox_settings):
    outbox_settings(PUBLISHERS=LOCAL, MAX_ATTEMPTS=2, BACKOFF_BASE=20)
    with isolated_registry():
        yield


def declare(name, pattern, work=lambda message: None, **options):
    """Declare a consumer, and return the list of the numbers that it handles."""
    handled = []

    @consumer(pattern, name=name, **options)
    def handle(message):
        work(message)
        handled.append(message.payload["n"])

    return handled


def relay(times=1):
    for _ in range(times):
        Outbox().make_due()
        Relay().drain()


def states():
    return list(OutboxMessage.objects.order_by("id").values_list("status", "attempts"))


def lose_connection(message):
    raise InterfaceError


@on_postgresql
@pytest.mark.parametrize("options", [{}, {"database": "postgresql"}], ids=["reads", "inbox"])
def test_an_outage_of_one_consumers_database_does_not_stop_other_topics_and_consumers(
    database, options
):
    def read(message):
        connections["postgresql"].ensure_connection()

    reports = declare("reports", "invoice.*", read, **options)
    ledger, mailer = declare("ledger", "invoice.*"), declare("mailer", "order.*")
    enqueue_numbered(database, 12)
    enqueue_numbered(database, 1, topic="order.placed")
    with database_away("postgresql"):
        relay(3)
    assert (reports, ledger, mailer) == ([], list(range(12)), [0])
    assert states() == [(Status.PENDING, 0)] * 12 + [(Status.PUBLISHED, 1)]
    relay()
    assert reports == ledger == list(range(12))


@on_every_database_and_mongodb
def test_a_postponed_message_blocks_its_aggregate_and_keeps_all_its_attempts(database):
    errors = [InterfaceError()] * 3 + [ValueError()] * 2
    attempts = []

    def work(message):
        attempts.append(message.attempt)
        raise errors.pop(0)

    declare("reports", "invoice.*", work)
    mailer = declare("mailer", "order.*")
    enqueue_numbered(database, 1, aggregate=("account", "7"))
    enqueue_numbered(database, 1, aggregate=("account", "7"), topic="order.placed")
    relay(4)
    assert mailer == []
    relay()
    assert attempts == [1, 1, 1, 1, 2]
    assert states() == [(Status.DEAD, 2), (Status.PENDING, 0)]


def test_a_failing_consumer_counts_no_attempt_while_another_consumer_postpones_the_message(
    database,
):
    declare("reports", "invoice.*", lose_connection)
    declare("ledger", "invoice.*", lambda message: 1 / 0)
    enqueue_numbered(database, 1)
    relay(3)
    assert states() == [(Status.PENDING, 0)]


def test_postpone_message_delays_the_message_as_requested_and_counts_no_attempt(database):
    def work(message):
        raise PostponeMessage(timedelta(days=2), "the period is not open")

    declare("ledger", "invoice.*", work)
    enqueue_numbered(database, 1)
    relay(3)
    assert states() == [(Status.PENDING, 0)]
    assert OutboxMessage.objects.get().available_at > timezone.now() + timedelta(days=1)


def test_requeue_makes_a_postponed_message_due_but_no_scheduled_one(database):
    def work(message):
        raise PostponeMessage(timedelta(days=2), "the period is not open")

    declare("ledger", "invoice.*", work)
    enqueue_numbered(database, 1)
    relay()
    postponed = OutboxMessage.objects.get()
    with transaction.atomic():
        enqueue("invoice.issued", {}, delay=timedelta(days=2))
    call_command("outbox_requeue", "--all", "--status", "pending", stdout=io.StringIO())
    assert OutboxMessage.objects.due().get() == postponed


def test_a_drain_ends_although_postponed_messages_are_due_again(database, outbox_settings):
    outbox_settings(BACKOFF_BASE=0.00001, BACKOFF_CAP=0.00001, BATCH_SIZE=1)
    calls = []

    def work(message):
        calls.append(message)
        if len(calls) < 20:
            raise InterfaceError

    declare("reports", "invoice.*", work)
    enqueue_numbered(database, 3)
    relay()
    assert states() == [(Status.PENDING, 0)] * 3


def test_a_consumer_whose_connections_time_out_is_skipped_for_a_while(database, monkeypatch):
    clock, calls = [0.0], []
    monkeypatch.setattr("django_outbox.publishers.local.monotonic", lambda: clock[0])

    def time_out(message):
        calls.append(message)
        clock[0] += 10
        raise InterfaceError

    declare("reports", "invoice.*", time_out)
    enqueue_numbered(database, 5)
    relay()
    assert (len(calls), states()) == (2, [(Status.PENDING, 0)] * 5)
    clock[0] += 300
    relay()
    assert len(calls) == 3
