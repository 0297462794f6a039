"""One aggregate holds 200,000 rows behind its head: the others go out all the same, and at once."""

from __future__ import annotations

import re
from collections.abc import Callable
from dataclasses import replace
from typing import Any

import pytest
from django.db import connection

from django_outbox.databases import Database
from django_outbox.databases.clock import read_clock
from django_outbox.messages.batches import Batch, Limits
from tests.support.bulk_rows import fill, text
from tests.support.databases import on_every_database, on_postgresql
from tests.support.plans import explain
from tests.support.rows import LIMITS

WAITING, IN_FLIGHT, OTHERS = 200_000, 2_000, 50


@pytest.fixture
def backlog(database: Database) -> Database:
    """A head that backs off with what waits behind it, relays at work on others, and 50 more."""
    later = "'2999-01-01 00:00:00'"
    fill(1, "'stuck'", attempts="1", available_at=later)
    fill(WAITING, "'stuck'")
    token = f"'{'0' * 31}1'"
    fill(IN_FLIGHT, text("n"), attempts="1", lease_token=token, lease_expires_at=later)
    fill(OTHERS, text("n + 1000000"))
    return database


@pytest.mark.slow
@on_every_database
@pytest.mark.deep_on("mysql", "sqlite")
def test_the_others_go_out_in_the_next_claim_and_order_is_looked_up_and_not_run_for_each_row(
    backlog: Database,
) -> None:
    batch, plan = claim_with_its_plan(backlog)
    assert batch is not None
    assert len(batch) == OTHERS
    assert all(int(claimed.message.aggregate_id) > 1_000_000 for claimed in batch.claimed)
    if backlog.vendor == "postgresql":
        # Only the search for the first candidates' aggregates runs once per row.
        [rule] = [line for line in plan.splitlines() if "hashed SubPlan" in line]
        assert len(re.findall(r"\(hashed SubPlan \d+\)", rule)) == 3
        assert len(re.findall(r"\(SubPlan \d+\)", rule)) == 1
        assert "using django_outbox_due" in plan
        assert "using django_outbox_busy" in plan
    elif backlog.vendor == "mysql":
        assert "DEPENDENT" not in plan
        assert re.search("MATERIALIZED| SUBQUERY", plan)
        [claim] = [line for line in plan.splitlines() if "PRIMARY" in line.split()[:2]]
        assert "django_outbox_due" in claim
        assert "filesort" not in claim
        assert "temporary" not in claim
        assert "django_outbox_busy" in plan
    else:
        assert plan.count("CORRELATED") == 1
        assert "USING INDEX django_outbox_due" in plan
        assert "USING INDEX django_outbox_busy" in plan


@on_every_database
def test_the_most_urgent_task_is_found_without_sorting_those_that_wait(database: Database) -> None:
    fill(5000, niceness="n % 7")
    fill(1, niceness="-1", sequence="42")
    batch, plan = claim_with_its_plan(database, replace(LIMITS, rows=1, by_priority=True))
    assert [claimed.message.sequence for claimed in batch.claimed] == [42]
    lines = [line for line in plan.splitlines() if "django_outbox_tasks" in line]
    assert lines
    assert "django_outbox_due" not in plan
    assert not any("filesort" in line for line in lines)


@pytest.mark.slow
@on_postgresql
def test_statistics_of_an_outbox_without_pending_rows_lead_no_claim_to_sort_a_backlog(
    database: Database,
) -> None:
    fill(3000, text("n"), status="'published'", published_at="now()")
    with connection.cursor() as cursor:
        cursor.execute(f"VACUUM ANALYZE {database.table}")
    since = read_clock(database.alias)
    fill(10_000, text("n"), niceness="0")
    _, resumed = claim_with_its_plan(database, replace(LIMITS, due_since=since))
    _, by_priority = claim_with_its_plan(database, replace(LIMITS, by_priority=True))
    assert "using django_outbox_fresh" in resumed
    assert "using django_outbox_tasks" in by_priority


def claim_with_its_plan(database: Database, limits: Limits = LIMITS) -> tuple[Batch | None, str]:
    """A claim, and how the database runs the statement that decides what it takes."""
    plans: list[str] = []

    def run_explained(
        execute: Callable[..., Any], sql: str, params: Any, many: bool, context: Any
    ) -> Any:
        if "busy" in sql and not plans:
            # PostgreSQL gets several commands at once.
            before, separator, claim = sql.rpartition("; ")
            execute(f"{before}{separator}{explain(connection)}{claim}", params, many, context)
            while database.vendor == "postgresql" and context["cursor"].nextset():
                pass
            plans.append("\n".join(" ".join(map(str, row)) for row in context["cursor"].fetchall()))
        return execute(sql, params, many, context)

    with connection.execute_wrapper(run_explained):
        batch = database.claim(limits, "host:1")
    return batch, plans[0]
