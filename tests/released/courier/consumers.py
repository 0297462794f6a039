import os

from django_outbox.consumers import NOT_MADE, consumer, once_outside
from django_outbox.exceptions import PostponeConsumer

from crm.consumers import note


@consumer("label.ordered", name="labels", max_rate="100/s", max_concurrency=2, max_attempts=1)
def print_label(message):
    if os.environ.get("STORING") and message.payload["n"] != "1":
        raise PostponeConsumer("30")
    note("labels", message.id, message.payload["n"])


def ask_the_carrier(n):
    if os.environ.get("STORING") and n != "1":
        raise ConnectionError
    return f"parcel {n}"


@consumer("pickup.ordered", name="pickups", mode="seen", outage_on=[ConnectionError], max_attempts=1)
def book_pickup(message):
    n = message.payload["n"]
    note("pickups", message.id, once_outside(message, lambda key: ask_the_carrier(n), look_up=lambda key: NOT_MADE))
