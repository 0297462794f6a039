"""Do for a stored call what the main process of Celery's worker does for a message.

That process decodes the message, skips it if it is revoked or has expired, sends the monitoring events,
and reports a task that could not report its own failure. Most of that is in Celery's ``Request``.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Any

from celery import signals, states
from celery.app.task import Context
from celery.backends.base import DisabledBackend
from celery.exceptions import TimeLimitExceeded, WorkerLostError
from celery.utils.nodenames import gethostname
from kombu import Message as KombuMessage
from kombu.serialization import prepare_accept_content

from django_outbox.brokers.celery.calls.storing import StoredCall
from django_outbox.brokers.celery.compat import as_current
from django_outbox.brokers.celery.durable import compat
from django_outbox.brokers.celery.durable.worker import WorkerState
from django_outbox.brokers.celery.hooks import exception_info
from django_outbox.logs import Traceback, class_name
from django_outbox.logs.safety import get_logger

logger = get_logger("django_outbox.contrib.celery")


class StoredRequest:
    """Celery's ``Request`` for a stored call."""

    def __init__(self, task: Any, call: StoredCall, worker: WorkerState, *, is_repeated: bool):
        """Decode the call. ``is_repeated`` says that it has been started before.

        :raises kombu.exceptions.KombuError: ``accept_content`` forbids its format, or it is damaged.
        """
        __traceback_hide__ = True
        self._task, self._call, self._worker = task, call, worker
        address = {"exchange": call.exchange, "routing_key": call.routing_key}
        body: Any = call.body
        message = KombuMessage(
            body,
            content_type=call.properties.get("content_type"),
            content_encoding=call.properties.get("content_encoding"),
            delivery_info={**address, "redelivered": is_repeated},
            properties=call.properties,
            headers=call.headers,
            accept=prepare_accept_content(task.app.conf.accept_content),
        )
        self._events = _Events(task.app, worker)
        hostname = worker.hostname or gethostname()
        self._request = compat.request_for(task, message, hostname, self._events)
        self.fields: dict[str, Any] = self._request.request_dict
        """The attributes of the task's ``self.request``."""

    @property
    def has_next_steps(self) -> bool:
        """Whether a chain, a callback or a chord waits for the task's return value."""
        return any(self.fields.get(each) for each in ("chain", "callbacks", "chord"))

    @property
    def is_value_read(self) -> bool:
        """Whether the result backend or a next step gets the task's return value."""
        fields = self.fields
        has_backend = not isinstance(self._task.backend, DisabledBackend)
        if fields.get("chord") or (has_backend and not fields.get("ignore_result")):
            return True
        # Celery keeps the rest of a chain in reverse order.
        steps = [*(fields.get("callbacks") or ()), *(fields.get("chain") or ())[-1:]]
        return not all(each.get("immutable") for each in steps)

    @property
    def has_expired(self) -> bool:
        """Whether the call's ``expires`` has passed."""
        return bool(self._request.maybe_expire())

    @property
    def time_limits(self) -> tuple[float | None, float | None]:
        """The hard and the soft limit, from the call, the task or the worker."""
        hard, soft = self._request.time_limits
        task, worker = self._task, self._worker
        hard = hard or task.time_limit or worker.time_limit
        return hard, soft or task.soft_time_limit or worker.soft_time_limit

    def receive(self, *, is_revoked: bool) -> bool:
        """Announce the call, and return True. Return False if it is revoked or has expired."""
        request, worker = self._request, self._worker
        if self._call.sent_event:
            self._events.send("task-sent", **self._call.sent_event)
        revoked = [request.id] if is_revoked or request.id in worker.revoked else []
        compat.add_revoked(revoked, worker.revoked_stamps)
        if request.revoked():
            return False
        signals.task_received.send(sender=None, request=request)
        request.send_event(
            "task-received",
            name=request.name,
            args=request.argsrepr,
            kwargs=request.kwargsrepr,
            root_id=request.root_id,
            parent_id=request.parent_id,
            retries=self.fields.get("retries", 0),
            eta=request.eta and request.eta.isoformat(),
            expires=request.expires and request.expires.isoformat(),
        )
        return True

    def trace(self) -> Any:
        """Run the task in Celery's tracer, and return the exception with which it has failed, or None."""
        __traceback_hide__ = True
        request = self._request
        request.send_event("task-started")
        result, info, runtime, shown = compat.trace(self._task, self.fields)
        with self._reporting():
            request.on_success((1, result, runtime) if info else (0, shown, runtime))
        return info.retval if info else None

    def report_time_limit(self) -> None:
        """Store and announce that the task has exceeded its hard time limit."""
        with self._reporting():
            error, request = TimeLimitExceeded(self.time_limits[0]), self._request
            info = self._report_failure(error)
            call = request.id, request.args, request.kwargs
            self._task.on_failure(error, *call, info)
            self._task.after_return(states.FAILURE, error, *call, None)

    def report_lost(self) -> None:
        """Store and announce that the task has ended with its process."""
        with self._reporting():
            self._report_failure(WorkerLostError("The task's process ended while it was running."))

    def report_terminated(self) -> None:
        """Store and announce that the task was stopped while it ran."""
        request, context = self._request, Context(self.fields)
        details = {"terminated": True, "signum": None, "expired": False}
        with self._reporting():
            request.send_event("task-revoked", **details)
            self._task.backend.mark_as_revoked(
                request.id, "terminated", request=context, store_result=request.store_errors
            )
            signals.task_revoked.send(self._task, request=context, **details)

    def _report_failure(self, error: Exception) -> Any:
        """Store the failure, call its error callbacks, send its signal and event, and return its ``einfo``."""
        request, task, info = self._request, self._task, exception_info(error)
        logger.error(
            "Task %s[%s] failed: %r",
            task.name,
            request.id,
            error,
            extra={"event": "task_cut_short", "task": task.name},
        )
        request.send_event("task-failed", exception=repr(error), traceback=info.traceback)
        context = Context(self.fields, called_directly=False)
        with as_current(task, context):
            task.backend.mark_as_failure(
                request.id, error, request=context, store_result=request.store_errors
            )
            call = {"task_id": request.id, "args": request.args, "kwargs": request.kwargs}
            signals.task_failure.send(
                sender=task, **call, exception=error, traceback=error.__traceback__, einfo=info
            )
        return info

    @contextmanager
    def _reporting(self) -> Iterator[None]:
        """Only log an error of a hook or of the result backend, because the call's outcome is known."""
        try:
            yield
        except Exception as error:
            logger.error(
                "%s: reporting the outcome of a call to Celery raised %s.\n%s",
                self._task.name,
                class_name(error),
                Traceback(error),
                extra={"event": "task_hook_failed", "error": class_name(error)},
            )


class _Events:
    """Sends monitoring events from a pool process, under the name of its worker."""

    def __init__(self, app: Any, worker: WorkerState) -> None:
        self._app, self._hostname, self.enabled = app, worker.hostname, worker.sends_events

    def send(self, kind: str, **fields: Any) -> None:
        """Send the event, unless the broker is down."""
        with (
            suppress(Exception),
            self._app.events.default_dispatcher(hostname=self._hostname) as dispatcher,
        ):
            dispatcher.send(kind, **fields)
