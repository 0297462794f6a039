"""What a limit or an order header adds to the processor time of a durable call.

    uv run python -m tests.benchmarks.bench_call_options [--rounds 5] [--calls 80]

A worker with two processes on Redis gets ten calls a second, and each inserts a row. The kinds of call
take turns, and no limit is reached. The time is that of the caller, the worker and their sessions of
PostgreSQL, so Celery keeps its connections. It needs Linux and a local PostgreSQL.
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

from tests.benchmarks.bench_celery import NAME, PROJECT, wait_for_effects
from tests.benchmarks.processor import own_ms, processor_ms
from tests.support.redis_server import RedisServer
from tests.support.services import POSTGRESQL_URL

KINDS = ("durable", "limit", "order header", "both")


def used_ms(database, worker):
    """Return the processor time so far of the caller, of the worker, and of each session by its pid."""
    sessions = database.execute(
        "SELECT pid FROM pg_stat_activity WHERE datname = %s AND pid <> pg_backend_pid()"
        " AND backend_type = 'client backend'",
        [NAME],
    )
    used = {"caller": own_ms(os.getpid()), "worker": processor_ms(worker.pid)}
    for [pid] in sessions.fetchall():
        if Path(f"/proc/{pid}").exists():
            used[pid] = own_ms(pid)
    return used


def cost(database, project, worker, kind, count):
    """Return the milliseconds of processor time for one call of this kind."""
    task = project.limited if kind in ("limit", "both") else project.durable
    database.execute("TRUNCATE sink")
    before = used_ms(database, worker)
    for number in range(count):
        headers = {}
        if kind in ("order header", "both"):
            headers["outbox-order-key"] = f"invoice {number}"
        task.apply_async([project.payload()], headers=headers)
        time.sleep(0.1)
    wait_for_effects(database, count)
    after = used_ms(database, worker)
    return sum(used - before.get(name, 0) for name, used in after.items()) / count


def measure(database, options):
    django.setup()
    from django.core.management import call_command

    from tests.benchmarks import celery_project as project

    call_command("migrate", verbosity=0)
    database.execute("CREATE TABLE sink (way text, delay float)")
    command = [sys.executable, "-m", "celery", "-A", PROJECT, "-q", "worker", "-c2"]
    with subprocess.Popen([*command, "--without-gossip", "--without-mingle"]) as worker:
        try:
            for kind in KINDS:  # The worker starts, and imports what it needs.
                cost(database, project, worker, kind, 10)
            rounds = [
                {kind: cost(database, project, worker, kind, options.calls) for kind in KINDS}
                for _ in range(options.rounds)
            ]
        finally:
            worker.terminate()
    for kind in KINDS:
        ratios = [each[kind] / each["durable"] for each in rounds]
        spread = f"{median(ratios):.2f} ({min(ratios):.2f} to {max(ratios):.2f})"
        print(f"{kind:13} {median(each[kind] for each in rounds):5.1f} ms   ratio {spread}")


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--calls", type=int, default=80, help="of each kind in a round")
    options = parser.parse_args()
    url = urlsplit(POSTGRESQL_URL)._replace(path=f"/{NAME}").geturl()
    with ExitStack() as stack:
        redis = RedisServer(Path(stack.enter_context(tempfile.TemporaryDirectory())))
        stack.callback(redis.stop)
        os.environ |= {
            "DJANGO_SETTINGS_MODULE": "tests.benchmarks.celery_settings",
            "DATABASE_URL": url,
            "BENCH_BROKER": redis.url,
            "BENCH_QUEUE": NAME,
            "BENCH_REUSE": "1",
            "BENCH_DURABLE": "limited",
            "C_FORCE_ROOT": "1",
        }
        server = stack.enter_context(psycopg.connect(POSTGRESQL_URL, autocommit=True))
        server.execute(f"CREATE DATABASE {NAME}")
        stack.callback(server.execute, f"DROP DATABASE {NAME} WITH (FORCE)")
        measure(stack.enter_context(psycopg.connect(url, autocommit=True)), options)


if __name__ == "__main__":
    main()
