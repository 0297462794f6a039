"""How long the requests of a bulk action take on a large table.

    python -m tests.benchmarks.bench_bulk [--rows 1000000] [--steps 5]

All messages are dead. The benchmark opens the confirmation page, confirms, and does some steps, first for a
filter that matches every message and then for one that matches none. It needs PostgreSQL.
"""

from __future__ import annotations

import argparse
import os
import time

import django

os.environ.setdefault("DJANGO_SETTINGS_MODULE", "tests.settings")
django.setup()

from django.contrib.auth.models import User
from django.db import connection, connections
from django.test import Client
from django.test.utils import setup_databases, setup_test_environment, teardown_databases

from django_outbox.models import AuditEntry
from tests.support.bulk_rows import fill

ACT = "/admin/django_outbox/outboxmessage/act/requeue/"


def timed(client: Client, name: str, address: str, form: dict):
    began = time.perf_counter()
    answer = client.post(address, form)
    seconds, entry = time.perf_counter() - began, AuditEntry.objects.last()
    print(f"  {name:<14}{seconds:6.2f} s  {entry.count if entry else 0:>9,} changed", flush=True)
    return answer


def measure(client: Client, filters: str, steps: int) -> None:
    print(filters)
    timed(client, "cold page", ACT, {"filters": filters})
    page = timed(client, "confirmation", ACT, {"filters": filters})
    form = {**dict(page.context["chosen"].fields()), "confirmed": "1", "reason": "benchmark"}
    address = timed(client, "first step", ACT, form)["Location"]
    for _ in range(steps if "/progress/" in address else 0):
        if timed(client, "step", address, {"script": "1"}).json()["is_over"]:
            break


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rows", type=int, default=1_000_000)
    parser.add_argument("--steps", type=int, default=5)
    options = parser.parse_args()
    setup_test_environment()
    databases = setup_databases(
        0, False, aliases={"postgresql", "default"}, serialized_aliases=set()
    )
    try:
        fill(options.rows, status="'dead'", attempts="10", last_error="'error ' || n % 7")
        with connection.cursor() as cursor:
            cursor.execute("ANALYZE django_outbox_outboxmessage")
        client = Client()
        client.force_login(User.objects.create_superuser("benchmark"))
        for filters in ("?state=dead", "?state=dead&error=absent"):
            measure(client, filters, options.steps)
    finally:
        connections.close_all()
        teardown_databases(databases, 0)


if __name__ == "__main__":
    main()
