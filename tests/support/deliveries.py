"""A project that uses the database transport: its settings, its messages and its worker."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing, contextmanager
from io import StringIO
from unittest import mock

from django.core.management import call_command
from django.db import transaction

from django_outbox import enqueue
from django_outbox.databases.clock import DatabaseNow
from django_outbox.deliveries.destinations import DATABASE_PUBLISHER
from django_outbox.models import Delivery
from django_outbox.runtime.stop import StopFlag
from tests.support.threads import Worker
from tests.testapp.models import LedgerEntry

SETTINGS = {
    "PUBLISHERS": {"default": {"BACKEND": DATABASE_PUBLISHER}},
    "ROUTES": [("order.blocking", {}), ("#", {"on_dead": "pass"})],
    "POLL_INTERVAL": (0.02, 0.05),
}


def send(*numbers, topic="order.placed", aggregate=None, **options):
    with transaction.atomic():
        return [
            enqueue(topic, {"n": n}, aggregate=aggregate and ("order", aggregate), **options)
            for n in numbers
        ]


def book(message, account="ledger"):
    LedgerEntry.objects.create(account=account, amount=message.payload["n"])


def booked(account="ledger"):
    entries = LedgerEntry.objects.filter(account=account).order_by("id")
    return list(entries.values_list("amount", flat=True))


def states(consumer="ledger"):
    rows = Delivery.objects.filter(destination__name=consumer).order_by("id")
    return list(rows.values_list("status", "attempts"))


def make_due():
    Delivery.objects.update(available_at=DatabaseNow())


def consume(*arguments):
    """Run the relay and the consumers until nothing is due."""
    output = StringIO()
    call_command(
        "outbox_consume", "--relay", "--once", *arguments, stdout=output, stderr=StringIO()
    )
    return output.getvalue()


@contextmanager
def running(*arguments, command="outbox_consume") -> Iterator[Worker]:
    """Run the command in a thread, and stop it as a signal would."""

    @contextmanager
    def stop_on_signals(before_exit=None):
        yield stop

    target = f"django_outbox.management.commands.{command}.stop_on_signals"
    with closing(StopFlag()) as stop, mock.patch(target, stop_on_signals):
        thread = Worker(lambda: call_command(command, *arguments, stderr=StringIO()))
        thread.stop = stop
        try:
            yield thread
        finally:
            stop.set()
            thread.result()
