"""Steady traffic in Celery's workers, compared with ``transaction.on_commit(task.delay)``.

    uv run python -m tests.benchmarks.bench_traffic [LOAD …] [--rounds 3] [--reuse] [--durable] [--database mariadb]

Events about 500 aggregates are committed one by one, at random intervals. A prefork worker with four
processes, on Redis, gives each event to several tasks, which each insert a row. Django and Celery have
their default settings, unless ``--reuse`` keeps the connections of both ways open. With ``--durable``,
the producer calls durable tasks in its transaction instead of enqueuing an event.

The figures are the delay until an effect, the cost of one effect (including the producer and the
handler), and the median delay of another task in the same queue. Each is the median of the rounds. The
processor time is that of the whole machine, so run this on a Linux machine that does nothing else.
With ``--own-server``, it is that of the benchmark's processes, including a database server without fsync.
"""

import argparse
import json
import os
import subprocess
import sys
import tempfile
from contextlib import ExitStack, contextmanager
from dataclasses import asdict, dataclass
from pathlib import Path
from statistics import median
from urllib.parse import unquote, urlsplit

import psycopg
import pymysql

from tests.support.database_servers import MariaDBServer, PostgreSQLServer
from tests.support.redis_server import RedisServer
from tests.support.services import MYSQL_URL, POSTGRESQL_URL

NAME = f"bench_traffic_{os.getpid()}"
WAYS = ("outbox", "plain")
SERVERS = {"postgresql": PostgreSQLServer, "mariadb": MariaDBServer}


@dataclass(frozen=True)
class Load:
    rate: int = 10
    """Events per second."""
    consumers: int = 3
    handler_seconds: float = 0
    failing: float = 0
    """The share of events whose first attempt fails."""


LOADS = {
    "quiet": Load(rate=2),
    "steady": Load(),
    "single": Load(consumers=1),
    "busy": Load(rate=40),
    "wide": Load(rate=3, consumers=12),
    "slow": Load(rate=5, handler_seconds=0.1),
    "flaky": Load(failing=0.05),
}


@contextmanager
def empty_database(vendor, name=NAME):
    """Yield the URL of a new database, and drop the database afterwards."""
    drop = f"DROP DATABASE {name}"
    if vendor == "postgresql":
        url = urlsplit(POSTGRESQL_URL)
        server = psycopg.connect(POSTGRESQL_URL, autocommit=True)
        drop += " WITH (FORCE)"
    else:
        url = urlsplit(MYSQL_URL)
        password = unquote(url.password or "")
        server = pymysql.connect(
            host=url.hostname, port=url.port, user=url.username, password=password
        )
    with server, server.cursor() as cursor:
        cursor.execute(f"CREATE DATABASE {name}")
        try:
            yield url._replace(path=f"/{name}").geturl()
        finally:
            cursor.execute(drop)


def run(way, load, options):
    """Return the figures of one run, which has its own database, broker and processes."""
    with ExitStack() as stack:
        folder = stack.enter_context(tempfile.TemporaryDirectory())
        redis = RedisServer(Path(folder))
        stack.callback(redis.stop)
        given = {"way": way, "folder": folder, "broker": redis.url, **asdict(load), **vars(options)}
        server = SERVERS[options.database]() if options.own_server else None
        database = stack.enter_context(server or empty_database(options.database))
        environment = os.environ | {
            "DJANGO_SETTINGS_MODULE": "tests.benchmarks.traffic_settings",
            "DATABASE_URL": server.url() if server else database,
            "BENCH_RUN": json.dumps(given),
            "C_FORCE_ROOT": "1",
        }
        command = [sys.executable, "-m", "tests.benchmarks.traffic_run"]
        done = subprocess.run(command, env=environment, capture_output=True, text=True)
    if done.returncode:
        raise SystemExit(done.stderr)
    return json.loads(done.stdout)


def report(rounds):
    for figure in rounds[0]["outbox"]:
        ours, plain = (median(each[way][figure] for each in rounds) for way in WAYS)
        line = f"  {figure:12} outbox {ours:8,.2f}   plain {plain:8,.2f}"
        if all(each["plain"][figure] for each in rounds):
            ratios = [each["outbox"][figure] / each["plain"][figure] for each in rounds]
            line += f"   ratio {median(ratios):.2f} ({min(ratios):.2f} to {max(ratios):.2f})"
        print(line, flush=True)


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("loads", nargs="*", metavar="LOAD", help=", ".join(LOADS))
    parser.add_argument("--database", choices=SERVERS, default="postgresql")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=int, default=12, help="how long one run measures")
    parser.add_argument("--seed", type=int, default=7, help="chooses the moments of the events")
    parser.add_argument("--reuse", action="store_true", help="set CELERY_DB_REUSE_MAX")
    parser.add_argument("--durable", action="store_true", help="measure durable tasks")
    parser.add_argument("--own-server", action="store_true", help="for a machine that is in use")
    options = parser.parse_args()
    if set(options.loads) - LOADS.keys():
        parser.error(f"the loads are {', '.join(LOADS)}")
    for name in options.loads or LOADS:
        print(name, flush=True)
        report(
            [{way: run(way, LOADS[name], options) for way in WAYS} for _ in range(options.rounds)]
        )


if __name__ == "__main__":
    main()
