"""Django tasks on the database transport, beside other workers that keep their queue in PostgreSQL.

    uv run --with django-tasks-db --with django-ox --with "procrastinate[django]" \\
        python -m tests.benchmarks.bench_workers [--rounds 3] [--tasks 1500] [--snapshot]

Each worker is one process with its default settings, and runs a backlog of tasks that insert one row.
The rate is that of the last 1,500 tasks. The WAL covers enqueuing and running, and is right only on a
server that does nothing else. With ``--snapshot``, a transaction stays open, as that of a backup does.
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
}
DATABASE = f"bench_workers_{os.getpid()}"
URL = urlsplit(POSTGRESQL_URL)._replace(path=f"/{DATABASE}").geturl()


def measure(worker, options):
    """Return the worker's tasks per second, and its bytes of WAL for each task."""
    variables = {
        "DJANGO_SETTINGS_MODULE": "tests.benchmarks.workers_project.settings",
        "BENCH_WORKER": worker,
        "DATABASE_URL": URL,
    }
    quiet = {"env": os.environ | variables, "stdout": subprocess.DEVNULL}
    manage = [sys.executable, "-m", "django"]
    subprocess.run([*manage, "migrate"], check=True, **quiet)
    with ExitStack() as stack:
        database = stack.enter_context(psycopg.connect(URL, autocommit=True))

        def value(sql, *params):
            return database.execute(sql, params or None).fetchone()[0]

        database.execute("CREATE TABLE sink (number int, at timestamptz DEFAULT clock_timestamp())")
        position = value("SELECT pg_current_wal_insert_lsn()::text")
        fill = f"from tests.benchmarks.workers_project import tasks; tasks.fill({options.tasks})"
        subprocess.run([*manage, "shell", "-c", fill], check=True, **quiet)
        database.execute("ANALYZE")
        if options.snapshot:
            backup = stack.enter_context(psycopg.connect(URL))
            backup.execute("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ; SELECT 1")
        with subprocess.Popen(
            [*manage, *COMMANDS[worker]], stderr=subprocess.DEVNULL, **quiet
        ) as process:
            try:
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
        written = value("SELECT pg_current_wal_insert_lsn() - %s::pg_lsn", position)
    return rate, float(written) / options.tasks


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--only", nargs="+", default=list(COMMANDS)[1:], choices=COMMANDS)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--tasks", type=int, default=1500)
    parser.add_argument("--snapshot", action="store_true")
    options = parser.parse_args()
    found = {worker: [] for worker in ("outbox", *options.only)}
    with psycopg.connect(POSTGRESQL_URL, autocommit=True) as server:
        for _ in range(options.rounds):
            for worker, rounds in found.items():
                server.execute(f"CREATE DATABASE {DATABASE}")
                try:
                    rounds.append(measure(worker, options))
                finally:
                    server.execute(f"DROP DATABASE {DATABASE} WITH (FORCE)")
    for worker, rounds in found.items():
        for number, unit in enumerate(("tasks per second", "bytes of WAL for each task")):
            ratios = [a[number] / b[number] for a, b in zip(found["outbox"], rounds, strict=True)]
            print(
                f"{worker}: {median(each[number] for each in rounds):,.0f} {unit}, ours over it"
                f" {median(ratios):.2f} ({min(ratios):.2f} to {max(ratios):.2f})"
            )


if __name__ == "__main__":
    main()
