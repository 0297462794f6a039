"""Events in Celery's workers, compared with ``transaction.on_commit(task.delay)``.

    uv run python -m tests.benchmarks.bench_celery [--rounds 5] [--reconnect] [--durable]

One prefork process runs both a consumer task and a plain task with ``acks_late``, and each inserts a row.
They take turns. The benchmark measures the rate at which a backlog is handled, including the relay, and
for single events the duration of the producer's transaction and the delay until the effect. With
``--durable``, a durable task takes the place of the consumer task.

Celery closes Django's connections after each task. That is turned off unless you pass ``--reconnect``.
"""

import argparse
import os
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path
from statistics import median
from urllib.parse import urlsplit

import django
import psycopg

from tests.support.services import AMQP_URL, POSTGRESQL_URL

NAME = f"bench_celery_{os.getpid()}"
PROJECT = "tests.benchmarks.celery_project"


def wait_for_effects(database, count):
    deadline = time.monotonic() + 300
    while (found := database.execute("SELECT count(*) FROM sink").fetchone()[0]) < count:
        assert time.monotonic() < deadline, f"only {found} of {count} tasks have run"
        time.sleep(0.1)
    assert found == count


def rate(database, project, way, count):
    """Return the events per second. The worker is held until the whole backlog is waiting."""
    from django.db import transaction

    database.execute("TRUNCATE sink; SELECT pg_advisory_lock(1)")
    project.hold.delay()
    with transaction.atomic():
        for _ in range(count):
            project.WAYS[way]()
    [began] = database.execute("SELECT clock_timestamp()").fetchone()
    database.execute("SELECT pg_advisory_unlock(1)")
    wait_for_effects(database, count)
    [ended] = database.execute("SELECT max(at) FROM sink").fetchone()
    return count / (ended - began).total_seconds()


def single_events(database, project, count):
    """Return, for each way, the median milliseconds of a transaction and until its effect."""
    from django.db import connection, transaction

    database.execute("TRUNCATE sink")
    durations = {way: [] for way in project.WAYS}
    for _ in range(count):
        for way, send in project.WAYS.items():
            began = time.perf_counter()
            with transaction.atomic():
                connection.cursor().execute("INSERT INTO invoice DEFAULT VALUES")
                send()
            durations[way].append(time.perf_counter() - began)
            time.sleep(0.1)
    wait_for_effects(database, count * len(durations))
    delays = "SELECT delay FROM sink WHERE way = %s"
    return {
        way: (1000 * median(own), 1000 * median(row[0] for row in database.execute(delays, [way])))
        for way, own in durations.items()
    }


def bytes_per_message(database):
    """Return the size of our tables and their indexes, divided by the number of messages."""
    return database.execute(
        "SELECT sum(pg_total_relation_size(relid)) / (SELECT count(*) FROM django_outbox_outboxmessage)"
        " FROM pg_stat_user_tables WHERE starts_with(relname, 'django_outbox')"
    ).fetchone()[0]


def measure(database, options):
    django.setup()
    from django.core.management import call_command

    from tests.benchmarks import celery_project as project

    call_command("migrate", verbosity=0)
    database.execute(
        "CREATE TABLE sink (way text, delay float, at timestamptz DEFAULT clock_timestamp());"
        " CREATE TABLE invoice (id serial)"
    )
    command = [sys.executable, "-m", "celery", "-A", PROJECT, "-q", "worker", "-c1"]
    with subprocess.Popen([*command, "--without-gossip", "--without-mingle"]) as worker:
        try:
            single_events(database, project, 5)  # The worker starts, and imports what it needs.
            rounds = []
            for _ in range(options.rounds):
                single = single_events(database, project, 30)
                count = 300 if options.reconnect else 2000
                rounds.append(
                    {way: (rate(database, project, way, count), *single[way]) for way in single}
                )
        finally:
            worker.terminate()
            worker.wait()
            with project.app.connection_for_write() as connection:
                connection.default_channel.queue_delete(NAME)
                connection.default_channel.exchange_delete(NAME)
    for column, title in enumerate(("events a second", "transaction, ms", "delay, ms")):
        ours, plain = (median(each[way][column] for each in rounds) for way in ("outbox", "plain"))
        ratios = [each["outbox"][column] / each["plain"][column] for each in rounds]
        spread = f"{median(ratios):.2f} ({min(ratios):.2f} to {max(ratios):.2f})"
        print(f"{title:16} outbox {ours:8,.1f}   plain {plain:8,.1f}   ratio {spread}")
    used = bytes_per_message(database)
    database.execute("VACUUM FULL")
    print(f"bytes per message: {used:,.0f}, and {bytes_per_message(database):,.0f} when compacted")


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--broker", choices=["redis", "rabbitmq"], default="redis")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--reconnect", action="store_true", help="keep Celery's default")
    parser.add_argument("--durable", action="store_true", help="measure a durable task")
    options = parser.parse_args()
    url = urlsplit(POSTGRESQL_URL)._replace(path=f"/{NAME}").geturl()
    with ExitStack() as stack:
        broker = AMQP_URL
        if options.broker == "redis":
            from tests.support.redis_server import RedisServer

            redis = RedisServer(Path(stack.enter_context(tempfile.TemporaryDirectory())))
            stack.callback(redis.stop)
            broker = redis.url
        os.environ |= {
            "DJANGO_SETTINGS_MODULE": "tests.benchmarks.celery_settings",
            "DATABASE_URL": url,
            "BENCH_BROKER": broker,
            "BENCH_QUEUE": NAME,
            "BENCH_REUSE": "" if options.reconnect else "1",
            "BENCH_DURABLE": "1" if options.durable else "",
            "C_FORCE_ROOT": "1",
        }
        server = stack.enter_context(psycopg.connect(POSTGRESQL_URL, autocommit=True))
        server.execute(f"CREATE DATABASE {NAME}")
        stack.callback(server.execute, f"DROP DATABASE {NAME} WITH (FORCE)")
        measure(stack.enter_context(psycopg.connect(url, autocommit=True)), options)


if __name__ == "__main__":
    main()
