"""What consumers handle a second: outbox_consume against pika by hand and against a Celery worker.

    python -m tests.benchmarks.bench_consume [--messages 3000] [--runs 5] [--batched 30000]
        [--processes 2] [--only hand celery batches] [--against CHECKOUT]

The work is the inbox row and one UPDATE, a transaction a message. The queue is filled before the
process starts; the rate is that of the inbox rows, from the first to the last, by the database's clock,
so neither the start nor the stop of a process counts. Connections to the database are kept for both:
unless told so by CELERY_DB_REUSE_MAX, Celery makes a new one for every task. Prints medians of the rates,
and the median of the ratios of neighbouring runs with their spread:

- ``hand``: outbox_consume, one by one and in batches, over pika with an inbox by hand (consuming.py), which
  is written in three ways: ``get_or_create``, ``create`` that may fail, raw SQL
- ``celery``: outbox_consume over a Celery worker that first stores each call, each with one process that handles, and
  again with ``--processes`` of each (two outbox_consume over a worker with a pool of two)
- ``batches``: batches of 100 with an effect in one statement over one by one, both by outbox_consume
- ``--against``: outbox_consume over that of another checkout; with an empty ``--only``, nothing else
"""

from __future__ import annotations

import argparse
import logging
import os
import statistics
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from functools import partial
from itertools import product
from pathlib import Path
from uuid import uuid4

import django

os.environ.setdefault("DJANGO_SETTINGS_MODULE", "tests.settings")
django.setup()

from django.db import connection
from django.db.models import Max, Min
from django.test.utils import setup_databases, teardown_databases

from django_outbox.brokers.celery.events.publisher import CeleryPublisher
from django_outbox.brokers.rabbitmq.publisher import RabbitMQPublisher
from django_outbox.messages import Message
from django_outbox.models import ProcessedMessage
from django_outbox.publishers.base import Outcome
from tests.benchmarks.consuming import INBOXES, consume
from tests.support import services
from tests.support.children import Child
from tests.support.plants import Plant
from tests.support.rabbitmq import Broker
from tests.support.workers import Workers
from tests.testapp.models import Balance
from tests.transports import queueapp
from tests.transports.consumers import ACCOUNTS

ROUND = 500
COMPARISONS = ("hand", "celery", "batches")
#: The broker hands over as many in advance to either of them.
PREFETCH = 100
#: Has processes consume from the plant's queue while the block lasts.
Start = Callable[[Plant], AbstractContextManager[object]]
#: What is measured, by name: each returns messages a second.
Ways = dict[str, Callable[[], float]]


@contextmanager
def outbox_consume(
    plant: Plant, consumer: str, processes: int, checkout: Path | None
) -> Iterator[None]:
    elsewhere = {"PYTHONPATH": str(checkout.resolve()), "PYTHONSAFEPATH": "1"} if checkout else {}
    with tempfile.TemporaryDirectory() as folder, Workers(Path(folder)) as workers:
        started = [
            workers.outbox_consume(
                plant.outbox,
                *("--queue", plant.queue, "--consumers", consumer, "--prefetch", str(PREFETCH)),
                CHILD_LOG="ERROR",
                **elsewhere,
            )
            for _ in range(processes)
        ]
        started[0].wait_for_line("Receiving from")
        yield


@contextmanager
def celery(plant: Plant, processes: int) -> Iterator[None]:
    with tempfile.TemporaryDirectory() as folder, Workers(Path(folder)) as workers:
        workers.celery(
            {**plant.outbox, "CELERY": {"APP": queueapp.PATH}},
            plant.broker.url,
            f"{plant.queue}.tasks",
            *("-Q", f"{plant.queue},{plant.queue}.tasks"),
            *("--concurrency", str(processes), "--prefetch-multiplier", str(PREFETCH)),
            *("--loglevel", "WARNING", "--without-heartbeat"),
            app=queueapp.PATH,
            ready="",
            CHILD_EVENT_QUEUE=plant.queue,
            CHILD_LOG="ERROR",
            CHILD_CONF='{"CELERY_DB_REUSE_MAX": 1000000}',
        )
        yield
    plant.broker.remove(f"{plant.queue}.tasks", f"{plant.queue}.tasks")


def by_hand(plant: Plant, inbox: str) -> Child:
    return Child(consume, plant.broker.url, plant.queue, str(PREFETCH), inbox)


def messages(count: int, topic: str) -> Iterator[list[Message]]:
    """Rounds of messages whose effects are spread over the accounts."""
    for first in range(0, count, ROUND):
        yield [
            Message(
                id=uuid4(),
                topic=topic,
                body="{}",
                aggregate_type="shop.invoice",
                aggregate_id=f"account {number % ACCOUNTS}",
            )
            for number in range(first, min(first + ROUND, count))
        ]


def fill(plant: Plant, count: int, topic: str, *, as_tasks: bool) -> None:
    publisher = (
        CeleryPublisher(
            "bench", {"URL": plant.broker.url, "QUEUE": plant.queue, "TASKS": {"#": "bench.update"}}
        )
        if as_tasks
        else RabbitMQPublisher("bench", {"URL": plant.broker.url, "EXCHANGE": plant.exchange})
    )
    for round_ in messages(count, topic):
        assert all(each.outcome is Outcome.CONFIRMED for each in publisher.publish(round_))
    publisher.close()


@contextmanager
def a_plant(broker: Broker) -> Iterator[Plant]:
    plant = Plant(broker)
    try:
        yield plant
    finally:
        plant.remove()


def rate(broker: Broker, count: int, topic: str, start: Start, *, as_tasks: bool = False) -> float:
    """Messages a second, from the first inbox row to the last."""
    with connection.cursor() as cursor:
        cursor.execute("TRUNCATE django_outbox_processedmessage")
    with a_plant(broker) as plant:
        fill(plant, count, topic, as_tasks=as_tasks)
        with start(plant):
            while ProcessedMessage.objects.count() < count:
                time.sleep(0.2)
    span = ProcessedMessage.objects.aggregate(first=Min("processed_at"), last=Max("processed_at"))
    return (count - 1) / (span["last"] - span["first"]).total_seconds()


def compare(runs: int, ours: Ways, others: Ways) -> None:
    """Have all take turns; print the medians, and the ratios within a run of each of ours to each other."""
    ways = list((ours | others).items())
    rates = [{name: way() for name, way in ways[:: -1 if run % 2 else 1]} for run in range(runs)]
    for pair in product(ours, others):
        ratios = [each[pair[0]] / each[pair[1]] for each in rates]
        first, second = (statistics.median(each[name] for each in rates) for name in pair)
        print(
            f"{' over '.join(pair):48} {first:7,.0f}/s over {second:7,.0f}/s:"
            f" ratio {statistics.median(ratios):.2f} ({min(ratios):.2f} to {max(ratios):.2f})",
            flush=True,
        )


def main() -> None:
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("--messages", type=int, default=3_000)
    parser.add_argument("--batched", type=int, default=30_000, help="messages of a run in batches")
    parser.add_argument("--processes", type=int, default=2)
    parser.add_argument("--runs", type=int, default=5)
    parser.add_argument("--only", nargs="*", default=COMPARISONS, choices=COMPARISONS)
    parser.add_argument("--against", type=Path, metavar="CHECKOUT")
    options = parser.parse_args()
    logging.getLogger("pika").setLevel(logging.CRITICAL)
    broker = Broker(services.AMQP_URL)

    def consumed(topic: str, count: int, processes: int = 1, checkout: Path | None = None) -> float:
        start = partial(outbox_consume, consumer=topic, processes=processes, checkout=checkout)
        return rate(broker, count, topic, start)

    def other(start: Start, *, as_tasks: bool = False) -> Callable[[], float]:
        return partial(rate, broker, options.messages, "bench.one", start, as_tasks=as_tasks)

    singly = partial(consumed, "bench.one", options.messages)
    batched = partial(consumed, "bench.many", options.batched)
    ours = {"one by one": singly, "batches of 100": batched}

    databases = setup_databases(verbosity=0, interactive=False, aliases={"default", "postgresql"})
    try:
        Balance.objects.bulk_create(Balance(account=f"account {n}") for n in range(ACCOUNTS))
        if "hand" in options.only:
            pikas = {f"pika with {each}": other(partial(by_hand, inbox=each)) for each in INBOXES}
            compare(options.runs, ours, pikas)
        if "celery" in options.only:
            for n in sorted({1, options.processes}):
                worker = other(partial(celery, processes=n), as_tasks=True)
                compare(options.runs, {f"processes: {n}": partial(singly, n)}, {"Celery": worker})
        if "batches" in options.only:
            compare(options.runs, {"batches of 100": batched}, {"one by one": singly})
        if options.against:
            for name, way in ours.items():
                theirs = partial(way, checkout=options.against)
                compare(options.runs, {name: way}, {options.against.name: theirs})
    finally:
        broker.disconnect()
        connection.close()
        teardown_databases(databases, verbosity=0)


if __name__ == "__main__":
    main()
