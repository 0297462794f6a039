"""What a limited consumer and a limited task cost on PostgreSQL, beside a small and a large backlog.

    python -m tests.benchmarks.bench_limits

One worker runs at ``max_rate="20/s"`` for five seconds. It then looks for work while the lane is postponed.
"""

from __future__ import annotations

import os
import time
from statistics import median
from timeit import repeat

import django

os.environ.setdefault("DJANGO_SETTINGS_MODULE", "tests.settings")
django.setup()

from django.conf import settings
from django.db import connection
from django.test.utils import override_settings, setup_databases, teardown_databases

from django_outbox.consumers import consumer
from django_outbox.deliveries.source import DatabaseSource
from django_outbox.django_tasks import task_options
from django_outbox.django_tasks.running import register_consumer
from django_outbox.exceptions import PostponeConsumer
from django_outbox.transports import Worker
from tests.support.deliveries import SETTINGS, send
from tests.support.limits import claimer, publish
from tests.support.tables import empty_tables
from tests.support.tasks import task

override_settings(
    OUTBOX={**settings.OUTBOX, "PUBLISHERS": SETTINGS["PUBLISHERS"]},
    TASKS={"default": {"BACKEND": "django_outbox.django_tasks.OutboxBackend"}},
).enable()

CALLS = 100
starts, queries = [], []
COPY = """
WITH copies AS (
    INSERT INTO django_outbox_outboxmessage (message_id, topic, payload, size, status, published_at)
    SELECT gen_random_uuid(), topic, payload, size, status, published_at
    FROM django_outbox_outboxmessage, generate_series(2, %s) RETURNING message_id
)
INSERT INTO django_outbox_delivery (destination_id, message_id, topic, size, queue, niceness)
SELECT destination_id, copies.message_id, topic, size, queue, niceness FROM django_outbox_delivery, copies
"""


@consumer("order.#", name="export", max_rate="20/s", max_concurrency=2)
def note(message):
    starts.append((time.monotonic(), time.process_time(), len(queries)))
    if len(starts) > CALLS:
        raise PostponeConsumer(3600)


@task
@task_options(max_rate="20/s", max_concurrency=2)
def export():
    note(None)


def count(execute, *arguments):
    queries.append(None)
    return execute(*arguments)


def measure(name, enqueue, backlog):
    empty_tables(), starts.clear(), enqueue(), publish()
    with connection.cursor() as cursor:
        cursor.execute(COPY, [backlog])
        cursor.execute("ANALYZE")
    own = claimer()
    with connection.execute_wrapper(count):
        Worker(DatabaseSource(own)).run(max_messages=CALLS + 1)
        own.claim(1, 0)
        before, looks = len(queries), repeat(lambda: own.claim(1, 0), number=1, repeat=100)
    own.close()
    seconds, processor, made = ((b - a) / CALLS for a, b in zip(starts[0], starts[-1], strict=True))
    print(
        f"{name}, {backlog:,}: {1 / seconds:.1f}/s, {made:.1f} queries and {1000 * processor:.1f} ms"
        f" a start; waiting: {(len(queries) - before) / 100:.1f} queries, {1000 * median(looks):.2f} ms",
        flush=True,
    )


def main():
    databases = setup_databases(verbosity=0, interactive=False, aliases={"default", "postgresql"})
    try:
        register_consumer()
        for name, enqueue in [("consumer", lambda: send(0)), ("task", export.enqueue)]:
            for backlog in (1_000, 100_000):
                measure(name, enqueue, backlog)
    finally:
        connection.close()
        teardown_databases(databases, verbosity=0)


if __name__ == "__main__":
    main()
