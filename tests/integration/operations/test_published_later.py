"""A replay says if its start leaves out events that were published after it."""

import re
from datetime import timedelta

import pytest
from django.utils import timezone

from django_outbox.messages.routing import Kind
from django_outbox.models import Delivery, Destination, DestinationKind, Status
from tests.support.databases import on_every_database, on_every_database_and_mongodb
from tests.support.stored import stored
from tests.support.stored_calls import run

pytestmark = pytest.mark.usefixtures("database")


def published(enqueued, sent, **columns):
    """Store an event that was enqueued and published this many hours ago."""
    created_at, published_at = (timezone.now() - timedelta(hours=each) for each in (enqueued, sent))
    return stored(Status.PUBLISHED, created_at=created_at, published_at=published_at, **columns)


def replay(since, *arguments):
    return run("outbox_replay", "--since", since, "--dry-run", *arguments)


@on_every_database_and_mongodb
def test_the_suggested_start_includes_a_delayed_event():
    published(9, 9)
    published(6, 1)
    published(1, 1)
    output = replay("2h")
    assert "leaves out 1 message " in output
    assert "Would replay 1 " in output
    [start] = re.findall(r"use --since (\S+) instead", output)
    output = replay(start)
    assert "WARNING" not in output
    assert "Would replay 2 " in output


def test_nothing_is_said_of_other_topics_and_of_calls():
    published(6, 1, topic="order.placed")
    assert "WARNING" not in replay("2h", "--topic", "invoice.*")
    published(6, 1, kind=Kind.DURABLE_TASK)
    assert "leaves out 1 message " in replay("2h")


@on_every_database
@pytest.mark.parametrize(
    ("kind", "is_reported"), [(DestinationKind.PUBLISHER, True), (DestinationKind.CONSUMER, False)]
)
def test_an_event_that_has_waited_for_one_of_its_publishers_counts_too(kind, is_reported):
    row = published(6, 6)
    Delivery.objects.create(
        destination=Destination.objects.create(kind=kind, name="invoices", patterns=[]),
        message_id=row.message_id,
        topic=row.topic,
        size=1,
        status="done",
        finished_at=timezone.now(),
    )
    assert ("leaves out 1 message " in replay("2h")) is is_reported
