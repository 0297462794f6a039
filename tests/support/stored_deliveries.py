"""Messages with deliveries, for tests of what operators do with them."""

from contextlib import contextmanager
from datetime import timedelta

from django.db import transaction

from django_outbox import enqueue
from django_outbox.consumers.registry import Consumer, isolated_registry, register_declared
from django_outbox.databases.clock import DatabaseNow
from django_outbox.deliveries.destinations import DATABASE_PUBLISHER, store_consumers
from django_outbox.models import Delivery
from django_outbox.relay.loop import Relay

PUBLISHERS = {"default": {"BACKEND": DATABASE_PUBLISHER}}


def consumer(name, *patterns, **options):
    options.setdefault("handler", lambda message: None)
    return Consumer(name=name, patterns=patterns or ("order.#",), **options)


@contextmanager
def deployed(*consumers):
    """Make these the only consumers in the code, and store them."""
    with isolated_registry():
        for each in consumers:
            register_declared(each)
        store_consumers()
        yield


def publish(*numbers, topic="order.placed", **options):
    """Enqueue a message for each number, and create the deliveries."""
    with transaction.atomic():
        messages = [enqueue(topic, {"n": number}, **options) for number in numbers]
    Relay().drain()
    return messages


def to(name):
    return Delivery.objects.filter(destination__name=name).order_by("id")


def end(deliveries, status, days_ago=0, error=""):
    """Give the deliveries the state that a worker would have left."""
    ids = list(deliveries.values_list("id", flat=True))
    when = DatabaseNow() - timedelta(days=days_ago)
    Delivery.objects.filter(id__in=ids).update(
        status=status, started_at=when, finished_at=when, attempts=1, last_error=error
    )
