"""Keep a revoke for the later steps of a call: its chain, its callbacks and the body of its chord.

A step gets its row only when the call before it ends. Until then, that call's payload has the step's
revoke, and each step hands it on to the next.

A revoke searches for the calls that list the step, even if the step has already finished. Following the
step's ``causation_id`` would miss the new rows of a replayed chain, and the other calls in a chord's header.

A table of revoked ids would cost a query for each step.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from contextlib import suppress
from typing import Any, Final
from uuid import UUID

from django.db import connections
from django.db.models import OuterRef, Q, QuerySet, Subquery

from django_outbox.databases.features import has_jsonb
from django_outbox.databases.rows import chunks
from django_outbox.deliveries.recovery.stages import HAS_REVOKE, Stage, in_stage
from django_outbox.messages.routing import DURABLE_TASKS, Kind
from django_outbox.models import Delivery, OutboxMessage, Status

#: The fields of the payload with the task ids of the later steps, and of those that are revoked.
LATER_STEPS, REVOKED_STEPS = "later_steps", "revoked_steps"
#: The maximum number of calls with each status among which a revoke looks for a step, except on PostgreSQL.
SEARCHED = 5_000
_LATER: Final = f"payload__{LATER_STEPS}"
_ON_SUCCESS: Final = ("chain", "callbacks", "link")
_ALL: Final = (*_ON_SUCCESS, "chord", "errbacks", "link_error")


def steps_in(fields: Any, keys: Collection[str] = _ON_SUCCESS) -> Iterator[tuple[str, str]]:
    """Yield the task and the id of each step in a request or in a signature's options.

    The id is empty if Celery has yet to choose it. By default, these are the steps that the call's
    success starts by itself.
    """
    for key in keys if isinstance(fields, Mapping) else ():
        if (value := fields.get(key)) is not None:
            yield from _steps_of(value, keys)


def _steps_of(value: Any, keys: Collection[str]) -> Iterator[tuple[str, str]]:
    if isinstance(value, list | tuple):
        for each in value:
            yield from _steps_of(each, keys)
    elif isinstance(value, Mapping):
        options = value.get("options") or {}
        yield str(value.get("task")), str(options.get("task_id") or "")
        yield from steps_in(options, keys)
        for part in ("tasks", "header", "body") if value.get("subtask_type") else ():
            yield from _steps_of(value.get("kwargs", {}).get(part), keys)


def canvas_in(body: Any) -> Any:
    """Return the part of a task message's body that has the steps, in either of Celery's protocols."""
    return body if isinstance(body, Mapping) else body[2]


def leads_to_chord(body: Any) -> bool:
    """Return whether the call with this message body is in or before the header of a chord."""
    __traceback_hide__ = True
    canvas = canvas_in(body or {}) or {}
    return bool(canvas.get("chord")) or any(task == "celery.chord" for task, _ in steps_in(canvas))


def fields_for(task: str, body: Any, revoked: Collection[str]) -> dict[str, Any]:
    """Return what a new call's payload says of steps. Its maker knows that these ids are ``revoked``."""
    __traceback_hide__ = True
    steps = list(steps_in(canvas_in(body), _ALL))
    if task == "celery.chord_unlock":  # Its second argument is the chord's body.
        steps += _steps_of((body["args"] if isinstance(body, Mapping) else body[0])[1:2], _ALL)
    later = sorted({each for _, each in steps if each})
    fields = {
        LATER_STEPS: later,
        REVOKED_STEPS: [each for each in later if each in revoked],
    }
    return {name: value for name, value in fields.items() if value}


def calls_before(task_ids: set[str], using: str) -> tuple[dict[UUID, set[str]], bool]:
    """Return the calls that may still start these steps, each with its steps, and whether all were searched."""
    if has_jsonb(connections[using]):
        return _look_up(task_ids, using), True
    steps = task_ids - _called_directly(task_ids, using)
    return _search(steps, using) if steps else ({}, True)


def stored_calls(using: str) -> QuerySet[OutboxMessage]:
    """Return all durable calls.

    An index finds them by ``correlation_id``, which is the task id. Do not add a filter on the status,
    because the database may then prefer an index of the whole backlog.
    """
    calls = OutboxMessage.objects.using(using).filter(kind=Kind.DURABLE_TASK)
    return calls.exclude(correlation_id="").order_by()  # This repeats the index's condition.


def _look_up(task_ids: set[str], using: str) -> dict[UUID, set[str]]:
    """Find the unfinished calls before these steps in the index ``django_outbox_later_steps``."""
    # This is the index's condition. A filter on the kind or the status would match larger indexes too.
    indexed = Q(topic__startswith=f"{DURABLE_TASKS}.", payload__has_key=LATER_STEPS)
    has_step = Q((f"{_LATER}__has_any_keys", sorted(task_ids)))
    calls = OutboxMessage.objects.using(using).filter(indexed, has_step)
    own = Delivery.objects.using(using).filter(message_id=OuterRef("message_id")).order_by()
    # For EXISTS, PostgreSQL may read all deliveries into a hash table.
    unfinished = Subquery(own.exclude(status=Status.DONE).values("id")[:1])
    rows = calls.values_list("message_id", _LATER, "kind", "status", unfinished)
    return {
        message_id: task_ids.intersection(later)
        for message_id, later, kind, status, delivery_id in rows
        if kind == Kind.DURABLE_TASK and (status != Status.PUBLISHED or delivery_id is not None)
    }


def _called_directly(task_ids: set[str], using: str) -> set[str]:
    """Return the ids that have rows, none of which was started as a step. No replay starts them again."""
    calls = stored_calls(using).filter(correlation_id__in=task_ids)
    rows = list(calls.values_list("correlation_id", "causation_id"))
    causes: dict[UUID, str] = {}
    for _, cause in rows:
        with suppress(ValueError):
            causes[UUID(cause)] = cause
    makers = OutboxMessage.objects.using(using).filter(message_id__in=causes)
    later = {
        causes[key]: ids if kind == Kind.DURABLE_TASK and ids else ()
        for key, kind, ids in makers.values_list("message_id", "kind", _LATER)
    }
    # If the call that has made a row is pruned, the row may have been one of its steps.
    steps = {
        task_id
        for task_id, cause in rows
        if cause and (cause not in later or task_id in later[cause])
    }
    return {task_id for task_id, _ in rows} - steps


def _search(task_ids: set[str], using: str) -> tuple[dict[UUID, set[str]], bool]:
    """Do the same as ``calls_before()`` by reading up to ``SEARCHED`` calls of each unfinished status."""
    calls = stored_calls(using)
    of_call = Subquery(calls.filter(message_id=OuterRef("message_id")).values(_LATER)[:1])
    deliveries = Delivery.objects.using(using).filter(topic__startswith=f"{DURABLE_TASKS}.")
    # The outbox comes first, so that a call which gets its delivery meanwhile is not missed.
    parts: list[QuerySet[Any, Any]] = [
        calls.filter(status=each).values_list("message_id", _LATER)
        for each in Status
        if each != Status.PUBLISHED
    ]
    parts += [
        deliveries.filter(status=each).order_by().values_list("message_id", of_call)
        for each in Status
        if each != Status.DONE
    ]
    found, is_complete = dict[UUID, set[str]](), True
    for part in parts:
        rows = list(part[: SEARCHED + 1])
        is_complete &= len(rows) <= SEARCHED
        found |= {key: own for key, ids in rows if (own := task_ids.intersection(ids or ()))}
    return found, is_complete


def withdrawn_steps(request: Mapping[str, Any], using: str) -> set[str]:
    """Return the ids of the steps that an earlier run has started, and that the application has withdrawn."""
    stages, found = (Stage.WITHDRAWN, Stage.REVOKED), set[str]()
    marked = stored_calls(using).filter(HAS_REVOKE.where | in_stage(OutboxMessage, *stages))
    wanted = Delivery.objects.using(using).exclude(in_stage(Delivery, *stages))
    for ids in chunks([each for _, each in steps_in(request, _ALL) if each]):
        rows = marked.filter(correlation_id__in=ids)
        for message_id, task_id in rows.values_list("message_id", "correlation_id"):
            if not wanted.filter(message_id=message_id).exists():
                found.add(task_id)
    return found
