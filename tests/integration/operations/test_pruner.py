"""Pruning in the background of a relay or a worker."""

from datetime import timedelta
from io import StringIO
from uuid import uuid4

import pytest
from django.core.management import call_command
from django.utils import timezone

from django_outbox.consumers import consumer
from django_outbox.consumers.registry import isolated_registry
from django_outbox.models import Delivery, OutboxMessage, ProcessedMessage
from django_outbox.operations import pruner
from django_outbox.operations.prune import prune
from tests.support.deliveries import SETTINGS, book, booked, running, send
from tests.support.threads import wait_until


@pytest.fixture(autouse=True)
def project(database, outbox_settings, monkeypatch):
    outbox_settings(**SETTINGS)
    monkeypatch.setattr(pruner, "INTERVAL", 0.05)
    monkeypatch.setattr(pruner, "_IDLE_FACTOR", 1)
    with isolated_registry():
        consumer("order.placed", name="ledger")(book)
        yield


def write_expired(number):
    long_ago = timezone.now() - timedelta(days=90)
    send(*range(number))
    OutboxMessage.objects.update(status="published", published_at=long_ago)
    ProcessedMessage.objects.bulk_create(
        ProcessedMessage(consumer="ledger", message_id=uuid4(), processed_at=long_ago)
        for _ in range(number)
    )


def left():
    return OutboxMessage.objects.count(), ProcessedMessage.objects.count()


@pytest.mark.slow
def test_a_step_deletes_from_every_table():
    write_expired(5)

    assert not prune(chunk=2, max_chunks=1).is_complete
    assert left() == (3, 3)
    assert prune(chunk=2, max_chunks=2).is_complete


@pytest.mark.parametrize("command", ["outbox_relay", "outbox_consume"])
def test_a_command_prunes_only_if_it_is_told_to(command):
    write_expired(2)

    call_command(command, "--once", stdout=StringIO(), stderr=StringIO())
    assert left() == (2, 2)

    call_command(command, "--once", "--prune", stdout=StringIO(), stderr=StringIO())
    assert left() == (0, 0)


@pytest.mark.slow
def test_a_worker_prunes_what_expires_while_it_runs(outbox_settings):
    outbox_settings(RETENTION={"published": 0})
    with running("--relay", "--prune"):
        send(1)
        wait_until(booked, "the message is handled")
        wait_until(lambda: not OutboxMessage.objects.exists(), "it is pruned")

    assert not Delivery.objects.exists()


def test_a_failing_archive_stops_neither_the_relay_nor_later_pruning(outbox_settings, caplog):
    outbox_settings(ARCHIVE=f"{__name__}.archive")
    FAILURES[:] = [OSError()]
    write_expired(2)

    with running("--prune", command="outbox_relay"):
        wait_until(lambda: left() == (0, 0), "the second attempt has succeeded")

    assert "prune_failed" in [getattr(each, "event", "") for each in caplog.records]


FAILURES = []


def archive(messages):
    if FAILURES:
        raise FAILURES.pop()
