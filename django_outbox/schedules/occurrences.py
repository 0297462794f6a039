"""Enqueue one occurrence of a schedule, and find out whether an earlier one has finished."""

from __future__ import annotations

import json
from collections.abc import Callable
from dataclasses import fields
from datetime import datetime, timedelta
from functools import partial
from hashlib import sha256
from types import FunctionType
from typing import Any
from uuid import UUID

from django_outbox.conf import outbox_settings
from django_outbox.context import InContext
from django_outbox.databases import alias_for
from django_outbox.deliveries.destinations import has_deliveries
from django_outbox.deliveries.dispatch import TASK_CONSUMER
from django_outbox.exceptions import ImproperlyConfiguredOutbox
from django_outbox.messages import SCHEDULE_HEADER, SCHEDULED_FOR_HEADER
from django_outbox.models import (
    Delivery,
    DestinationKind,
    OutboxMessage,
    ProcessedMessage,
    Status,
    TaskRun,
)
from django_outbox.producer import Event, enqueue
from django_outbox.schedules.registry import DeclaredSchedule, all_schedules
from django_outbox.tenants import current_tenant


def prepare(
    declared: DeclaredSchedule,
    scheduled_for: datetime,
    *,
    may_be_late: bool = True,
    message_id: UUID | None = None,
) -> Callable[[], UUID | None]:
    """Build an occurrence for the active tenant, and return a function that enqueues it.

    That function needs a transaction, and returns the message id. The project's code that builds an
    event runs before, so that it holds no lock. A task's relative deadline counts from
    ``scheduled_for``, or from now if ``may_be_late`` is false.
    """
    __traceback_hide__ = True
    headers = {SCHEDULE_HEADER: declared.name, SCHEDULED_FOR_HEADER: scheduled_for.isoformat()}
    if declared.task is not None:
        return partial(_enqueue_task, declared, scheduled_for, headers, may_be_late, message_id)
    event = as_event(declared.event(scheduled_for) if is_built(declared) else declared.event)
    arguments = {each.name: getattr(event, each.name) for each in fields(event)}
    arguments["headers"] = {**(event.headers or {}), **headers}
    arguments["message_id"] = event.message_id or message_id
    return lambda: enqueue(**arguments).message_id


def occurrence_id(declared: DeclaredSchedule, scheduled_for: datetime, alias: str) -> UUID:
    """Return the message id of an occurrence in the active tenant.

    It is the same if a restore makes the schedule catch up, so other systems recognise the repeat.
    """
    parts = [
        outbox_settings().source,
        alias,
        current_tenant(),
        declared.name,
        int(scheduled_for.timestamp()),
    ]
    return UUID(bytes=sha256(json.dumps(parts).encode()).digest()[:16], version=4)


def is_built(declared: DeclaredSchedule) -> bool:
    """Return whether a function builds the schedule's event for each occurrence."""
    return callable(declared.event) and not isinstance(declared.event, type)


def work_name(declared: DeclaredSchedule) -> str | None:
    """Return a name for what the schedule enqueues and when, which a rename does not change.

    Return None if it would not tell this schedule from another one. It begins with a character that no
    schedule's name has.
    """
    own = _described(declared)
    if own is None or [_described(each) for each in all_schedules()].count(own) > 1:
        return None
    return "#" + sha256(own.encode()).hexdigest()[:32]


def _described(declared: DeclaredSchedule) -> str | None:
    __traceback_hide__ = True
    work = declared.event
    if declared.task is not None:
        task = declared.task
        work = [getattr(task, name, None) for name in ("module_path", "backend", "queue_name")]
    elif isinstance(work, Event):
        work = [getattr(work, each.name) for each in fields(work)]
    elif is_built(declared):
        if not isinstance(work, FunctionType) or "<" in work.__qualname__:
            return None  # Many lambdas and closures have the same name.
        work = [work.__module__, work.__qualname__]
    return ascii([work, declared.args, declared.kwargs, declared.timing_key, declared.per_tenant])


def as_event(given: Any) -> Event:
    """Return an ``Event`` for an event or an instance of an event type, or raise an error."""
    __traceback_hide__ = True
    if given is None or isinstance(given, str | type | dict | tuple):
        raise ImproperlyConfiguredOutbox(
            "'event' must be an Event(topic, payload) or an instance of an event type, or a"
            " function that returns one of these."
        )
    return given if isinstance(given, Event) else Event(given)


def _enqueue_task(
    declared: DeclaredSchedule,
    scheduled_for: datetime,
    headers: dict[str, str],
    may_be_late: bool,
    message_id: UUID | None,
) -> UUID | None:
    __traceback_hide__ = True
    # Only some projects can import these.
    from django_outbox.django_tasks import OutboxBackend
    from django_outbox.django_tasks.options import start_options, with_expiry

    task, backend = declared.task, declared.task.get_backend()
    if isinstance(backend, OutboxBackend):
        expires = start_options(task, backend.alias).get("expires")
        if may_be_late and isinstance(expires, timedelta):
            task = with_expiry(task, scheduled_for + expires)
        keyed: Any = backend._enqueue(
            task, declared.args, dict(declared.kwargs), None, headers, message_id
        )
        return UUID(keyed.result.id)
    # Django's immediate and dummy backends, which tests use, write no message.
    with InContext("", "", "", scheduled_for):
        task.enqueue(*declared.args, **declared.kwargs)
    return None


def is_unfinished(declared: DeclaredSchedule, message_id: UUID, alias: str) -> bool:
    """Return whether an occurrence is waiting, running or being retried. A dead one has finished.

    An event that a broker has confirmed counts as finished, because its consumers may belong to
    other services.
    """
    # The tables are read in the order in which a message passes them, so it cannot be missed.
    messages = OutboxMessage.objects.using(alias).filter(message_id=message_id)
    status = messages.values_list("status", flat=True).first()
    if status not in (None, Status.PUBLISHED):
        return status == Status.PENDING
    if has_deliveries(alias):
        deliveries = Delivery.objects.using(alias).filter(
            message_id=message_id, destination__kind__in=DestinationKind.values
        )
        found = list(deliveries.values_list("destination__name", "status"))
        if any(each in (Status.PENDING, Status.BLOCKED) for _, each in found):
            return True
        if any(name == TASK_CONSUMER or each != Status.DONE for name, each in found):
            return False
    if declared.task is None:
        return False
    runs = TaskRun.objects.using(alias_for(ProcessedMessage)).filter(message_id=message_id)
    outcome = runs.values_list("status", flat=True).first()
    if outcome is None:
        return status is not None  # The task is waiting on a broker.
    return outcome not in ("SUCCESSFUL", "FAILED")
