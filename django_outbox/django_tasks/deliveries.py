"""Read and store the results of Django tasks that run on the database transport.

On the database transport, the delivery records that the task's first attempt is running. Unless the
task is ``@non_atomic``, the ``TaskRun`` row is therefore normally written only when that attempt
ends, and a task that succeeds at once needs one transaction.
"""

from __future__ import annotations

import json
from functools import lru_cache
from typing import Any
from uuid import UUID

from django.db import connections
from django.db.models import Case, CharField, Value, When

from django_outbox.databases import Database, outbox_alias
from django_outbox.databases.clock import sql_of_now
from django_outbox.databases.features import has_jsonb, uses_sql
from django_outbox.deliveries import conditions
from django_outbox.deliveries.dispatch import TASK_CONSUMER
from django_outbox.deliveries.table import Statement
from django_outbox.django_tasks.compat import RUNNING
from django_outbox.foundation.orm.inserting import on_conflict
from django_outbox.models import Delivery, DestinationKind, Status, TaskRun

#: The entry in ``TaskRun.worker_ids`` for a worker that died before it could store its id.
UNKNOWN_WORKER = "unknown"

_SUCCEED = """
INSERT INTO {runs} (message_id, status, started_at, last_attempted_at, finished_at, worker_ids, errors, return_value)
SELECT message_id, 'SUCCESSFUL', coalesce(started_at, {now}), {last_attempted}, {now}, {json}, '[]', {value}
"""
_CHANGED = ("status", "last_attempted_at", "finished_at", "return_value")


def delivery_of(message_id: UUID) -> Delivery | None:
    """Return the delivery of the Django task with this message id, or None if it has none.

    The delivery is annotated with ``task_status``, which is ``"READY"``, ``"RUNNING"`` or
    ``"FAILED"``. For a delivery that is done, ``task_status`` is None, because only the ``TaskRun``
    row records how the task ended.
    """
    alias = outbox_alias()
    if not uses_sql(connections[alias]):
        return None
    status = Case(
        When(status=Status.DONE, then=None),
        When(status__in=[Status.DEAD, Status.DISCARDED], then=Value("FAILED")),
        When(conditions.STARTED, then=Value("RUNNING")),
        default=Value("READY"),
        output_field=CharField(),
    )
    rows = Delivery.objects.using(alias).filter(
        message_id=message_id,
        destination__kind=DestinationKind.CONSUMER,
        destination__name=TASK_CONSUMER,
    )
    return rows.annotate(task_status=status).first()


def first_run(delivery: Delivery | None, message_id: UUID, worker: str = "") -> TaskRun | None:
    """Build an unsaved ``TaskRun`` with the status ``RUNNING`` from the times in a task's delivery.

    ``worker`` is the worker id to record, by default that of the last worker that leased the
    delivery. Return None if there is no delivery or it was never attempted.
    """
    if delivery is None or delivery.started_at is None:
        return None
    return TaskRun(
        message_id=message_id,
        status=RUNNING,
        started_at=delivery.started_at,
        last_attempted_at=delivery.last_attempted_at or delivery.started_at,
        worker_ids=[worker or delivery.leased_by],
    )


def success_statement(
    database: Database, worker: str, return_value: tuple[str, list[Any]]
) -> Statement:
    """Return the statement that stores a successful ``TaskRun`` for a task's first attempt.

    ``return_value`` is a result of ``json_value()``.
    """
    sql, params = return_value
    return Statement(*_statement(database, sql), [_as_worker_ids(worker), *params])


@lru_cache(maxsize=1)
def _as_worker_ids(worker: str) -> str:
    return json.dumps([worker])


@lru_cache(maxsize=64)
def _statement(database: Database, value: str) -> tuple[str, str]:
    now, params = sql_of_now(database.connection)
    assert not params  # noqa: S101 - the clock is a plain SQL function on every database
    cast = "::jsonb" if has_jsonb(database.connection) else ""
    insert = _SUCCEED.format(
        runs=database.quote(TaskRun._meta.db_table),
        now=now,
        last_attempted=f"coalesce(delivery.last_attempted_at, {now})",
        json=f"%s{cast}",
        value=f"{value}{cast}",
    )
    # A TaskRun row exists if a relay or a broker's worker attempted the task before its route was
    # changed.
    return insert, on_conflict(database.connection, TaskRun, _CHANGED)
