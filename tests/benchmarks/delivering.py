"""The children of bench_deliveries: processes that run ``outbox_relay`` and ``outbox_consume``."""

from __future__ import annotations

import json
import resource
import time
from importlib import import_module
from io import StringIO

from django.core.management import call_command
from django.db import connection
from django.test import override_settings

from django_outbox.consumers import consumer
from tests.support.children import Say

#: The effect of every message and task. Its times show the rate without the start of the process.
SINK = "CREATE TABLE sink (number int, at timestamptz DEFAULT clock_timestamp())"


def insert(*numbers: int) -> None:
    with connection.cursor() as cursor:
        cursor.execute("INSERT INTO sink (number) SELECT unnest(%s::int[])", [list(numbers)])


def declare(way: str, say: Say = print) -> None:
    """Declare the consumer ``bench``."""
    if way == "single":
        consumer("a.b", name="bench")(lambda message: insert(message.payload["n"]))
    elif way == "batch":
        consumer("a.b", name="bench", batch=100)(
            lambda messages: insert(*[each.payload["n"] for each in messages])
        )
    elif way == "clock":
        consumer("a.b", name="bench")(lambda message: say(repr(time.monotonic())))


def command(say: Say, outbox: str, way: str, *arguments: str) -> None:
    """Run a command. If it ends by itself, say the process's largest size in MiB."""
    override_settings(OUTBOX=json.loads(outbox)).enable()
    declare(way, say)
    if way == "tasks":
        import_module("tests.benchmarks.delivered_tasks")

    say("started")
    call_command(*arguments, stdout=StringIO(), stderr=StringIO(), verbosity=0)
    say(str(resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / 1024))
