"""A revoke reads the same amount whatever the size of the backlog."""

import json
from functools import partial

import pytest
from django.db import connection, transaction

from django_outbox.durable import steps
from django_outbox.models import Delivery, OutboxMessage
from tests.integration.durable.recovering import pay
from tests.support.bulk_rows import fill, text
from tests.support.costs import analyze, cost_of, execute
from tests.support.databases import on_every_database, on_postgresql
from tests.support.durable_shop import booked

__all__ = ["pay"]
pytestmark = pytest.mark.slow

BACKLOG = 3000
#: The ids for which no database searches the backlog.
CALLS = ["finished", "finished, made by a task", "waiting"]
#: The ids for which only PostgreSQL has an index.
STEPS = ["finished step", "later step", "pruned", "not durable", "unknown"]


def rows_read(work):
    """Return the rows that the work reads, and roll it back. On SQLite, return its steps in hundreds."""
    so_far = "SELECT sum(seq_tup_read + coalesce(idx_tup_fetch, 0)) FROM pg_stat_xact_user_tables"
    with transaction.atomic():
        if connection.vendor == "postgresql":
            [(before,)] = execute(so_far)
            work()
            [(after,)] = execute(so_far)
            cost = int(after - before)
        else:
            cost = cost_of(work)
        transaction.set_rollback(True)
    return cost


def add_backlog(number, shape, status):
    """Store that many waiting calls like the latest delivery's, each with its own task id."""
    last = OutboxMessage.objects.latest("id")
    payload = "'{}'"
    if shape == "chains":
        start, end = json.dumps({steps.LATER_STEPS: ["#"]}).split("#")
        payload = {
            "postgresql": f"('{start}' || n || '{end}')::jsonb",
            "mysql": f"CONCAT('{start}', n, '{end}')",
            "sqlite": f"'{start}' || n || '{end}'",
        }[connection.vendor]
    fill(
        number,
        topic=f"'{last.topic}'",
        kind="'durable_task'",
        status=f"'{status}'",
        published_at="CURRENT_TIMESTAMP" if status == "published" else "NULL",
        payload=payload,
        correlation_id=text("-n"),
    )
    if status == "published":
        execute(
            "INSERT INTO django_outbox_delivery (message_id, topic, status, destination_id)"
            " SELECT message_id, topic, 'pending', %s FROM django_outbox_outboxmessage WHERE id > %s",
            Delivery.objects.latest("id").destination_id,
            last.id,
        )


@pytest.fixture
def revokes(durable, pay):
    """Store a call for each name in ``CALLS`` and ``STEPS``, and return a function that revokes one."""
    order = durable.task("shop.order")(lambda: pay.apply_async([1], task_id=CALLS[1]).id)
    order.delay()
    for name in ("finished", "pruned"):
        pay.apply_async([1], task_id=name)
    (pay.si(1) | pay.si(1).set(task_id="finished step")).delay()
    durable.work()
    assert len(booked()) == 5
    pruned = OutboxMessage.objects.get(correlation_id="pruned")
    Delivery.objects.filter(message_id=pruned.message_id).delete()
    pruned.delete()
    durable.configure(DURABLE=["shop.#"])
    durable.task("other.plain")(lambda: None).apply_async(task_id="not durable")
    pay.apply_async([1], task_id="waiting")
    (pay.si(1) | pay.si(1).set(task_id="later step")).delay()
    return durable.app.control.revoke


@on_every_database
@pytest.mark.parametrize("status", ["pending", "published"])
@pytest.mark.parametrize("shape", ["plain calls", "chains"])
def test_a_revoke_does_not_read_the_backlog(revokes, shape, status):
    names = CALLS + STEPS if connection.vendor == "postgresql" else CALLS
    analyze()
    add_backlog(BACKLOG, shape, status)
    for statistics in ("stale", "fresh"):
        costs = {name: rows_read(partial(revokes, name)) for name in names}
        assert max(costs.values()) < 100, (statistics, costs)
        analyze()


@on_postgresql
def test_a_revoke_of_many_ids_does_not_read_the_backlog(revokes):
    add_backlog(BACKLOG, "chains", "published")
    analyze()
    assert rows_read(partial(revokes, [f"unknown {n}" for n in range(150)])) < 100


@on_postgresql
def test_a_revoke_does_not_read_the_backlog_if_the_statistics_know_only_events(revokes):
    fill(10 * BACKLOG, status="'published'", published_at="now()")
    analyze()
    add_backlog(BACKLOG, "chains", "published")
    assert rows_read(partial(revokes, CALLS + STEPS)) < 100


@on_postgresql
def test_a_revoke_leaves_the_planner_of_the_callers_transaction_alone(revokes):
    with transaction.atomic():
        revokes("waiting")
        assert execute("SHOW enable_seqscan") == [("on",)]


@on_postgresql
def test_a_later_step_is_found_behind_any_backlog(durable, pay, caplog):
    pay.delay(0)
    durable.work()
    add_backlog(steps.SEARCHED + 1, "chains", "pending")
    last = (pay.si(1) | pay.si(2)).delay()
    last.revoke()
    first = OutboxMessage.objects.get(correlation_id=last.parent.id)
    assert first.payload[steps.REVOKED_STEPS] == [last.id]
    assert "too many calls" not in caplog.text


@on_postgresql
def test_a_query_that_names_only_the_kind_cannot_read_the_index_of_task_ids(database):
    with database.reading_by_index():
        plan = OutboxMessage.objects.filter(kind="durable_task").order_by().explain()
    assert "django_outbox_call" not in plan
