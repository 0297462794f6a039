"""The consumers of the worker processes."""

from __future__ import annotations

import os
from collections import Counter

from django.db import connection

from django_outbox import Message
from django_outbox.consumers import consumer, heartbeat
from django_outbox.relay import health
from django_outbox.runtime import limits
from tests.support.grace import shorten_grace
from tests.testapp.models import LedgerEntry
from tests.transports.behaviour import act, never_return, note

if seconds := os.environ.get("CHILD_HEARTBEAT"):
    heartbeat.INTERVAL = health.HEARTBEAT_INTERVAL = health.PROBE_INTERVAL = float(seconds)
if seconds := os.environ.get("CHILD_GRACE"):
    limits.GRACE = float(seconds)
    consumer("patient.*", name="patient", timeout=600)(act)
if seconds := os.environ.get("CHILD_LEASE_GRACE"):
    shorten_grace(float(seconds))
if "CHILD_ONLY_CHANCE" in os.environ:
    consumer("sms.*", name="sms", mode="seen", max_attempts=1)(act)


@consumer("invoice.*", name="ledger", max_attempts=3)
def book_invoice(message: Message) -> None:
    act(message)


@consumer("bulk.*", name="bulk", batch=100, max_attempts=3)
def book_in_bulk(messages: list[Message]) -> None:
    for message in messages:
        note("handling", message)
        order = message.payload
        if order.get("do") == "never return":
            never_return()
        if order.get("do") == "raise" and message.attempt < order.get("until", 1_000_000):
            raise ValueError("secret of the payload")
    LedgerEntry.objects.bulk_create(
        LedgerEntry(account="bulk", reference=str(each.id), amount=1) for each in messages
    )


#: How many rows the benchmark's effects are spread over.
ACCOUNTS = 100
_ADD = "UPDATE testapp_balance SET amount = amount + 1 WHERE account = %s"
_ADD_ALL = (
    "UPDATE testapp_balance SET amount = amount + n FROM"
    " unnest(%s::text[], %s::int[]) AS counted (account, n)"
    " WHERE testapp_balance.account = counted.account"
)


def add_one(account: str) -> None:
    """What tests/benchmarks/bench_consume.py counts: one UPDATE as raw SQL."""
    with connection.cursor() as cursor:
        cursor.execute(_ADD, [account])


@consumer("bench.one", name="bench.one")
def update_one(message: Message) -> None:
    add_one(message.aggregate_id)


@consumer("bench.many", name="bench.many", batch=100)
def update_many(messages: list[Message]) -> None:
    """The same for many, in one statement."""
    counted = Counter(message.aggregate_id for message in messages)
    with connection.cursor() as cursor:
        cursor.execute(_ADD_ALL, [list(counted), list(counted.values())])
