"""What an event costs in Celery's workers beside a backup, in a rush, and with 200 consumers.

    uv run python -m tests.benchmarks.bench_pressure [snapshot] [rush] [consumers] [--rounds 3] [--database mariadb]

Each event is about a new aggregate, and has two consumers. Every run starts its own database server and
Redis, and needs Linux. The processor time includes the servers and the producer.
"""

import argparse
import json
import os
import subprocess
import sys
import tempfile
from contextlib import ExitStack
from pathlib import Path
from statistics import median

from tests.support.database_servers import MariaDBServer, PostgreSQLServer
from tests.support.redis_server import RedisServer

SERVERS = {"postgresql": PostgreSQLServer, "mariadb": MariaDBServer}


def run(database, situation, topics=1, batch=None):
    with ExitStack() as stack:
        folder = stack.enter_context(tempfile.TemporaryDirectory())
        redis = RedisServer(Path(folder))
        stack.callback(redis.stop)
        given = {"way": "outbox", "situation": situation, "topics": topics, "batch": batch}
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


def consumers(database):
    few, many = (run(database, "consumers", topics)["processor ms"] for topics in (1, 100))
    return {"processor ms with 2": few, "processor ms with 200": many, "ratio": many / few}


SITUATIONS = {
    "snapshot": lambda database: run(database, "snapshot", batch=500),
    "rush": lambda database: run(database, "rush"),
    "consumers": consumers,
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
