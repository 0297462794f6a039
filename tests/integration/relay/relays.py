"""Enqueue numbered messages, and create a relay for a given publisher."""

from django.db import transaction

from django_outbox import enqueue
from django_outbox.models import OutboxMessage
from django_outbox.relay.loop import Relay


def enqueued(count=1, aggregate=None, topic="invoice.issued", **options):
    with transaction.atomic():
        return [
            enqueue(topic, {"n": n}, aggregate=("t", aggregate) if aggregate else None, **options)
            for n in range(count)
        ]


def relay_to(publisher, **options):
    return Relay(publisher_for=lambda alias: publisher, **options)


def rows():
    return OutboxMessage.objects.order_by("id")
