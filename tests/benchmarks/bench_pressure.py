"""What an event or a durable call costs in Celery's workers under pressure.

    uv run python -m tests.benchmarks.bench_pressure [SITUATION …] [--rounds 3] [--database mariadb]

Events are measured beside a backup (``snapshot``), in a ``rush``, and with 200 ``consumers``. Each event is about a new
aggregate, and has two consumers.

Durable calls are measured after a growing history (``durable-history``), beside a backup (``durable-snapshot``), and
with 200 tasks (``durable-tasks``). ``durable-gevent`` compares their rate with plain Celery's, for tasks that sleep for
a second in a worker with ``-P gevent -c 50``.

Every run starts its own database server and Redis, and needs Linux. The processor time includes the servers and the producer.
"""

import argparse
import json
import os
import subprocess
import sys
import tempfile
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from statistics import median

from tests.support.database_servers import MariaDBServer, PostgreSQLServer
from tests.support.redis_server import RedisServer

SERVERS = {"postgresql": PostgreSQLServer, "mariadb": MariaDBServer}


def run(database, situation, topics=1, batch=None, way="events", ages=()):
    with ExitStack() as stack:
        folder = stack.enter_context(tempfile.TemporaryDirectory())
        redis = RedisServer(Path(folder))
        stack.callback(redis.stop)
        given = {"way": way, "situation": situation, "topics": topics, "batch": batch, "ages": ages}
        environment = os.environ | {
            "DJANGO_SETTINGS_MODULE": "tests.benchmarks.pressure_settings",
            "DATABASE_URL": stack.enter_context(SERVERS[database]()).url(),
            "BENCH_RUN": json.dumps(given | {"folder": folder, "broker": redis.url}),
            "C_FORCE_ROOT": "1",
        }
        command = [sys.executable, "-m", "tests.benchmarks.pressure_run"]
        done = subprocess.run(command, env=environment, capture_output=True, text=True)
    if done.returncode:
        raise SystemExit(done.stderr)
    return json.loads(done.stdout)


def consumers(database, way="events"):
    few, many = (run(database, "consumers", topics, way=way)["processor ms"] for topics in (1, 100))
    return {"processor ms with 2": few, "processor ms with 200": many, "ratio": many / few}


def gevent(database):
    plain, durable = (run(database, "gevent", way=way)["rate"] for way in ("plain", "durable"))
    return {"plain a second": plain, "durable a second": durable, "ratio": durable / plain}


SITUATIONS = {
    "snapshot": partial(run, situation="snapshot", batch=500, ages=(0, 5000, 50_000)),
    "rush": partial(run, situation="rush"),
    "consumers": consumers,
    "durable-history": partial(run, situation="history", way="durable", ages=(0, 1000, 5000)),
    "durable-snapshot": partial(run, situation="snapshot", way="durable", ages=(0, 1000, 5000)),
    "durable-tasks": partial(consumers, way="durable"),
    "durable-gevent": gevent,
}


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("situations", nargs="*", metavar="SITUATION", help=", ".join(SITUATIONS))
    parser.add_argument("--database", choices=SERVERS, default="postgresql")
    parser.add_argument("--rounds", type=int, default=3)
    options = parser.parse_args()
    if set(options.situations) - SITUATIONS.keys():
        parser.error(f"the situations are {', '.join(SITUATIONS)}")
    for name in options.situations or SITUATIONS:
        print(name, flush=True)
        rounds = [SITUATIONS[name](options.database) for _ in range(options.rounds)]
        for figure in rounds[0]:
            values = [each[figure] for each in rounds]
            spread = f"({min(values):,.2f} to {max(values):,.2f})"
            print(f"  {figure:26}{median(values):10,.2f} {spread}", flush=True)


if __name__ == "__main__":
    main()
