"""Events between two services through the durable inbox, compared with a plain Celery task.

    uv run python -m tests.benchmarks.bench_services [--rounds 3] [--reuse]

Each service has its own PostgreSQL database. The sender commits ten events a second about 500 aggregates,
and ``outbox_relay`` or ``transaction.on_commit()`` sends them through RabbitMQ. The receiver is a prefork
worker with four processes, whose task inserts a row. ``--reuse`` keeps Celery's connections open.

The figures are the delay until the effect, and the processor time for one event in the receiver's main process
and in all of its processes. The servers are not counted. The last figure is the rate at which the receiver
handles a backlog that has waited in RabbitMQ. Run this on a Linux machine that does nothing else.
"""

import argparse
import json
import os
import subprocess
import sys
import warnings
from contextlib import ExitStack, contextmanager
from statistics import median

import pika
import psycopg

from tests.benchmarks.bench_traffic import WAYS, empty_database, report
from tests.benchmarks.processor import own_ms, processor_ms
from tests.support.services import AMQP_URL
from tests.support.threads import wait_until

QUEUE = f"bench_services_{os.getpid()}"
PROJECT = "tests.benchmarks.services_project"
WORKER = ("celery", "-A", PROJECT, "-q", "worker", "-c4", "--without-mingle", "--without-gossip")
RATE = 10
WARM_UP = 40


class Service:
    def __init__(self, service, way, options, stack):
        url = stack.enter_context(empty_database("postgresql", f"{QUEUE}_{service}"))
        self.database = stack.enter_context(psycopg.connect(url, autocommit=True))
        given = {"service": service, "way": way, "queue": QUEUE, "broker": AMQP_URL}
        self._environment = os.environ | {
            "DJANGO_SETTINGS_MODULE": "tests.benchmarks.services_settings",
            "DATABASE_URL": url,
            "BENCH_RUN": json.dumps(given | vars(options)),
            "C_FORCE_ROOT": "1",
            "PYTHONWARNINGS": "ignore",
        }
        self.run("django", "migrate")

    def run(self, *arguments):
        with self.running(*arguments) as process:
            assert process.wait() == 0, arguments

    @contextmanager
    def running(self, *arguments):
        command = [sys.executable, "-m", *map(str, arguments)]
        if arguments[0] == "django":
            command.append("--verbosity=0")
        with subprocess.Popen(command, env=self._environment, stdout=subprocess.DEVNULL) as process:
            try:
                yield process
            finally:
                process.terminate()

    def ask(self, sql):
        return self.database.execute(sql).fetchone()[0]

    def take_effects(self, number):
        """Wait for this many effects, and remove them. Return when each was sent, and when it was done."""
        wait_until(lambda: self.ask("SELECT count(*) FROM effect") >= number, "all ran", every=0.3)
        rows = self.database.execute("DELETE FROM effect RETURNING *").fetchall()
        assert len(rows) == number, "an effect was repeated"
        return rows


def delete_queues():
    with pika.BlockingConnection(pika.URLParameters(AMQP_URL)) as connection:
        channel = connection.channel()
        retries = [f".retry.{seconds}s" for seconds in (1, 10, 60, 300)]
        for end in ("", ".sender", ".receiver", ".dead", *retries):
            channel.queue_delete(QUEUE + end)
            channel.exchange_delete(QUEUE + end)


def steady(sender, receiver, events):
    with receiver.running(*WORKER) as worker:
        sender.run(PROJECT, WARM_UP, RATE)
        receiver.take_effects(WARM_UP)
        main_before = own_ms(worker.pid)
        all_before = processor_ms(worker.pid)
        sender.run(PROJECT, events, RATE)
        effects = receiver.take_effects(events)
        return {
            "median ms": 1000 * median(done_at - sent_at for sent_at, done_at in effects),
            "main cpu ms": (own_ms(worker.pid) - main_before) / events,
            "cpu ms": (processor_ms(worker.pid) - all_before) / events,
        }


def backlog_rate(sender, receiver, way, events):
    sender.run(PROJECT, events, 0)
    if way == "outbox":
        pending = "SELECT count(*) FROM django_outbox_outboxmessage WHERE status = 'pending'"
        wait_until(lambda: not sender.ask(pending), "the relay has published everything")
    with receiver.running(*WORKER):
        times = [done_at for _, done_at in receiver.take_effects(events)]
    return events / (max(times) - min(times))


def run(way, options):
    """Return the figures of one run, which has its own databases, queues and processes."""
    with ExitStack() as stack:
        stack.callback(delete_queues)
        sender = Service("sender", way, options, stack)
        receiver = Service("receiver", way, options, stack)
        sender.database.execute("CREATE TABLE invoice (number int)")
        receiver.database.execute("CREATE TABLE effect (sent_at float, done_at float)")
        if way == "outbox":
            receiver.run("django", "outbox_topology")
            stack.enter_context(sender.running("django", "outbox_relay"))
        figures = steady(sender, receiver, options.seconds * RATE)
        return figures | {"backlog /s": backlog_rate(sender, receiver, way, options.backlog)}


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=int, default=10, help="how long the steady traffic lasts")
    parser.add_argument("--backlog", type=int, default=1000, help="its number of events")
    parser.add_argument("--reuse", action="store_true", help="set CELERY_DB_REUSE_MAX")
    options = parser.parse_args()
    warnings.filterwarnings("ignore", "BlockingConnection")
    report([{way: run(way, options) for way in WAYS} for _ in range(options.rounds)])


if __name__ == "__main__":
    main()
