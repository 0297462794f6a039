"""Beside many dead messages, claims and lists look up the aggregates of their own rows."""

from __future__ import annotations

import random
from dataclasses import replace
from datetime import timedelta
from itertools import product

import pytest
from django.db import connection

from django_outbox.causes import Cause
from django_outbox.conf import outbox_settings
from django_outbox.databases import claims
from django_outbox.databases.clock import read_clock
from django_outbox.messages.routing import EVERY_TOPIC
from django_outbox.models import OutboxMessage
from django_outbox.operations.messages.states import with_state
from django_outbox.relay.claim import limits_of
from tests.support.bulk_rows import fill, text
from tests.support.databases import on_every_database, on_every_database_and_mongodb
from tests.support.plans import measuring_work
from tests.support.rows import new_message, write

pytestmark = pytest.mark.slow

ROUTES = [("loose", {"ordering": "none"}), ("passed", {"on_dead": "pass"}), ("#", {})]


def default_limits(**changes):
    return replace(limits_of(outbox_settings(), EVERY_TOPIC), **changes)


@on_every_database
@pytest.mark.parametrize("are_unroutable", [False, True])
def test_the_work_of_a_claim_and_of_a_page_does_not_grow_with_the_dead_messages(
    database, are_unroutable
):
    limits = default_limits(unroutable_apart=are_unroutable)
    fill(500, text("n"), status="'published'", published_at="'2020-01-01 00:00:00'")
    if database.vendor == "postgresql":  # The statistics and the plans know of no dead row.
        with connection.cursor() as cursor:
            cursor.execute(f"VACUUM ANALYZE {database.table}")
        database.claim(limits, "idle")
    messages = OutboxMessage.objects.all()

    def work_after_adding(count, first):
        fill(count, text(f"n + {first}"), status="'dead'", attempts="10")
        fill(20, text(f"n + {first}"))  # These are blocked, and so are the next.
        fill(20, text(f"n + {first} + 20"), attempts="1")
        fill(20, text("n"))
        assert len(database.claimable_ids(limits)) == 20
        with measuring_work() as of_page:
            list(with_state(messages.order_by("-id")).values("is_blocked")[:60])
        with measuring_work() as of_claim:
            database.seconds_until_due(limits)
            database.claim(limits, "host:1")
        assert messages.in_flight().count() == 20
        messages.pending().delete()
        return of_claim[0], of_page[0]

    claim, page = work_after_adding(2500, 10_000)
    later_claim, later_page = work_after_adding(10_000, 20_000)
    assert 0 < later_claim < 1.2 * claim
    assert 0 < later_page < 1.2 * page


@on_every_database
def test_the_dead_messages_of_one_aggregate_are_not_read_again_for_each_candidate(
    database, outbox_settings
):
    outbox_settings(ROUTES=ROUTES)
    fill(2500, "'a'", status="'dead'", attempts="10", topic="'passed'")

    def work_after_adding(count):
        fill(count, "'a'")
        assert len(database.claimable_ids(default_limits())) >= count
        with measuring_work() as work:
            database.claimable_ids(default_limits())
        return work[0]

    one = work_after_adding(1)
    assert work_after_adding(50) < 3 * one


@on_every_database_and_mongodb
def test_searching_selects_the_same_rows_as_the_sets(database, monkeypatch, outbox_settings):
    outbox_settings(ROUTES=ROUTES)
    rng, now = random.Random(23), read_clock(database.alias)
    messages = OutboxMessage.objects.using(database.alias)
    topics = ["one", "one", "two", "loose", "passed"]
    aggregates = [(rng.choice("ab"), str(rng.randrange(70))) for _ in range(800)]
    write(database, *(new_message(rng.choice(topics), aggregate=each) for each in aggregates))
    ids = list(messages.order_by("id").values_list("id", flat=True))
    for share, change in (
        (0.6, {"attempts": 1}),
        (0.5, {"unroutable_since": now}),
        (0.5, {"last_cause": Cause.UNHANDLED.value}),
        (0.25, {"status": "dead"}),
        (0.1, {"available_at": now + timedelta(hours=1)}),
    ):
        messages.filter(id__in=rng.sample(ids, int(share * len(ids)))).update(**change)

    def selected(limits, **constants):
        with monkeypatch.context() as patch:
            for name, value in constants.items():
                patch.setattr(claims, name, value)
                if database.vendor == "mongodb":
                    patch.setattr(f"django_outbox.mongodb.database.{name}", value, raising=False)
            claims.claimable.cache_clear()
            claims.blocked.cache_clear()
            try:
                return database.claimable_ids(limits), {each.pk for each in messages.blocked()}
            finally:
                claims.claimable.cache_clear()
                claims.blocked.cache_clear()

    searching = {"MANY_DEAD_ROWS": 0, "MANY_DEAD_ROWS_FOR_LISTS": 0}
    # Some searches are cut short, and some candidates are not searched for at all.
    short = {**searching, "ROWS_PER_SEARCH": 2, "LONGEST_HISTORY": 9, "SEARCHED_CANDIDATES": 200}
    for apart, rows in product([False, True], [20, 300]):
        limits = default_limits(unroutable_apart=apart, rows=rows)
        expected = selected(limits, MANY_DEAD_ROWS_FOR_LISTS=len(ids))
        assert all(len(each) >= 20 for each in expected)
        assert selected(limits, **searching) == expected
        assert selected(limits, **short) == expected


@on_every_database
def test_blocked_messages_can_be_selected_in_a_subquery_and_changed(database):
    fill(claims.MANY_DEAD_ROWS_FOR_LISTS + 1, text("n"), status="'dead'", attempts="10")
    fill(1, "'1'")
    fill(1, "'free'")
    blocked = OutboxMessage.objects.blocked()
    found = OutboxMessage.objects.filter(message_id__in=blocked.values("message_id"))
    assert [each.aggregate_id for each in found] == ["1"]
    assert blocked.update(last_error="seen") == 1
    assert blocked.delete()[0] == 1
