"""Every use of an undocumented part of Celery that only durable tasks need.

Each has a canary test in test_durable_compat.py, and ``libraries/names.py`` lists the names.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from math import inf
from typing import Any, Final
from weakref import WeakKeyDictionary

from celery.app import trace as celery_trace
from celery.worker import state, strategy
from kombu.utils.imports import symbol_by_name

from django_outbox.libraries.guards import needs, skip
from django_outbox.libraries.names import OWN_TIME_LIMITS, TASK_EVENTS, WORKER_REPORTS

_trace: Final[Any] = celery_trace
_state: Final[Any] = state
_strategy: Final[Any] = strategy
_tracers: Final = WeakKeyDictionary[Any, Any]()


def has_own_call(task: Any) -> bool:
    """Return whether Celery's tracer would call the task itself, and not its ``run`` method."""
    return bool(_trace.task_has_custom(task, "__call__"))


def request_for(task: Any, message: Any, hostname: str, events: Any) -> Any:
    """Return the task's ``Request`` for a message. Its ``request_dict`` is ready for the tracer."""
    __traceback_hide__ = True
    parts = {}
    if isinstance(message.payload, dict):
        names = "body", "headers", "decoded", "utc"
        parts = dict(zip(names, _strategy.proto1_to_proto2(message, message.payload), strict=True))
    request = symbol_by_name(task.Request)(
        message, app=task.app, task=task, hostname=hostname, eventer=events, **parts
    )
    request._context  # noqa: B018 - it adds the chain and the callbacks to request_dict
    request.request_dict["is_eager"] = False
    return request


def trace(task: Any, request: dict[str, Any]) -> tuple[Any, Any, float, str]:
    """Run the task in a tracer of its own, which is built after ``surround()`` has changed its class.

    Return the result or its ``ExceptionInfo``, a ``TraceInfo`` unless the task has succeeded, the
    seconds that it took, and the result as text.
    """
    __traceback_hide__ = True
    if task not in _tracers:
        # Sentry replaces this function in its module.
        build = _trace.build_tracer
        _tracers[task] = build(task.name, task, hostname=request["hostname"], app=task.app)
    result, info, runtime, shown = _tracers[task](
        request["id"], request["args"], request["kwargs"], request
    )
    return result, info, runtime, shown


def add_revoked(task_ids: Iterable[str], stamps: Mapping[str, Any]) -> None:
    """Make ``Request.revoked()`` know these revoked ids and stamps in this process."""
    for each in task_ids:
        _state.revoked.add(each)
    _state.revoked_stamps.update(stamps)


def revoked_stamps() -> Mapping[str, Any]:
    """Return the stamps by which this worker has been told to revoke."""
    stamps: Mapping[str, Any] = _state.revoked_stamps
    return stamps


@needs(WORKER_REPORTS, otherwise=lambda _: "")
def pool_name(worker: Any) -> str:
    """Return the kind of the worker's pool, such as ``prefork``."""
    return str(worker.pool_cls.__module__.rpartition(".")[2])


@needs(TASK_EVENTS, otherwise=lambda _: False)
def sends_task_events(consumer: Any) -> bool:
    """Return whether the worker sends events about tasks now. Flower turns that on while it runs."""
    events = consumer.event_dispatcher
    return bool(events and events.enabled and (not events.groups or "task" in events.groups))


@needs(OWN_TIME_LIMITS, otherwise=skip)
def lift_time_limits(request: Any) -> None:
    """Keep the prefork pool from applying any time limit to a request that it has just started."""
    job = request._apply_result and request._apply_result()
    if job is not None:
        job._timeout = job._soft_timeout = inf  # Without an event loop, a thread reads these.
        if job._on_timeout_cancel:
            job._on_timeout_cancel(job)
