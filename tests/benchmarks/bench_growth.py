"""Whether the cost of a message on PostgreSQL stays flat.

    python -m tests.benchmarks.bench_growth [--only snapshot ordered commits workers consumers idle prune sizes]

- ``snapshot``: pages read for each task of a steady 100 a second, after 100,000 tasks have passed
  under one open snapshot, and without it. The history is written with SQL.
- ``ordered``: the same for events of 10,000 aggregates.
- ``commits``: commits per second of 16 producers whose commits take 40 ms, alone and beside a relay.
- ``workers``: statements for each ordered event, at 50 events a second, with 2 and 20 worker processes.
- ``consumers``: pages read for each event with 10 and 1,000 consumers of other topics.
- ``idle``: statements per second of an idle ``outbox_consume --relay``.
- ``prune``: messages per second that a relay publishes, and that a pruner removes with all their rows.
- ``sizes``: bytes of WAL, and of compacted tables and indexes, for each message. No other client may write.

Statements that share a round trip are counted separately. ``commits`` needs a superuser and ``fsync``.
"""

from __future__ import annotations

import argparse
import json
import os
import tempfile
import time
from contextlib import ExitStack, closing, contextmanager
from datetime import timedelta
from functools import partial
from itertools import count
from pathlib import Path

import django

os.environ.setdefault("DJANGO_SETTINGS_MODULE", "tests.settings")
django.setup()

import psycopg
from django.db import connection, transaction
from django.test import override_settings
from django.test.utils import setup_databases, teardown_databases

from django_outbox import enqueue
from django_outbox.operations.prune import prune as prune_all
from django_outbox.relay.loop import Relay
from django_outbox.testing import ScriptedPublisher
from tests.benchmarks.bench_deliveries import (
    DATABASE,
    TABLES,
    TOGETHER,
    destination,
    empty,
    messages,
    sql,
)
from tests.benchmarks.delivering import SINK, command, counted_command
from tests.support.children import Child
from tests.support.threads import Worker, wait_until

AGGREGATES = 10_000
_numbers = count()


def event():
    enqueue("a.b", {"n": 1})


def ordered_event():
    enqueue("a.b", {"n": 1}, aggregate=("order", str(next(_numbers) % AGGREGATES)))


def task():
    from tests.benchmarks.delivered_tasks import insert

    insert.enqueue(1)


def flow(send, rate, seconds):
    """Commit messages at a steady rate, wait until they have been handled, and return their number."""
    number, began = round(rate * seconds), time.monotonic()
    [(before,)] = sql("SELECT count(*) FROM sink")
    for each in range(number):
        time.sleep(max(began + each / rate - time.monotonic(), 0))
        transaction.atomic(send)()
    is_done = lambda: sql("SELECT count(*) FROM sink")[0][0] >= before + number  # noqa: E731
    wait_until(is_done, "they were handled", every=0.1, patience=600)
    return number


def pages_for_each(send, way, seconds):
    """Return the pages that a message costs in the table of deliveries, and in all of our tables."""
    query = """
    SELECT sum(pages) FILTER (WHERE relname LIKE '%%delivery'), sum(pages) FROM (
        SELECT relname, heap_blks_hit + heap_blks_read + idx_blks_hit + idx_blks_read AS pages
        FROM pg_statio_user_tables WHERE relname LIKE 'django_outbox%%'
    ) AS tables
    """
    with Child(command, json.dumps(DATABASE), way, *TOGETHER) as child:
        child.wait_to_hear("started")
        flow(send, 100, 3)
        [before] = sql(query)
        number = flow(send, 100, seconds)
        [after] = sql(query)
    return [float(end - start) / number for start, end in zip(before, after, strict=True)]


def write_history(name, number, is_ordered):
    """Take this number of messages through the changes that a relay and a worker make."""
    aggregate = f"(n %% {AGGREGATES})::text" if is_ordered else "''"
    sql(
        "INSERT INTO django_outbox_outboxmessage (message_id, topic, payload, aggregate_type, aggregate_id,"
        f" available_at) SELECT gen_random_uuid(), 'a.b', '{{}}', %s, {aggregate},"
        " now() - (%s + 500 - n) * INTERVAL '10 ms' FROM generate_series(1, %s) AS n",
        *("order" * is_ordered, number, number),
    )
    sql("UPDATE django_outbox_outboxmessage SET attempts = 1")
    from django_outbox.deliveries.fan_out import ordering_key

    keys = [ordering_key("order", str(n)) for n in range(AGGREGATES)]
    sql(
        "INSERT INTO django_outbox_delivery (destination_id, message_id, topic, available_at, ordering_key, status)"
        " SELECT %s, message_id, topic, available_at, key::bigint, %s FROM django_outbox_outboxmessage"
        " LEFT JOIN unnest(%s::bigint[]) WITH ORDINALITY AS keys (key, n) ON (n - 1)::text = aggregate_id ORDER BY id",
        *(destination(name), "blocked" if is_ordered else "pending", keys),
    )
    sql("UPDATE django_outbox_outboxmessage SET status = 'published', published_at = now()")
    for change in (
        *["status = 'pending'"] * is_ordered,
        "lease_expires_at = now()",
        "is_running = TRUE",
        "status = 'done', finished_at = now(), may_unblock = ordering_key IS NOT NULL",
        *["may_unblock = FALSE"] * is_ordered,
    ):
        sql(f"UPDATE django_outbox_delivery SET {change}")


def beside_a_snapshot(send, way, name, options):
    found = {}
    for has_snapshot in (False, True):
        empty()
        with closing(psycopg.connect(**connection.get_connection_params())) as backup:
            if has_snapshot:
                backup.execute("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ")
                backup.execute("SELECT 1")
            write_history(name, options.history, is_ordered=send is ordered_event)
            sql("VACUUM ANALYZE")
            found[has_snapshot] = pages_for_each(send, way, options.seconds)
    for number, tables in enumerate(("deliveries", "all tables")):
        yield (
            f"pages of {tables}, without and with a snapshot",
            found[False][number],
            found[True][number],
        )


def snapshot(options):
    return beside_a_snapshot(task, "tasks", "django-tasks", options)


def ordered(options):
    return beside_a_snapshot(ordered_event, "single", "bench", options)


def commits(options):
    def produce(until):
        sql("SET commit_delay = 40000; SET commit_siblings = 0")
        number = 0
        while time.monotonic() < until:
            with transaction.atomic():
                enqueue("a.b", {"n": 1}, delay=timedelta(days=1))
            number += 1
        return number

    def rate():
        producers = [Worker(produce, time.monotonic() + options.seconds) for _ in range(16)]
        return sum(each.result() for each in producers) / options.seconds

    empty()
    alone = rate()
    with Child(command, json.dumps(DATABASE), "", "outbox_relay") as relay:
        relay.wait_to_hear("started")
        time.sleep(3)
        yield "commits per second, alone and beside a relay", alone, rate()


@contextmanager
def counting(*commands):
    """Run the commands, and yield a function that returns how many statements they have sent."""
    with tempfile.NamedTemporaryFile() as file, ExitStack() as stack:
        for each in commands:
            child = Child(counted_command, file.name, json.dumps(DATABASE), "single", *each)
            stack.enter_context(child).wait_to_hear("started")
        time.sleep(8 + len(commands) / 2)
        yield lambda: Path(file.name).stat().st_size


def workers(options):
    found = []
    for number in (2, 20):
        empty()
        destination()
        with counting(["outbox_relay"], *[["outbox_consume"]] * number) as statements:
            flow(ordered_event, 50, 5)
            before = statements()
            events = flow(ordered_event, 50, options.seconds)
            found.append((statements() - before) / events)
    yield "statements for each event, with 2 and 20 workers", *found


def consumers(options):
    found = []
    for number in (10, 1000):
        empty()
        found.append(pages_for_each(event, f"single {number}", options.seconds)[1])
    yield "pages for each event, with 10 and 1,000 other consumers", *found


def idle(options):
    empty()
    with counting(TOGETHER) as statements:
        before = statements()
        time.sleep(options.seconds)
        yield "statements per second", (statements() - before) / options.seconds


def prune(options):
    empty()
    destination()
    messages(50_000)
    began = time.perf_counter()
    Relay().drain()
    published = 50_000 / (time.perf_counter() - began)
    old = "now() - INTERVAL '1 year'"
    sql(f"UPDATE django_outbox_outboxmessage SET published_at = {old}")
    sql(f"UPDATE django_outbox_delivery SET status = 'done', finished_at = {old}")
    sql(
        "INSERT INTO django_outbox_processedmessage (consumer, message_id, processed_at)"
        f" SELECT 'bench', message_id, {old} FROM django_outbox_delivery"
    )
    sql("VACUUM ANALYZE")
    began = time.perf_counter()
    pruned = prune_all()
    seconds = time.perf_counter() - began
    assert pruned.published == pruned.deliveries == pruned.processed == 50_000
    yield "messages per second, published and pruned", published, 50_000 / seconds


def sizes(options):
    def event_of_300_bytes():
        enqueue("a.b", {"n": 1, "text": os.urandom(140).hex()})

    def to_a_broker(send):
        for _ in range(2000):
            transaction.atomic(send)()
        return Relay(publisher_for=lambda alias: ScriptedPublisher()).drain().published

    def to_a_worker(way, send):
        with Child(command, json.dumps(DATABASE), way, *TOGETHER) as child:
            child.wait_to_hear("started")
            return flow(send, 1000, 2)

    def stored():
        sql(f"VACUUM FULL {', '.join(f'django_outbox_{each}' for each in TABLES)}")
        return sql(
            "SELECT sum(pg_total_relation_size(relid)), pg_current_wal_insert_lsn() - '0/0'"
            " FROM pg_stat_user_tables WHERE relname LIKE 'django_outbox%'"
        )[0]

    for what, work in {
        "an event for a broker": partial(to_a_broker, event_of_300_bytes),
        "an event for one consumer": partial(to_a_worker, "single", event_of_300_bytes),
        "a task": partial(to_a_worker, "tasks", task),
    }.items():
        empty()
        destination()
        size, position = stored()
        number = work()
        [(written,)] = sql("SELECT pg_current_wal_insert_lsn() - '0/0' - %s", position)
        yield f"bytes of WAL for {what}", float(written) / number
        yield f"bytes stored for {what}", float(stored()[0] - size) / number


def main():
    every = (snapshot, ordered, commits, workers, consumers, idle, prune, sizes)
    benchmarks = {each.__name__: each for each in every}
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("--only", nargs="+", default=list(benchmarks), choices=benchmarks)
    parser.add_argument("--seconds", type=float, default=30)
    parser.add_argument("--history", type=int, default=100_000)
    options = parser.parse_args()
    databases = setup_databases(verbosity=0, interactive=False, aliases={"default", "postgresql"})
    try:
        sql(SINK)
        for name in options.only:
            with override_settings(OUTBOX=DATABASE):
                for what, *values in benchmarks[name](options):
                    ratio = f", ratio {values[1] / values[0]:.2f}" if len(values) > 1 else ""
                    shown = " and ".join(f"{each:,.1f}" for each in values)
                    print(f"{name}: {what}: {shown}{ratio}", flush=True)
    finally:
        connection.close()
        teardown_databases(databases, verbosity=0)


if __name__ == "__main__":
    main()
