"""The children of bench_deliveries and bench_growth: processes that run ``outbox_relay`` and ``outbox_consume``."""

from __future__ import annotations

import json
import os
import resource
import threading
import time
from datetime import timedelta
from importlib import import_module
from io import StringIO
from types import SimpleNamespace

from django.core.management import call_command
from django.db import connection, transaction
from django.db.backends.utils import CursorWrapper
from django.test import override_settings

from django_outbox.consumers import consumer
from django_outbox.databases.claims import MESSAGE_COLUMNS, Lease
from django_outbox.deliveries import vendors
from django_outbox.deliveries.dispatch import CLAIM_SECONDS
from tests.support.children import Say

#: The effect of every message and task. Its times show the rate without the start of the process.
SINK = "CREATE TABLE sink (number int, at timestamptz DEFAULT clock_timestamp())"


def insert(*numbers: int) -> None:
    with connection.cursor() as cursor:
        cursor.execute("INSERT INTO sink (number) SELECT unnest(%s::int[])", [list(numbers)])


def declare(way: str, say: Say = print) -> None:
    """Declare the consumer ``bench``. A number after ``way`` adds that many consumers of other topics."""
    way, _, others = way.partition(" ")
    for number in range(int(others or 0)):
        consumer(f"other.{number}", name=f"other-{number}")(print)
    if way == "single":
        consumer("a.b", name="bench")(lambda message: insert(message.payload["n"]))
    elif way == "batch":
        consumer("a.b", name="bench", batch=100)(
            lambda messages: insert(*[each.payload["n"] for each in messages])
        )
    elif way == "computing":
        consumer("a.b", name="bench")(
            lambda message: (sum(range(10**6)), insert(message.payload["n"]))
        )
    elif way == "clock":
        consumer("a.b", name="bench")(lambda message: say(repr(time.monotonic())))


def consume_without_worker() -> None:
    """Run only the statements that batches of 100 need. No message objects are built."""
    vendors.claimed_deliveries = lambda rows, token: rows
    store, lanes, surveyed = vendors.store_for(), [], 0.0
    store.database.prepare_inbox(is_on=True)
    while True:
        if not lanes or time.monotonic() > surveyed + CLAIM_SECONDS:
            lanes, surveyed = store.survey("consumer", ["bench"]).lanes, time.monotonic()
        lease = Lease.new(timedelta(minutes=1), "bench")
        rows = store.claim_batch(lanes[0], 100, 10**7, lease) if lanes else []
        if not rows:
            lanes = []
            time.sleep(0.002)
            continue
        messages = [row[-len(MESSAGE_COLUMNS) :] for row in rows]
        with transaction.atomic():
            store.database.insert_new("bench", [{"message_id": each[0]} for each in messages])
            insert(*[json.loads(each[1])["n"] for each in messages])
            store.finish(
                [SimpleNamespace(id=row[0], token=lease.token, failures=0) for row in rows]
            )


def command(say: Say, outbox: str, way: str, *arguments: str) -> None:
    """Run a command. If it ends by itself, say the process's largest size in MiB."""
    override_settings(OUTBOX=json.loads(outbox)).enable()
    declare(way, say)
    if way == "bare":
        threading.Thread(target=consume_without_worker, daemon=True).start()
    if way == "tasks":
        import_module("tests.benchmarks.delivered_tasks")

    say("started")
    call_command(*arguments, stdout=StringIO(), stderr=StringIO(), verbosity=0)
    say(str(resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / 1024))


def counted_command(say: Say, path: str, *arguments: str) -> None:
    """Run a command, and append one byte to the file for each statement that it sends."""
    file, execute = os.open(path, os.O_WRONLY | os.O_APPEND), CursorWrapper.execute

    def counting(self, sql, params=None):
        os.write(file, b"." * len(sql.split("; ")))
        return execute(self, sql, params)

    CursorWrapper.execute = counting
    command(say, *arguments)
