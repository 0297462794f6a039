"""What several outboxes and one event cost, on a PostgreSQL server of the benchmark's own.

    python -m tests.benchmarks.bench_outboxes idle [--outboxes 1 4 32] [--celery]
    python -m tests.benchmarks.bench_outboxes event

- ``idle``: the connections, statements and new connections in one minute without messages, of
  ``outbox_consume --relay``, or of beat and a Celery worker with two processes.
- ``event``: the statements, WAL and table space of 3,000 events with a payload of 300 bytes, each in its own
  transaction, for one consumer that does nothing. The rates come from a second run without the server's
  log, and with ``fsync``. The consuming rate is that of ``outbox_consume --relay`` on the backlog.

Statements are counted in the server's log, and include BEGIN and COMMIT.
"""

import argparse
import os
import re
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path

from tests.sharded.project import Project, migrated_server
from tests.support.redis_server import RedisServer
from tests.support.threads import wait_until

EVENTS = 3000
ENQUEUE = f"""
import os, time
began = time.monotonic()
for _ in range({EVENTS}):
    with transaction.atomic():
        enqueue("order.viewed", {{"text": os.urandom(144).hex()}})
print({EVENTS} / (time.monotonic() - began))
"""


def logged(server, start):
    """Return the statements and the new connections in the log since this position."""
    text = server.log.read_bytes()[start:]
    return len(re.findall(rb"LOG:  (statement|execute)", text)), text.count(
        b"connection authorized"
    )


def idle(server, folder, number, uses_celery):
    aliases = ["default", *(f"shard{each}" for each in range(1, number))]
    with Project(server, folder, aliases) as project:
        if uses_celery:
            redis = RedisServer(folder)
            project.callback(redis.stop)
            project.env["BROKER"] = redis.url
            project.outbox["CELERY"] = {"APP": "tests.sharded.celery_app:app"}
            project.start("celery -A tests.sharded.celery_app beat")
            project.start("celery -A tests.sharded.celery_app worker -c 2 --without-mingle")
        else:
            project.start("django outbox_consume --relay")
        running = "SELECT 1 FROM django_outbox_relayprocess"
        wait_until(lambda: project.query(aliases[-1], running), "it runs", 1, 120)
        time.sleep(20)
        start = server.log.stat().st_size
        time.sleep(60)
        statements, connects = logged(server, start)
        sql = "SELECT count(*) - 1 FROM pg_stat_activity WHERE backend_type = 'client backend'"
        kept = min(server.query(sql)[0][0] for _ in range(50))
        print(f"{number} outboxes: {kept} open, {statements} statements, {connects} connects")


def consume(project):
    """Work off the backlog, and return the events per second."""
    project.manage("outbox_consume --relay --once")
    sql = """
        SELECT count(*), extract(epoch FROM max(processed_at)
            - (SELECT min(published_at) FROM django_outbox_outboxmessage))
        FROM django_outbox_processedmessage
    """
    [(count, seconds)] = project.query("default", sql)
    assert count == EVENTS
    return count / float(seconds)


def event(server, folder):
    size, position = "SELECT pg_database_size('default')", "SELECT pg_current_wal_lsn() - '0/0'"
    with Project(server, folder, ["default"]) as project:
        [[(before,)], [(wal,)]] = map(server.query, (size, position))
        for name, work in (
            ("enqueue", lambda: project.python(ENQUEUE)),
            ("consume", lambda: consume(project)),
        ):
            start = server.log.stat().st_size
            work()
            print(f"{name}: {logged(server, start)[0] / EVENTS:.2f} statements")
        print(f"WAL: {(server.query(position)[0][0] - wal) / EVENTS:.0f} bytes")
        print(f"tables, not vacuumed: {(server.query(size)[0][0] - before) / EVENTS:.0f} bytes")


def rates(server, folder):
    with Project(server, folder, ["default"]) as project:
        written = float(project.python(ENQUEUE))
        print(f"enqueued: {written:.0f}/s, consumed: {consume(project):.0f}/s")
        print(f"load average: {os.getloadavg()[0]:.1f} on {os.cpu_count()} cores")


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("what", choices=["idle", "event"])
    parser.add_argument("--outboxes", nargs="+", type=int, default=[1, 4, 32])
    parser.add_argument("--celery", action="store_true")
    arguments = parser.parse_args()
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        logging = "log_statement=all", "log_connections=on", "max_connections=300"
        with migrated_server(folder, *logging) as server:
            for number in arguments.outboxes if arguments.what == "idle" else ():
                idle(server, folder, number, arguments.celery)
            if arguments.what == "event":
                event(server, folder)
        if arguments.what == "event":
            with migrated_server(folder, "fsync=on", "synchronous_commit=on") as server:
                rates(server, folder)


if __name__ == "__main__":
    main()
