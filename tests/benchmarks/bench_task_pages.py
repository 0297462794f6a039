"""The time and the number of queries of the admin's pages, with few calls and with very many.

    python -m tests.benchmarks.bench_task_pages [--calls 500000] [--due 16]

The small project has 2 tasks and 1,000 calls, and the large one has 200 tasks in 5 queues. Of the calls, 1%
each are dead, retrying, discarded and scheduled, ``--due`` percent are due, and the rest have succeeded. The
fastest round is printed. For MariaDB, set TEST_DEFAULT_DATABASE=mysql.
"""

from __future__ import annotations

import argparse
import json
import os
import time
from datetime import timedelta

import django

os.environ.setdefault("DJANGO_SETTINGS_MODULE", "tests.settings")
django.setup()

from django.contrib.auth.models import User
from django.db import connection, connections
from django.http import HttpResponse
from django.test import Client, override_settings
from django.test.utils import CaptureQueriesContext, setup_databases, teardown_databases
from django.utils import timezone

from django_outbox.models import Destination, OutboxMessage
from tests.support.bulk_rows import fill
from tests.support.stored_deliveries import PUBLISHERS

LIST = "/admin/django_outbox/outboxmessage/"
PAGES = {
    "Dashboard": "dashboard/",
    "Consumers and tasks": "consumers/",
    "One task's due calls": "consumers/task/?name=shop.t1&state=due",
    "Dead letters": "dead-letters/",
    "All messages": "",
    "Dead messages": "?state=dead",
    "Due messages": "?state=ready",
    "Handled messages": "?state=handled",
    "Confirm a requeue": "act/requeue/?state=dead",
    "Confirm a discard": "act/discard/?state=waiting&task=shop.t1",
}
_DELIVERIES = """
INSERT INTO django_outbox_delivery
    (destination_id, message_id, topic, queue, status, attempts, last_error, available_at, finished_at)
SELECT %s, message_id, topic, causation_id, %s, %s, %s, %s, %s FROM django_outbox_outboxmessage WHERE id > %s
"""


def grow(calls: int, tasks: int, due: int) -> None:
    runner, _ = Destination.objects.get_or_create(name="celery-tasks")
    now, later = (
        connection.ops.adapt_datetimefield_value(timezone.now() + timedelta(days=days))
        for days in (-0.01, 1)
    )
    payload = json.dumps({"queue_name": "q0", "call": "x" * 1000})
    call = {
        "kind": "'durable_task'",
        "topic": f"CONCAT('durable-task.shop.t', MOD(n, {tasks}))",
        "payload": f"'{payload}'",
        "causation_id": f"CONCAT('q', MOD(MOD(n, {tasks}), 5))",
    }
    with connection.cursor() as cursor:
        for percent, *columns in [
            (1, "dead", 1, "KeyError", now, now),
            (1, "discarded", 0, "", now, now),
            (96 - due, "done", 1, "", now, now),
            (1, "pending", 1, "OSError", later, None),
            (due, "pending", 0, "", now, None),
        ]:
            last = OutboxMessage.objects.order_by("id").values_list("id", flat=True).last() or 0
            fill(calls * percent // 100, status="'published'", published_at=f"'{now}'", **call)
            cursor.execute(_DELIVERIES, [runner.pk, *columns, last])
        fill(calls // 100, available_at=f"'{later}'", **call)
        analyze = "VACUUM ANALYZE" if connection.vendor == "postgresql" else "ANALYZE TABLE"
        cursor.execute(f"{analyze} django_outbox_outboxmessage, django_outbox_delivery")


def fetch(client: Client, path: str) -> HttpResponse:
    if path.startswith("act/"):
        return client.post(LIST + path, {"filters": path.partition("?")[2]})
    return client.get(LIST + path)


def measure(client: Client, rounds: int, verbose: bool) -> None:
    for name, path in PAGES.items():
        seconds = []
        for _ in range(rounds):
            began = time.perf_counter()
            with CaptureQueriesContext(connection) as queries:
                assert fetch(client, path).status_code == 200
            seconds.append(time.perf_counter() - began)
        print(f"  {name:<22}{min(seconds) * 1000:6.0f} ms, {len(queries)} queries", flush=True)
        for query in queries if verbose else ():
            if float(query["time"]) > 0.1:
                print(f"    {query['time']} s  {' '.join(query['sql'].split())[:110]}")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--calls", type=int, default=500_000)
    parser.add_argument("--due", type=int, default=16)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--verbose", action="store_true", help="Print the slow queries.")
    options = parser.parse_args()
    aliases = {connection.vendor, "default"}
    made = setup_databases(verbosity=0, interactive=False, aliases=aliases, serialized_aliases=())
    try:
        with override_settings(OUTBOX={"PUBLISHERS": PUBLISHERS}):
            client = Client()
            client.force_login(User.objects.create_superuser("operator"))
            for calls, tasks in [(1_000, 2), (options.calls - 1_000, 200)]:
                grow(calls, tasks, options.due)
                print(f"{OutboxMessage.objects.count():,} calls of {tasks} tasks")
                measure(client, options.rounds, options.verbose)
    finally:
        connections.close_all()
        teardown_databases(made, verbosity=0)


if __name__ == "__main__":
    main()
