import os
import time

from django_outbox import Event, enqueue
from django_outbox.consumers import consumer
from django_outbox.schedules import schedule
from tests.sharded.shop.models import Effect


@consumer("order.placed", name="book")
def book(message):
    Effect.objects.create(kind="booked", number=message.payload["number"])
    enqueue("order.booked", message.payload)
    time.sleep(0.02)  # Most kills then hit an open transaction.


@consumer("order.booked", name="ship")
def ship(message):
    Effect.objects.create(kind="shipped", number=message.payload["number"])


@consumer("order.viewed", name="nothing")
def nothing(message):
    pass


if os.environ.get("SCHEDULE"):
    schedule("tick", every=1, event=Event("order.viewed", {}))
