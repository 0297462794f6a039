"""Keep a revoke for the later steps of a call: its chain, its callbacks and the body of its chord.

A step gets its row only when the call before it ends. Until then, that call's payload has the step's
revoke, and each step hands it on to the next.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from typing import Any, Final
from uuid import UUID

from django.db.models import OuterRef, Q, QuerySet, Subquery

from django_outbox.databases.base import chunks
from django_outbox.messages.routing import DURABLE_TASKS, Kind
from django_outbox.models import Delivery, DeliveryStatus, OutboxMessage, Status
from django_outbox.recovery.marks import REVOKED
from django_outbox.recovery.stages import HAS_REVOKE, Stage, in_stage

#: The fields of the payload with the task ids of the later steps, and of those that are revoked.
LATER_STEPS, REVOKED_STEPS = "later_steps", "revoked_steps"
#: The maximum number of calls with each status among which a revoke looks for a step.
SEARCHED = 5_000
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


def fields_for(task: str, task_id: str, body: Any, revoked: Collection[str]) -> dict[str, Any]:
    """Return what a new call's payload says of steps. Its maker knows that these ids are ``revoked``."""
    __traceback_hide__ = True
    steps = list(steps_in(canvas_in(body), _ALL))
    if task == "celery.chord_unlock":  # Its second argument is the chord's body.
        steps += _steps_of((body["args"] if isinstance(body, Mapping) else body[0])[1:2], _ALL)
    later = sorted({each for _, each in steps if each})
    fields = {
        LATER_STEPS: later,
        REVOKED_STEPS: [each for each in later if each in revoked],
        REVOKED: int(task_id in revoked),
    }
    return {name: value for name, value in fields.items() if value}


def calls_before(task_ids: set[str], using: str) -> tuple[dict[UUID, set[str]], bool]:
    """Return the calls that may still start these steps, each with its steps, and whether all were searched."""
    calls = OutboxMessage.objects.using(using).filter(kind=Kind.DURABLE_TASK).order_by()
    field = f"payload__{LATER_STEPS}"
    of_call = Subquery(calls.filter(message_id=OuterRef("message_id")).values(field)[:1])
    deliveries = Delivery.objects.using(using).filter(topic__startswith=f"{DURABLE_TASKS}.")
    # The outbox comes first, so that a call which gets its delivery meanwhile is not missed.
    parts: list[QuerySet[Any, Any]] = [
        calls.filter(status=each).values_list("message_id", field)
        for each in Status
        if each != Status.PUBLISHED
    ]
    parts += [
        deliveries.filter(status=each).order_by().values_list("message_id", of_call)
        for each in DeliveryStatus
        if each != DeliveryStatus.DONE
    ]
    found, is_complete = dict[UUID, set[str]](), True
    for part in parts:
        rows = list(part[: SEARCHED + 1])
        is_complete &= len(rows) <= SEARCHED
        found |= {key: own for key, ids in rows if (own := task_ids.intersection(ids or ()))}
    return found, is_complete


def withdrawn_steps(request: Mapping[str, Any], using: str) -> set[str]:
    """Return the ids of the steps that an earlier run has started, and that the application has withdrawn."""
    calls = OutboxMessage.objects.using(using).filter(kind=Kind.DURABLE_TASK)
    stages, found = (Stage.WITHDRAWN, Stage.REVOKED), set[str]()
    marked = calls.filter(HAS_REVOKE.where | in_stage(OutboxMessage, *stages))
    wanted = Delivery.objects.using(using).exclude(in_stage(Delivery, *stages))
    for ids in chunks([each for _, each in steps_in(request, _ALL) if each]):
        # Pending and settled rows are in different indexes.
        for part in (Q(status=Status.PENDING), ~Q(status=Status.PENDING)):
            rows = marked.filter(part, correlation_id__in=ids)
            for message_id, task_id in rows.values_list("message_id", "correlation_id"):
                if not wanted.filter(message_id=message_id).exists():
                    found.add(task_id)
    return found
