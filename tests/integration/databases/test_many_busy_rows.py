"""When many messages are backing off, a claim searches for its candidates' aggregates."""

from __future__ import annotations

import random
from dataclasses import replace
from datetime import timedelta
from itertools import product

import pytest
from django.db import connection

from django_outbox.databases import claims
from django_outbox.databases.clock import read_clock
from django_outbox.messages.routing import NO_TOPIC, TopicSelection
from django_outbox.models import OutboxMessage
from tests.support.bulk_rows import fill, text
from tests.support.databases import on_databases
from tests.support.plans import measuring_work
from tests.support.rows import LIMITS

pytestmark = on_databases("postgresql", "sqlite")

LATER = "'2999-01-01 00:00:00'"


@pytest.mark.slow
@pytest.mark.parametrize("are_unroutable", [False, True])
def test_the_work_of_a_claim_does_not_grow_with_the_messages_that_back_off(
    database, are_unroutable
):
    limits = replace(LIMITS, unroutable_apart=are_unroutable, blocking=TopicSelection.only(["#"]))
    columns = {"unroutable_at": "'2020-01-01 00:00:00'"} if are_unroutable else {}
    if database.vendor == "postgresql":
        with connection.cursor() as cursor:
            cursor.execute(f"VACUUM ANALYZE {database.table}")
        for _ in range(8):  # The server keeps the plans that it made for the empty table.
            database.claim(limits, "idle")
            database.seconds_until_due(limits)

    def work_after_adding(count, prefix):
        fill(count, f"'{prefix}' || {text('n')}", attempts="1", available_at=LATER, **columns)
        fill(1, f"'{prefix}1'")  # This message is blocked.
        fill(1, f"'{prefix}-free'")
        with measuring_work() as work:
            database.seconds_until_due(limits)
            database.claim(limits, "host:1")
        leased = OutboxMessage.objects.filter(lease_token__isnull=False)
        assert [row.aggregate_id for row in leased] == [f"{prefix}-free"]
        leased.delete()
        return work[0]

    few, many = work_after_adding(5000, "a"), work_after_adding(16_000, "b")
    assert 0 < many < 1.2 * few


@pytest.mark.thorough
def test_searching_selects_the_same_rows_as_the_sets(database, monkeypatch):
    rng, now = random.Random(23), read_clock(database.alias)
    fill(900)
    rows = list(OutboxMessage.objects.order_by("id"))
    for row in rows:
        row.aggregate_type, row.aggregate_id = rng.choice("ab"), str(rng.randrange(90))
        row.topic = rng.choice(["one", "two", "loose", "blocking"])
        row.attempts = rng.choice([0, 1])
        row.status = "dead" if rng.random() < 0.1 else "pending"
        row.unroutable_since = now if rng.random() < 0.4 else None
        row.available_at = now + timedelta(hours=rng.choice([-2, -1, 1]))
    changed = ["aggregate_type", "aggregate_id", "topic", "attempts", "status"]
    OutboxMessage.objects.bulk_update(rows, [*changed, "unroutable_since", "available_at"])

    def claimable_ids(limits, **constants):
        with monkeypatch.context() as patch, database.rolled_back():
            for name, value in constants.items():
                patch.setattr(claims, name, value)
            claims.claimable.cache_clear()
            batch = database.claim(limits, "host:1")
        claims.claimable.cache_clear()
        return [each.row_id for each in batch.claimed]

    for apart, unordered, blocking in product(
        [False, True],
        [NO_TOPIC, TopicSelection.only(["loose"])],
        [NO_TOPIC, TopicSelection.only(["blocking"])],
    ):
        limits = replace(
            LIMITS, rows=1000, unroutable_apart=apart, unordered=unordered, blocking=blocking
        )
        expected = claimable_ids(limits)
        assert 50 < len(expected) < 500
        assert claimable_ids(limits, MANY_BUSY_ROWS=0) == expected
        # Some searches are cut short, and some candidates are not searched for at all.
        small = {"MANY_BUSY_ROWS": 0, "ROWS_PER_SEARCH": 2, "SEARCHED_CANDIDATES": -700}
        assert claimable_ids(limits, **small) == expected
