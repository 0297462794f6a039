"""Send wake-ups from a background thread, so that neither a commit nor a pass waits for the broker.

The thread has no database connection. It merges the pending wake-ups of each job, and slows down as
pacing.py describes. If it drops a wake-up, the next tick finds the work.
"""

from __future__ import annotations

import atexit
import os
import threading
from collections import defaultdict, deque
from contextlib import suppress
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from functools import partial
from math import inf
from time import monotonic, time
from typing import Any, Final

from django_outbox.brokers.celery import compat
from django_outbox.brokers.celery.connecting import connection_with_timeout, limit_amqp_waits
from django_outbox.brokers.celery.names import WAKE_UP_TASK
from django_outbox.brokers.celery.project import project_app
from django_outbox.brokers.celery.wakeups.jobs import NO_HINTS, Hints, Job, WakeUp
from django_outbox.brokers.celery.wakeups.pacing import Pacing
from django_outbox.brokers.celery.wakeups.routes import Routing, WakeUpRoute, routing_of
from django_outbox.conf import outbox_settings
from django_outbox.context import start_detached
from django_outbox.logs import class_name
from django_outbox.logs.safety import get_logger
from django_outbox.observers import untraced

logger = get_logger("django_outbox.contrib.celery")

#: Commits cause at most this many wake-ups in this many seconds. Further commits share the next one.
_BURST, _BURST_SECONDS = 3, 0.08
#: The seconds after which a wake-up that was not sent is tried again.
_AGAIN_AFTER: Final = 0.25
#: The seconds for which the thread waits for an answer of the broker.
_TIMEOUT: Final = 4.0
#: The seconds without a wake-up after which the thread closes its connection and ends.
_IDLE: Final = 60.0
#: The seconds for which a process that exits waits for its last wake-up.
_EXIT_TIMEOUT: Final = 2.0


def send_wake_up(
    app: Any,
    job: Job,
    hints: Hints = NO_HINTS,
    connection: Any = None,
    routing: Routing | None = None,
) -> None:
    """Send one wake-up, without a retry.

    The message goes straight to the broker. It bypasses the outbox, and any ``apply_async`` method
    that the consumer's task overrides.
    """
    route, options = routing or routing_of(app, job)
    fixed = {
        "connection": connection,
        "ignore_result": True,
        "add_to_parent": False,
        "retry": False,
    }
    if job.eta > time():
        fixed["eta"] = datetime.fromtimestamp(job.eta, UTC)
    kwargs = WakeUp(job, max(time(), job.eta), route, hints).kwargs
    # Celery's own way to describe the arguments would take a fifth of the time of sending.
    app.send_task(WAKE_UP_TASK, kwargs=kwargs, kwargsrepr=repr(kwargs), **options | fixed)


@dataclass(slots=True)
class _Pending:
    """The wake-up that waits to be sent for one job. The times are monotonic."""

    due_at: float
    not_before: float = 0.0
    hints: Hints = NO_HINTS
    is_paced: bool = True
    was_refused: bool = False

    @property
    def send_at(self) -> float:
        return max(self.due_at, self.not_before)


class _Sender:
    def __init__(self) -> None:
        self.forget()

    def forget(self) -> None:
        """Start from scratch, as a forked process must. The parent's connection is left alone."""
        self._changed = threading.Condition()
        self._pending: dict[Job, _Pending] = {}
        self._pacings = defaultdict[tuple[str, int | None], Pacing](Pacing)
        self._is_running = self._is_sending = False
        self._failing: set[Job] = set()
        self._app: Any = None
        self._connection: Any = None
        self._routings: dict[Job, Routing] = {}
        self._routed_until = -inf
        self.sent_at = deque([-inf] * _BURST, maxlen=_BURST)

    def add(self, job: Job, new: _Pending) -> None:
        """Merge a wake-up with the job's pending one. This neither blocks nor raises."""
        with self._changed:
            known = self._pending.setdefault(job, new)
            if known is not new:
                # The latest request that is due decides for how long the wake-up is tried.
                first, last = sorted((known.due_at, new.due_at))
                known.due_at = last if last <= monotonic() else first
                known.hints = known.hints.for_job(job).merged(new.hints.for_job(job))
                known.is_paced &= new.is_paced
                if new.was_refused or not new.is_paced:
                    known.not_before, known.was_refused = new.not_before, new.was_refused
            if not self._is_running:
                with suppress(RuntimeError):  # No thread can be started during the shutdown.
                    work = self._send_until_idle
                    start_detached(
                        threading.Thread(target=work, name="outbox wake-ups", daemon=True)
                    )
                    self._is_running = True
            self._changed.notify_all()

    def flush(self) -> None:
        def is_done() -> bool:
            now, pending = monotonic(), self._pending.values()
            return not self._is_sending and all(it.was_refused or it.due_at > now for it in pending)

        with self._changed:
            self._changed.wait_for(is_done, _EXIT_TIMEOUT)

    def _send_until_idle(self) -> None:
        while due := self._take():
            for job, pending in due.items():
                with untraced():
                    is_sent = self._try_to_send(job, pending)
                if not is_sent and monotonic() < pending.due_at + _tick():
                    pending.not_before, pending.was_refused = monotonic() + _AGAIN_AFTER, True
                    self.add(job, pending)

    def _take(self) -> dict[Job, _Pending]:
        """Wait for due wake-ups and return them. Return none if the thread must end."""
        ends, pending = monotonic() + _IDLE, self._pending
        with self._changed:
            self._is_sending = False
            self._changed.notify_all()
            while (
                first := min((it.send_at for it in pending.values()), default=ends)
            ) > monotonic():
                self._changed.wait(first - monotonic())
            self.sent_at.append(now := monotonic())
            due = {job: pending.pop(job) for job, it in list(pending.items()) if it.send_at <= now}
            self._is_sending = self._is_running = bool(due)
            if due:
                return due
            connection, self._connection = self._connection, None
        close_quietly(connection)
        return {}

    def _try_to_send(self, job: Job, pending: _Pending) -> bool:
        """Send the job's wake-up unless it must wait, and return whether it was sent."""
        was_connected, began = self._connection is not None, monotonic()
        untimed = replace(job, eta=0.0) if job.eta else job
        try:
            app = project_app()
            routing = self._routing(app, untimed)
            if self._connection is None or app is not self._app:  # A test may replace the app.
                close_quietly(self._connection)
                self._app, self._connection = app, _connection_to(app)
            limit_amqp_waits(self._connection, _TIMEOUT)
            pacing = self._pacings[routing.route.queue, routing.route.priority]
            measure = partial(_messages_ahead, self._connection, routing.route)
            if pending.is_paced and not pacing.allows(began, measure):
                return False
            send_wake_up(app, job, pending.hints, self._connection, routing)
        except Exception as error:  # Each kombu transport raises its own errors.
            close_quietly(self._connection)
            self._connection = None
            # If an open connection fails at once, the broker has probably closed it for being idle.
            if not was_connected or monotonic() > began + _TIMEOUT / 2:
                if untimed not in self._failing:
                    log_failure(error)
                self._failing.add(untimed)
            return was_connected and self._try_to_send(job, pending)
        self._failing.discard(untimed)
        return True

    def _routing(self, app: Any, job: Job) -> Routing:
        """Ask the routers once for each tick, because that takes almost as long as sending."""
        if app is not self._app or monotonic() > self._routed_until:
            self._routings, self._routed_until = {}, monotonic() + _tick()
        if job not in self._routings:
            self._routings[job] = routing_of(app, job)
        return self._routings[job]


def _messages_ahead(connection: Any, route: WakeUpRoute) -> int:
    """Return the number of messages behind which a wake-up would wait, or 0 if that is unknown."""
    try:
        return compat.messages_ahead(connection, route.queue, route.priority)
    except Exception:  # The user may lack the permission. Sending reports an outage.
        return 0


def _tick() -> float:
    return outbox_settings().celery.tick.total_seconds()


def _connection_to(app: Any) -> Any:
    # Without confirms, a connection to RabbitMQ that has gone silent would swallow the wake-ups.
    return connection_with_timeout(app, _TIMEOUT, confirm_publish=True)


def close_quietly(connection: Any) -> None:
    """Close a connection to the broker, if there is one, without waiting for an answer."""
    if connection is not None:
        with suppress(Exception):
            connection.collect()


def log_failure(error: Exception) -> None:
    """Log that the broker has not taken a message for the workers."""
    logger.warning(
        "Celery's workers could not be woken (%s). No message is lost: they find the work at the next"
        " tick.",
        class_name(error.__cause__ or error),
        extra={"event": "wake_up_failed", "error": class_name(error)},
    )


def wake_in_background(job: Job, after: float = 0.0, hints: Hints = NO_HINTS) -> None:
    """Make the background thread wake the job in ``after`` seconds. This neither blocks nor raises."""
    _sender.add(job, _Pending(monotonic() + after, hints=hints))


def wake_for_commit(job: Job, hints: Hints) -> None:
    """Wake the job after a commit. Commits in quick succession share a wake-up."""
    _sender.add(job, _Pending(monotonic(), _sender.sent_at[0] + _BURST_SECONDS, hints))


def continue_in_background(job: Job, hints: Hints) -> None:
    """Wake the job however long its queue is, in place of the wake-up that has left work unfinished."""
    _sender.add(job, _Pending(monotonic(), hints=hints, is_paced=False))


def flush_wake_ups() -> None:
    """Wait briefly until the wake-ups that are due have been sent, because the process is ending."""
    _sender.flush()


_sender: Final = _Sender()
atexit.register(flush_wake_ups)
if hasattr(os, "register_at_fork"):  # Windows cannot fork.
    os.register_at_fork(after_in_child=_sender.forget)
