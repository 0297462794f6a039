"""Django tasks on the database transport, beside other workers that keep their queue in PostgreSQL.

    uv run --with django-tasks-db --with django-ox --with "procrastinate[django]" \\
        python -m tests.benchmarks.bench_workers [--rounds 3] [--tasks 1500]

Each worker is one process with its default settings, and runs a backlog of tasks that insert one row.
The rate is that of the last 1,500 tasks. The WAL covers enqueuing and running, and is right only on a
server that does nothing else.

``by_hand`` is the least that the design allows: our relay and our statements, in a loop that does nothing else.
The worker is slower because of many small steps, none of which stands out. Going faster than the loop would
mean giving up the inbox row, or bypassing Django's cursors.

A task is stored as a message and as a delivery, and each is leased. Those two tables write most of its WAL, as
``--tables`` shows. Writing less would mean giving up one of them, or the inbox.
"""

import argparse
import os
import subprocess
import sys
import time
from contextlib import ExitStack
from statistics import median
from urllib.parse import urlsplit

import psycopg

from tests.support.services import POSTGRESQL_URL

COMMANDS = {
    "outbox": ["outbox_consume", "--relay"],
    "procrastinate": ["procrastinate", "worker"],
    "django_ox": ["ox_worker"],
    "django_tasks_db": ["db_worker", "--no-startup-delay", "--no-reload"],
    "by_hand": ["shell", "-c", "from tests.benchmarks.workers_project.by_hand import run; run()"],
}
OURS = ("outbox", "by_hand")
DATABASE = f"bench_workers_{os.getpid()}"
URL = urlsplit(POSTGRESQL_URL)._replace(path=f"/{DATABASE}").geturl()
# The WAL records in a range, added up by table. Those of an index count for its table.
BY_TABLE = """
SELECT coalesce(coalesce(indrelid::regclass, relation)::text, 'commits'), sum(record_length)
FROM pg_get_wal_records_info(%s, pg_current_wal_flush_lsn()),
    pg_filenode_relation(0, substring(block_ref FROM 'rel \\d+/\\d+/(\\d+)')::oid) AS relation
    LEFT JOIN pg_index ON indexrelid = relation
GROUP BY 1 ORDER BY 2 DESC
"""


def measure(worker, options):
    """Return the worker's tasks per second, and its bytes of WAL for each task."""
    variables = {
        "DJANGO_SETTINGS_MODULE": "tests.benchmarks.workers_project.settings",
        "BENCH_WORKER": worker,
        "DATABASE_URL": URL,
        "BENCH_THREADS": str(options.threads),
        "BENCH_WAIT": str(options.wait),
    }
    command = COMMANDS[worker]
    if options.threads > 1 and worker != "by_hand":
        command = [*command, "--concurrency", str(options.threads)]
    quiet = {"env": os.environ | variables, "stdout": subprocess.DEVNULL}
    manage = [sys.executable, "-m", "django"]
    subprocess.run([*manage, "migrate"], check=True, **quiet)
    with ExitStack() as stack:
        database = stack.enter_context(psycopg.connect(URL, autocommit=True))

        def value(sql, *params):
            return database.execute(sql, params or None).fetchone()[0]

        def position():
            return value("SELECT pg_current_wal_insert_lsn()::text")

        def written_since(start):
            return float(value("SELECT pg_current_wal_insert_lsn() - %s::pg_lsn", start))

        def call(function):
            code = f"from tests.benchmarks.workers_project import tasks; tasks.{function}"
            subprocess.run([*manage, "shell", "-c", code], check=True, **quiet)

        database.execute("CREATE TABLE sink (number int, at timestamptz DEFAULT clock_timestamp())")
        if options.fillfactor and worker in OURS:
            for table in ("django_outbox_outboxmessage", "django_outbox_delivery"):
                database.execute(f"ALTER TABLE {table} SET (fillfactor = {options.fillfactor})")
        if options.tables:
            database.execute("CREATE EXTENSION pg_walinspect")
        began, analyzed = position(), 0
        if not options.rate:
            call(f"fill({options.tasks})")
            before = position()
            database.execute("ANALYZE")
            analyzed = written_since(before)
        if options.snapshot:
            backup = stack.enter_context(psycopg.connect(URL))
            backup.execute("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ; SELECT 1")
        with subprocess.Popen([*manage, *command], stderr=subprocess.DEVNULL, **quiet) as process:
            try:
                if options.rate:
                    time.sleep(5)
                    call(f"trickle({options.tasks}, {options.rate})")
                while value("SELECT count(*) FROM sink") < options.tasks:
                    assert process.poll() is None, f"{worker} has ended"
                    time.sleep(0.25)
            finally:
                process.terminate()
        assert value("SELECT count(*) = count(DISTINCT number) FROM sink")
        last = "SELECT at FROM sink ORDER BY at DESC LIMIT 1500"
        rate = value(
            f"SELECT count(*) / date_part('epoch', max(at) - min(at)) FROM ({last}) AS last"
        )
        written = written_since(began) - analyzed
        if options.tables:
            for table, size in database.execute(BY_TABLE, [began]):
                if not table.startswith("pg_") and size >= 10 * options.tasks:
                    print(
                        f"{worker}: {table}: {size / options.tasks:,.0f} bytes of WAL for each task"
                    )
    return rate, written / options.tasks


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--only", nargs="+", default=list(COMMANDS)[1:], choices=COMMANDS)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--tasks", type=int, default=1500)
    parser.add_argument("--threads", type=int, default=1, help="leaves out django-tasks-db")
    parser.add_argument("--wait", type=float, default=0, help="the seconds that each task sleeps")
    parser.add_argument(
        "--snapshot", action="store_true", help="keep a transaction open, as a backup does"
    )
    parser.add_argument(
        "--rate", type=float, help="enqueue this many tasks a second instead of a backlog"
    )
    parser.add_argument("--fillfactor", type=int, help="for the outbox and its deliveries")
    parser.add_argument(
        "--tables", action="store_true", help="print the WAL by table (needs pg_walinspect)"
    )
    options = parser.parse_args()
    found = {worker: [] for worker in ("outbox", *options.only)}
    if options.threads > 1:
        found.pop("django_tasks_db", None)
    with psycopg.connect(POSTGRESQL_URL, autocommit=True) as server:
        for _ in range(options.rounds):
            for worker, rounds in found.items():
                server.execute(f"CREATE DATABASE {DATABASE}")
                try:
                    rounds.append(measure(worker, options))
                finally:
                    server.execute(f"DROP DATABASE {DATABASE} WITH (FORCE)")
    peers = [rounds for worker, rounds in found.items() if worker not in OURS]
    for worker in [each for each in OURS if each in found and peers]:
        pairs = [zip(found[worker], rounds, strict=True) for rounds in peers]
        ratios = min(([a[0] / b[0] for a, b in each] for each in pairs), key=median)
        print(
            f"{worker} over the fastest other worker: {median(ratios):.2f}"
            f" ({min(ratios):.2f} to {max(ratios):.2f})"
        )
    for worker, rounds in found.items():
        for number, unit in enumerate(("tasks per second", "bytes of WAL for each task")):
            ratios = [a[number] / b[number] for a, b in zip(found["outbox"], rounds, strict=True)]
            print(
                f"{worker}: {median(each[number] for each in rounds):,.0f} {unit}, ours over it"
                f" {median(ratios):.2f} ({min(ratios):.2f} to {max(ratios):.2f})"
            )


if __name__ == "__main__":
    main()
