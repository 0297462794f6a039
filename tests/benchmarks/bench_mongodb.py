"""What the outbox costs on MongoDB, beside PostgreSQL: both work in turns.

    python -m tests.benchmarks.bench_mongodb [--transactions 100] [--messages 5000] [--rounds 9]

- *enqueue*: the time of a transaction that writes a row or document and one event, to one without the event.
- *drain*: messages a second of a relay whose publisher confirms at once, so that only the database works.

Printed are medians, and the ratio within a round with its quartiles. MongoDB is a server of the benchmark's own, a
replica set of one; CONTRIBUTING.md says how to install it.
"""

from __future__ import annotations

import argparse
import os
import statistics
import time
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, nullcontext
from typing import Any

import django

os.environ.setdefault("DJANGO_SETTINGS_MODULE", "tests.settings")
django.setup()

from django.apps import apps
from django.db import connection, connections
from django.test.utils import setup_databases, teardown_databases

from django_outbox import Event, enqueue, enqueue_many
from django_outbox.databases import database_for
from django_outbox.models import OutboxMessage
from django_outbox.mongodb.documents import make_collections
from django_outbox.relay.loop import Relay
from tests.benchmarks.writing import PAYLOAD
from tests.support.mongodb import MongoDBServer, default_at
from tests.testapp.models import Invoice


def change() -> None:
    """The business change."""
    if connection.vendor == "mongodb":
        collection: Any = connection.get_collection("invoice")  # type: ignore[attr-defined]
        collection.insert_one({"number": "2026-1"}, session=connection.session)  # type: ignore[attr-defined]
    else:
        Invoice.objects.create(number="2026-1")


def cost_of_event(transactions: int) -> float:
    """The time of a transaction with the change and an event, to that of one without: the ratio of the medians."""
    times: dict[bool, list[float]] = {False: [], True: []}
    for turn in range(2 * transactions):
        with_event = bool(turn % 2)
        began = time.perf_counter()
        with database_for("default").atomic():
            change()
            if with_event:
                enqueue("invoice.issued", PAYLOAD, aggregate=("invoice", 1))
        times[with_event].append(time.perf_counter() - began)
    return statistics.median(times[True]) / statistics.median(times[False])


def measure(transactions: int, messages: int) -> tuple[float, float]:
    """``cost_of_event``, and messages drained a second."""
    cost = cost_of_event(transactions)
    OutboxMessage.objects.all().delete()
    with database_for("default").atomic():
        enqueue_many(Event("invoice.issued", PAYLOAD) for _ in range(messages))
    relay = Relay()
    began = time.perf_counter()
    assert relay.drain().published == messages
    rate = messages / (time.perf_counter() - began)
    OutboxMessage.objects.all().delete()
    return cost, rate


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--transactions", type=int, default=100)
    parser.add_argument("--messages", type=int, default=5_000)
    parser.add_argument("--rounds", type=int, default=9)
    options = parser.parse_args()
    made = setup_databases(verbosity=0, interactive=False, aliases={"default", "postgresql"})
    server = MongoDBServer()
    mongodb = {
        **connections.settings["default"],
        "ENGINE": "django_mongodb_backend",
        "HOST": server.url,
        "PORT": "",
        "USER": "",
        "PASSWORD": "",
        "NAME": "benchmark",
        "OPTIONS": {},
    }
    places: dict[str, Callable[[], AbstractContextManager[None]]] = {
        "PostgreSQL": nullcontext,
        "MongoDB": lambda: default_at(mongodb),
    }
    found: dict[str, list[tuple[float, float]]] = {name: [] for name in places}
    try:
        with default_at(mongodb):
            make_collections(apps.get_app_config("django_outbox"), using="default")
        for turn in range(options.rounds + 1):  # the first one warms up
            for name in sorted(places, reverse=bool(turn % 2)):
                with places[name]():
                    result = measure(options.transactions, options.messages)
                if turn:
                    found[name].append(result)
    finally:
        server.stop()
        teardown_databases(made, verbosity=0)
    for name, results in found.items():
        costs, rates = zip(*results, strict=True)
        print(f"{name}: {statistics.median(rates):,.0f} messages/s drained")
        report("a transaction with an event, to one without", costs)
    pairs = zip(found["MongoDB"], found["PostgreSQL"], strict=True)
    report(
        "drained a second, MongoDB to PostgreSQL",
        [ours / theirs for (_, ours), (_, theirs) in pairs],
    )


def report(what: str, ratios: Sequence[float]) -> None:
    low, middle, high = statistics.quantiles(ratios, n=4)
    print(f"  {what}: {middle:.2f} ({low:.2f} to {high:.2f})")


if __name__ == "__main__":
    main()
