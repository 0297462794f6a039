"""The database transport on PostgreSQL.

    python -m tests.benchmarks.bench_deliveries [--only tasks batches latency claim memory processes] [--rounds 3]

- ``tasks``: Django tasks per second in one process, through deliveries and through the local publisher.
  ``no queue`` only calls the task in a transaction, which is the limit for a worker that commits each task.
- ``batches``: a consumer with batches of 100 over one that takes each message alone, including the fan-out.
  ``statements alone`` runs the same SQL without the worker, which is the limit for batches.
- ``latency``: from the return of COMMIT to the start of an idle handler, through the database and through
  RabbitMQ. Each has a relay and a consumer process; ``together`` is ``outbox_consume --relay``.
- ``claim``: a survey and a claim of 100 deliveries beside 200,000 others, over the same with no others.
- ``memory``: the size of a worker that handles 1,000,000 waiting deliveries, and of one that handles 20,000.
- ``processes``: ``--processes 2`` over ``--processes 1``, with a handler that computes. The aim is 1.7.

Ratios are taken within a round. The median of the rounds is printed, with the least and the most.
"""

from __future__ import annotations

import argparse
import json
import logging
import os
import random
import time
from contextlib import ExitStack
from statistics import median

import django

os.environ.setdefault("DJANGO_SETTINGS_MODULE", "tests.settings")
django.setup()

from django.db import connection, transaction
from django.test import override_settings
from django.test.utils import setup_databases, teardown_databases

from django_outbox import enqueue
from django_outbox.conf import LOCAL_PUBLISHER
from django_outbox.consumers import Consumer
from django_outbox.deliveries.destinations import DATABASE_PUBLISHER, store_destinations
from django_outbox.deliveries.polling import PollingClaimer
from django_outbox.deliveries.vendors import store_for
from django_outbox.operations.pauses import pause
from tests.benchmarks.delivering import SINK, command
from tests.support import services
from tests.support.children import Child
from tests.support.rabbitmq import Broker
from tests.support.relay_children import rabbitmq_outbox

DATABASE = {"PUBLISHERS": {"default": {"BACKEND": DATABASE_PUBLISHER}}}
LOCAL = {"PUBLISHERS": {"default": {"BACKEND": LOCAL_PUBLISHER}}}
TABLES = ("outboxmessage", "delivery", "destination", "processedmessage", "taskrun", "pause")
TOGETHER = ("outbox_consume", "--relay")


def sql(statement, *params):
    with connection.cursor() as cursor:
        cursor.execute(statement, params or None)
        return cursor.fetchall() if cursor.description else None


def empty():
    sql(f"TRUNCATE sink, {', '.join(f'django_outbox_{each}' for each in TABLES)}")


def destination(name="bench"):
    return store_destinations("consumer", {name: ("a.b",)}, checks_renames=False)[0].id


def messages(count, status="pending"):
    sql(
        "INSERT INTO django_outbox_outboxmessage (message_id, topic, payload, size, status, published_at)"
        " SELECT gen_random_uuid(), 'a.b', jsonb_build_object('n', n), 12, %s,"
        " CASE WHEN %s = 'published' THEN now() END FROM generate_series(1, %s) AS n",
        *(status, status, count),
    )


def deliveries(destination_id, count):
    messages(count, "published")
    sql(
        "INSERT INTO django_outbox_delivery (destination_id, message_id, topic, size)"
        " SELECT %s, message_id, topic, size FROM django_outbox_outboxmessage ORDER BY id",
        destination_id,
    )


def rate(count, outbox, way, *arguments):
    """Return the effects per second of a process, from its first effect to its last."""
    sql("ANALYZE")
    with Child(command, json.dumps(outbox), way, *arguments) as child:
        while sql("SELECT count(*) FROM sink")[0][0] < count:
            assert child.is_alive
            time.sleep(0.25)
    [(effects, distinct, seconds)] = sql(
        "SELECT count(*), count(DISTINCT number), date_part('epoch', max(at) - min(at)) FROM sink"
    )
    assert effects == distinct == count
    return count / seconds


def tasks(options):
    from tests.benchmarks.delivered_tasks import insert

    found = {}
    for way, outbox, arguments in (
        ("deliveries", DATABASE, TOGETHER),
        ("local publisher", LOCAL, ("outbox_relay", "--tasks")),
    ):
        empty()
        with transaction.atomic():
            for number in range(1500):
                insert.enqueue(number)
        found[way] = rate(1500, outbox, "tasks", *arguments)
    empty()
    began = time.perf_counter()
    for number in range(1500):
        with transaction.atomic():
            insert.call(number)
    found["no queue"] = 1500 / (time.perf_counter() - began)
    return found, "per second"


def batches(options):
    found = {}
    for way, count in (("single", 3000), ("batch", 40_000)):
        empty()
        messages(count)
        found[way] = rate(count, DATABASE, way, *TOGETHER)
    empty()
    messages(40_000)
    destination()
    found["statements alone"] = rate(40_000, DATABASE, "bare", "outbox_relay")
    return found, "per second"


def latency(options):
    broker, found = Broker(services.AMQP_URL), {}
    exchange = broker.exchange()
    queue = f"{exchange}.queue"
    through_rabbitmq = rabbitmq_outbox(broker.url, exchange)
    queues = {queue: {"BINDINGS": ["a.b"], "RETRY_DELAYS": [1], "NEEDS_ORDER": False}}
    through_rabbitmq["TOPOLOGY"] = {"QUEUES": queues}
    with Child(command, json.dumps(through_rabbitmq), "clock", "outbox_topology") as child:
        assert child.wait() == 0
    try:
        for way, outbox, consume in (
            ("rabbitmq", through_rabbitmq, ("outbox_consume", "--queue", queue)),
            ("database", DATABASE, ("outbox_consume",)),
            ("together", DATABASE, TOGETHER),
        ):
            empty()
            destination()
            with ExitStack() as stack:
                worker = stack.enter_context(Child(command, json.dumps(outbox), "clock", *consume))
                worker.wait_to_hear("started")
                if consume != TOGETHER:
                    relay = Child(command, json.dumps(outbox), "", "outbox_relay")
                    stack.enter_context(relay).wait_to_hear("started")
                found[way] = median([commit_to_handler(worker) for _ in range(110)][10:])
    finally:
        broker.remove(exchange, queue, f"{queue}.dead", f"{queue}.retry.1s")
        broker.disconnect()
    return found, "ms"


def commit_to_handler(worker):
    time.sleep(random.uniform(0.04, 0.08))  # Every process falls asleep.
    with transaction.atomic():
        enqueue("a.b", {"n": 1})
    committed = time.monotonic()
    return 1000 * (float(worker.hear()) - committed)


def claim(options):
    found = {}
    for way, is_own, status, due, key in (
        ("idle", True, "", "", ""),
        ("paused", False, "'pending'", "now()", "NULL"),
        ("blocked", True, "CASE WHEN n <= 1000 THEN 'pending' ELSE 'blocked' END", "", "n %% 1000"),
        ("backing off", True, "'pending'", "now() + INTERVAL '1 day'", "n"),
    ):
        empty()
        own, paused = destination(), destination("paused")
        if way == "paused":
            pause(consumer="paused", by="bench", reason="measuring")
        due = due or "now() + CASE WHEN n <= 1000 THEN INTERVAL '1 day' ELSE INTERVAL '0' END"
        if status:
            sql(
                "INSERT INTO django_outbox_delivery"
                " (destination_id, message_id, topic, status, available_at, ordering_key)"
                f" SELECT %s, gen_random_uuid(), 'a.b', {status}, {due}, {key}::bigint"
                " FROM generate_series(1, 200000) AS n",
                own if is_own else paused,
            )
        deliveries(own, 3000)
        sql("ANALYZE")
        connection.close()
        alike = {"patterns": ("a.b",), "handler": print, "batch": 100}
        consumers = [Consumer(name=name, **alike) for name in ("bench", "paused")]
        dispatcher = PollingClaimer(store_for(), consumers)
        found[way] = median(claim_time(dispatcher) for _ in range(30))
    return found, "ms"


def claim_time(dispatcher):
    began = time.perf_counter()
    claim = dispatcher.claim(100, 0)
    seconds = time.perf_counter() - began
    assert (claim.consumer.name, len(claim.deliveries)) == ("bench", 100)
    dispatcher.store.finish(claim.deliveries)
    return 1000 * seconds


def memory(options):
    found = {}
    for count in (20_000, options.deliveries):
        empty()
        deliveries(destination(), count)
        with Child(command, json.dumps(DATABASE), "batch", "outbox_consume", "--once") as child:
            child.wait_to_hear("started")
            vacuumed = time.monotonic()
            while child.is_alive:
                time.sleep(0.5)
                if time.monotonic() > vacuumed + 60:  # A test server may have no autovacuum.
                    sql("VACUUM django_outbox_delivery")
                    vacuumed = time.monotonic()
            found[f"{count:,} deliveries"] = float(child.hear())
        assert sql("SELECT count(*) FROM sink") == [(count,)]
    return found, "MiB"


def processes(options):
    found = {}
    for number in (1, 2):
        empty()
        deliveries(destination(), 300 * number)
        arguments = ("outbox_consume", f"--processes={number}")
        found[arguments[1]] = rate(300 * number, DATABASE, "computing", *arguments)
        time.sleep(2)  # The workers notice that their supervisor has been killed.
    return found, "per second"


def main():
    benchmarks = {
        each.__name__: each for each in (tasks, batches, latency, claim, memory, processes)
    }
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("--only", nargs="+", default=list(benchmarks), choices=benchmarks)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--deliveries", type=int, default=1_000_000)
    options = parser.parse_args()
    logging.getLogger("pika").setLevel(logging.CRITICAL)
    databases = setup_databases(verbosity=0, interactive=False, aliases={"default", "postgresql"})
    try:
        sql(SINK)
        for name in options.only:
            with override_settings(OUTBOX=DATABASE):
                count = 1 if name == "memory" else options.rounds
                rounds = [benchmarks[name](options) for _ in range(count)]
            first = next(iter(rounds[0][0]))
            for way in rounds[0][0]:
                value = median(each[way] for each, _ in rounds)
                ratios = [each[way] / each[first] for each, _ in rounds]
                spread = f"{median(ratios):.2f} ({min(ratios):.2f} to {max(ratios):.2f})"
                over = "" if way == first else f", over {first} {spread}"
                print(f"{name}: {way} {value:,.1f} {rounds[0][1]}{over}", flush=True)
    finally:
        connection.close()
        teardown_databases(databases, verbosity=0)


if __name__ == "__main__":
    main()
