"""The relay's claim on PostgreSQL beside 200,000 messages of a paused topic.

    python -m tests.benchmarks.bench_pauses

It prints the median time of a claim of 100 ordered messages: without any regard to pauses, with no pause, with a
pause that holds nothing back, and beside the paused backlog. It also prints how long parking and restoring take.
"""

from __future__ import annotations

import os
import time
from statistics import median

import django

os.environ.setdefault("DJANGO_SETTINGS_MODULE", "tests.settings")
django.setup()

from dataclasses import replace

from django.db import connection
from django.test.utils import setup_databases, teardown_databases

from django_outbox.conf import outbox_settings
from django_outbox.databases import database_for
from django_outbox.messages.batches import Published
from django_outbox.messages.routing import EVERY_TOPIC, NO_TOPIC
from django_outbox.models import Pause
from django_outbox.operations.pauses import pause, resume
from django_outbox.relay.claim import limits_of
from django_outbox.relay.gate import PauseGate


def insert(topic, count, aggregates):
    with connection.cursor() as cursor:
        cursor.execute(
            "INSERT INTO django_outbox_outboxmessage"
            " (message_id, topic, payload, size, aggregate_type, aggregate_id, available_at)"
            " SELECT gen_random_uuid(), %s, '{}', 2, %s, n %% %s, clock_timestamp()"
            " FROM generate_series(1, %s) AS n",
            [topic, topic, aggregates, count],
        )
        cursor.execute("ANALYZE django_outbox_outboxmessage")


def claims(name, claim, limits):
    insert("free", 2000, 2000)
    times = []
    for _ in range(20):
        began = time.perf_counter()
        batch = claim(limits, "bench")
        times.append(time.perf_counter() - began)
        assert [each.message.topic for each in batch.claimed] == ["free"] * 100
        settled = {each.row_id: Published() for each in batch.claimed}
        database_for("default").settle(batch.token, settled)
    print(f"claim, {name}: {1000 * median(times):.1f} ms", flush=True)


def move_all(name, gate, limits):
    began = time.perf_counter()
    gate.look_again()
    while gate.claim(replace(limits, topics=NO_TOPIC), "bench") or gate.has_more:
        pass
    print(f"{name}: {time.perf_counter() - began:.1f} s", flush=True)


def main():
    databases = setup_databases(verbosity=0, interactive=False, aliases={"default", "postgresql"})
    try:
        database = database_for("default")
        gate = PauseGate(database)
        limits = replace(limits_of(outbox_settings(), EVERY_TOPIC), rows=100)
        claims("ignoring pauses", database.claim, limits)
        claims("no pause", gate.claim, limits)
        pause(topic="held", by="bench", reason="measuring")
        gate.look_again()
        claims("an empty pause", gate.claim, limits)
        insert("held", 200_000, 50_000)
        move_all("parking", gate, limits)
        claims("200,000 paused", gate.claim, limits)
        resume(topic="held", by="bench")
        move_all("restoring", gate, limits)
        assert not Pause.objects.exists()
    finally:
        connection.close()
        teardown_databases(databases, verbosity=0)


if __name__ == "__main__":
    main()
