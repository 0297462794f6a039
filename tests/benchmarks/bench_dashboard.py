"""How the dashboard's time and number of queries change with the size of the tables.

    python -m tests.benchmarks.bench_dashboard [--rows 300000,3000000] [--rounds 25]

The outbox and the table of deliveries each get that many rows: 90% finished over the last day, 8% waiting, 1%
retrying and 1% dead. The deliveries belong to three consumers. It needs PostgreSQL. The fastest round is printed.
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
from django.test.utils import CaptureQueriesContext, setup_databases, teardown_databases

from django_outbox.models import Destination, RelayProcess
from tests.support.bulk_rows import fill, text

DASHBOARD = "/admin/django_outbox/outboxmessage/dashboard/"
_DELIVERIES = """
INSERT INTO django_outbox_delivery (destination_id, message_id, topic, status, attempts, finished_at)
SELECT (%s::bigint[])[1 + n %% 3], gen_random_uuid(), 'invoice.issued',
    CASE WHEN n %% 100 < 90 THEN 'done' WHEN n %% 100 < 99 THEN 'pending' ELSE 'dead' END,
    (n %% 100 >= 98)::int, CASE WHEN n %% 100 NOT BETWEEN 90 AND 98 THEN now() END
FROM generate_series(1, %s) AS n
"""


def grow(rows: int, destinations: list[int]) -> None:
    finished = rows * 90 // 100
    spread = f"statement_timestamp() - interval '1 day' * (1 - n::float / {finished})"
    fill(finished, text("n"), status="'published'", published_at=spread, attempts="1")
    fill(rows * 8 // 100, text("n"))
    fill(rows // 100, attempts="1", available_at="now() + interval '1 hour'", last_error="'nack'")
    fill(rows // 100, status="'dead'", attempts="10", last_error="'error ' || n % 7")
    with connection.cursor() as cursor:
        cursor.execute(_DELIVERIES, [destinations, rows])
        cursor.execute("VACUUM ANALYZE django_outbox_outboxmessage, django_outbox_delivery")


def measure(client: Client, rounds: int, verbose: bool) -> tuple[float, int]:
    seconds = []
    for _ in range(rounds):
        began = time.perf_counter()
        with CaptureQueriesContext(connection) as queries:
            assert client.get(DASHBOARD).status_code == 200
        seconds.append(time.perf_counter() - began)
    for query in queries if verbose else ():
        print(f"  {query['time']} s  {' '.join(query['sql'].split())[:110]}")
    return min(seconds), len(queries)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rows", default="300000,3000000")
    parser.add_argument("--rounds", type=int, default=25)
    parser.add_argument("--verbose", action="store_true", help="Print the time of each query.")
    options = parser.parse_args()
    made = setup_databases(
        verbosity=0, interactive=False, aliases={"postgresql", "default"}, serialized_aliases=()
    )
    try:
        client = Client()
        client.force_login(User.objects.create_superuser("operator"))
        RelayProcess.objects.create(name="host:1")
        destinations = [Destination.objects.create(name=f"consumer {n}").pk for n in range(3)]
        stored, first = 0, None
        for rows in map(int, options.rows.split(",")):
            grow(rows - stored, destinations)
            seconds, queries = measure(client, options.rounds, options.verbose)
            stored, first = rows, first or seconds
            print(
                f"{rows:>10,} rows: {seconds * 1000:6.0f} ms, {queries} queries, {seconds / first:.2f} times the first",
                flush=True,
            )
    finally:
        connections.close_all()
        teardown_databases(made, verbosity=0)


if __name__ == "__main__":
    main()
