"""The settings, event types and senders for tests of outgoing webhooks."""

from __future__ import annotations

from contextlib import closing, contextmanager

from django.db import transaction

from django_outbox import enqueue
from django_outbox.event_types import event_type
from django_outbox.relay.loop import Relay
from django_outbox.runtime.stop import StopFlag
from django_outbox.webhooks import TENANT, webhook_event
from django_outbox.webhooks.outgoing.health_events import TOPICS
from django_outbox.webhooks.outgoing.sender import Sender
from tests.support.registries import forget_event_type, forget_webhook_event
from tests.support.threads import Worker

OUTBOX = {
    "PUBLISHERS": {"default": {"BACKEND": "django_outbox.webhooks.WebhookPublisher"}},
    "POLL_INTERVAL": (0.01, 0.05),
}
LOOPBACK = {"ALLOW_HTTP": True, "ALLOWED_NETWORKS": ["127.0.0.1/32"]}

_PERSONAL = {"type": "string", "x-gdpr-sensitive": True}
_PLAIN = {"type": "object", "properties": {"account": {}, "n": {}}}
_OF_TENANT = {"type": "object", "properties": {"account": {}, "n": {}, "email": {}}}
_WITH_PERSON = {
    "type": "object",
    "properties": {
        "account": {},
        "n": {},
        "email": _PERSONAL,
        "phones": {"type": "array", "items": _PERSONAL},
        "people": {
            "type": "array",
            "items": {"type": "object", "properties": {"name": _PERSONAL, "role": {}}},
        },
    },
}


@contextmanager
def event_types(*, with_tenant=False):
    """Register ``order.placed``, ``order.paid`` and ``person.added`` as webhooks, and ``order.audited`` as none."""
    declared = {
        "order.placed": (_PLAIN, "/account"),
        "order.paid": (_PLAIN, "/account"),
        "person.added": (_WITH_PERSON, "/account"),
        "order.audited": (_PLAIN, None),
        **({"plan.changed": (_OF_TENANT, TENANT)} if with_tenant else {}),
    }
    for topic, (schema, owner) in declared.items():
        definition = event_type(topic)(type("Event", (), {"schema": schema}))
        if owner:
            webhook_event(owner=owner)(definition)
    try:
        yield
    finally:
        for topic in (*declared, *TOPICS.values()):
            forget_event_type(topic, 1)
            forget_webhook_event(topic, 1)


def place(account="a", n=1, topic="order.placed", **options):
    with transaction.atomic():
        return enqueue(topic, {"account": account, "n": n}, **options).message_id


def send():
    """Relay and send everything that is due, and return the number of requests."""
    Relay().drain()
    with closing(StopFlag()) as stop:
        return Sender().run_due(stop)


@contextmanager
def senders(count=1):
    """Run senders in threads, each with its own lease and connection, as separate processes would have."""
    with closing(StopFlag()) as stop:
        workers = [Worker(Sender().run, stop) for _ in range(count)]
        try:
            yield
        finally:
            stop.set()
            for worker in workers:
                worker.result()
