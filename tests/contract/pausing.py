"""A project for the tests of pauses: its settings, numbered messages and a relay."""

import pytest

from django_outbox import enqueue
from django_outbox.databases import database_for
from django_outbox.models import OutboxMessage
from django_outbox.publishers import locmem
from django_outbox.relay.loop import Relay

WHO = {"by": "ada", "reason": "wrong prices"}


@pytest.fixture(autouse=True)
def project(database, outbox_settings, monkeypatch):
    outbox_settings(
        PUBLISHERS={"default": {"BACKEND": "django_outbox.publishers.locmem.LocMemPublisher"}},
        ROUTES=[("log.#", {"ordering": "none"}), ("#", {})],
        POLL_INTERVAL=(0.02, 0.05),
        BATCH_SIZE=4,
    )
    monkeypatch.setattr("django_outbox.relay.gate.CHUNK", 3)  # Every sweep needs several chunks.


def put(*messages):
    """Enqueue messages that are written as "topic aggregate"; they are numbered from the table's size."""
    first = OutboxMessage.objects.count()
    with database_for("default").atomic():
        for number, each in enumerate(messages, first):
            topic, _, aggregate = each.partition(" ")
            enqueue(topic, {"n": number}, aggregate=("order", aggregate) if aggregate else None)


def drain(**options):
    before = len(locmem.outbox)
    Relay(**options).drain()
    return [each.payload["n"] for each in locmem.outbox[before:]]
