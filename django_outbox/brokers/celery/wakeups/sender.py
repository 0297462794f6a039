"""Send wake-ups, envelopes and markers in the background, so that nobody waits for the broker.

The sender has one connection to the broker, and none to a database. It merges the pending wake-ups of
each job, and slows them down as pacing.py describes. Each queue's envelopes and markers leave in order, in
short batches between the wake-ups. If the sender drops a message, a later tick finds the work.
"""

from __future__ import annotations

import atexit
import threading
from collections import defaultdict, deque
from contextlib import nullcontext
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from functools import partial
from math import inf
from time import monotonic, time
from typing import Any, Final, NamedTuple
from uuid import uuid4

from celery import signals

from django_outbox.brokers.celery import compat
from django_outbox.brokers.celery.connecting import abandon, connect, refuse_if_blocked
from django_outbox.brokers.celery.log import logger
from django_outbox.brokers.celery.names import WAKE_UP_TASK
from django_outbox.brokers.celery.project import project_app
from django_outbox.brokers.celery.wakeups.jobs import NO_HINTS, Hints, Job, WakeUp, Work
from django_outbox.brokers.celery.wakeups.other_apps import name_project
from django_outbox.brokers.celery.wakeups.pacing import Pacing
from django_outbox.brokers.celery.wakeups.routes import Routing, WakeUpRoute, routing_of
from django_outbox.conf import outbox_settings
from django_outbox.foundation.background import register_at_fork
from django_outbox.foundation.background.agenda import Track, agenda
from django_outbox.foundation.logs import class_name
from django_outbox.observers import untraced

#: Commits wake a job at most this many times in this many seconds. Further commits share the next wake-up.
_BURST: Final = 3
_BURST_SECONDS: Final = 0.08
#: The seconds after which a message is tried again.
_AGAIN_AFTER: Final = 0.25
#: The seconds after which the sender connects again to a broker that was unreachable.
_RECONNECT_AFTER: Final = 1.0
#: The seconds for which the sender waits for an answer of the broker.
_TIMEOUT: Final = 3.0
#: The seconds for which the sender keeps an unused connection.
_IDLE: Final = 60.0
#: The seconds for which a process that exits waits for a sender that makes no progress.
_EXIT_TIMEOUT: Final = 2.0
#: The most bytes of parcels that wait in a process.
_BUFFER: Final = 128_000_000
#: The bytes that each parcel counts in addition to its size.
_OVERHEAD: Final = 1000
#: A batch of parcels ends after this many, or after this many seconds.
_BATCH: Final = 100
_BATCH_SECONDS: Final = 0.01
#: A wake-up that names more calls is split, so that every broker accepts its size.
_CALLS_PER_WAKE_UP: Final = 200
_TRACK: Final = Track("sender")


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
    sent_at = max(min(time(), hints.as_of), job.eta)
    kwargs = WakeUp(job, sent_at, route, hints).kwargs
    # Celery's own way to describe the arguments would take a fifth of the time of sending.
    send = partial(app.send_task, WAKE_UP_TASK, kwargsrepr=repr(kwargs), **options | fixed)
    if not hints.calls:
        send(kwargs=kwargs)
    for start in range(0, len(hints.calls), _CALLS_PER_WAKE_UP):
        calls = hints.calls[start : start + _CALLS_PER_WAKE_UP]
        send(kwargs=kwargs | {"calls": [list(call) for call in calls]})


class Parcel(NamedTuple):
    """A wake-up that carries an envelope or a marker, and is therefore neither merged nor paced."""

    job: Job
    label: str
    """What Celery's logs show in place of the arguments."""
    brief: dict[str, Any]
    """The further arguments of the wake-up."""
    full: dict[str, Any] | None = None
    """Larger arguments, which are sent instead unless the buffer is half full or an attempt has failed."""
    size: int = 0
    """The bytes of ``full``."""
    since: int | None = None
    group: str = ""
    """The ``MessageGroupId`` for Amazon SQS."""


@dataclass(slots=True)
class _Pending:
    """The wake-up that waits to be sent for one job. The times are monotonic."""

    due_at: float
    not_before: float = 0.0
    hints: Hints = NO_HINTS
    is_paced: bool = True
    was_refused: bool = False
    has_failed: bool = False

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
        self._parcels = defaultdict[Job, deque[tuple[float, Parcel]]](deque)
        self.size = 0
        """The bytes of the parcels."""
        self._pacings = defaultdict[tuple[str, int | None], Pacing](Pacing)
        self._is_sending = False
        self._failing: set[Job] = set()
        self._app: Any = None
        self._connection: Any = None
        self._routings: dict[Job, Routing] = {}
        self._options: dict[str, dict[str, Any]] = {}
        self._routed_until = -inf
        self._used_at = -inf
        self._down_until = -inf
        self.sent_at: dict[Job, list[float]] = {}
        """The monotonic times of each job's latest wake-ups, the oldest first."""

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
                known.has_failed |= new.has_failed
                if new.was_refused or not new.is_paced:
                    known.not_before = new.not_before
                    known.was_refused = new.was_refused
        agenda.plan(
            partial(self._run, job), max(known.send_at - monotonic(), 0.0), (self, job), _TRACK
        )

    def add_parcel(self, parcel: Parcel) -> None:
        job = Job(Work.CONSUMER, queue=parcel.job.queue)  # It stands for the queue's parcels.
        with self._changed:
            if self.size > _BUFFER // 2:
                parcel = parcel._replace(full=None, size=0)
            if self.size + parcel.size + _OVERHEAD > _BUFFER:
                return
            self._parcels[job].append((monotonic(), parcel))
            self.size += parcel.size + _OVERHEAD
            self._pending.setdefault(job, _Pending(monotonic()))
        agenda.plan(partial(self._run, job), 0.0, (self, job), _TRACK)

    def _remove_parcel(self, job: Job) -> None:
        with self._changed:
            _, parcel = self._parcels[job].popleft()
            self.size -= parcel.size + _OVERHEAD

    def flush(self) -> None:
        def is_done() -> bool:
            now = monotonic()
            pending = self._pending.values()
            return not self._is_sending and all(
                wake_up.was_refused or wake_up.due_at > now for wake_up in pending
            )

        with self._changed:
            before = inf
            while self.size < before and not is_done():
                before = self.size
                self._changed.wait_for(is_done, _EXIT_TIMEOUT)

    def _run(self, job: Job) -> float | None:
        """Make one attempt for the job, or return the seconds until it is due."""
        with self._changed:
            pending = self._pending.get(job)
            if pending is None:
                return None
            seconds = pending.send_at - monotonic()
            if seconds > 0:
                return seconds
            del self._pending[job]
            self._is_sending = True
        try:
            with untraced():
                pause = self._try_to_send(job, pending)
            self._plan_rest(job, pending, pause)
        finally:
            with self._changed:
                self._is_sending = False
                self._changed.notify_all()
        return None

    def _plan_rest(self, job: Job, pending: _Pending, pause: float | None) -> None:
        """Plan the next attempt or batch. A message that has been refused for a tick is dropped."""
        now = monotonic()
        self._used_at = now
        oldest = now - _tick() if pause else -inf
        parcels = self._parcels.get(job)
        if parcels is None:  # The job is a wake-up, which is repeated only if it was not sent.
            has_rest = pause is not None and pending.due_at > oldest
        else:
            while parcels and parcels[0][0] < oldest:
                self._remove_parcel(job)
            has_rest = bool(parcels)
        if has_rest:
            pending.not_before = now + (pause or 0.0)
            pending.was_refused = bool(pause)
            self.add(job, pending)

    def _try_to_send(self, job: Job, pending: _Pending) -> float | None:
        """Send a wake-up or a batch. Return None, or else the seconds after which to try again."""
        untimed = replace(job, eta=0.0) if job.eta else job
        began = monotonic()
        if began < self._down_until:
            return _AGAIN_AFTER
        try:
            app = project_app()
            if app is not self._app:  # A test may replace the app.
                self._disconnect()
                self._app = app
                self._routings = {}
            if job in self._parcels:
                self._send_batch(job, is_brief=pending.has_failed)
            elif not self._wake(job, untimed, pending):
                return _AGAIN_AFTER
        except Exception as error:  # Each kombu transport raises its own errors.
            # If an open connection fails at once, the broker has probably closed it for being idle.
            must_wait = pending.has_failed or self._connection is None
            pending.has_failed = True
            self._disconnect()
            if (must_wait or monotonic() > began + _TIMEOUT / 2) and untimed not in self._failing:
                self._failing.add(untimed)
                routing = self._routings.get(untimed)
                logger.warning(
                    "The workers for %r could not be woken (%s). No message is lost: they find the"
                    " work at the next tick.",
                    routing.route.queue if routing else job.queue or job.own_route,
                    class_name(error.__cause__ or error),
                    extra={"event": "wake_up_failed", "error": class_name(error)},
                )
            return _AGAIN_AFTER if must_wait else 0.0
        pending.has_failed = False
        self._failing.discard(untimed)
        return None

    def _wake(self, job: Job, untimed: Job, pending: _Pending) -> bool:
        """Send the job's wake-up unless it must wait, and return whether it was sent."""
        now = monotonic()
        if now > self._routed_until:
            self._routings = {}
            self.sent_at = {}
            self._routed_until = now + _tick()
        if untimed not in self._routings:  # Asking the routers takes almost as long as sending.
            self._routings[untimed] = routing_of(self._app, untimed)
        routing = self._routings[untimed]
        route = routing.route
        pacing = self._pacings[route.queue, route.priority]
        measure = partial(_messages_ahead, self._connect(), route)
        if pending.is_paced and not pacing.allows(now, measure):
            return False
        earlier = self.sent_at.get(job, [-inf] * _BURST)
        self.sent_at[job] = [*earlier[1:], now]
        send_wake_up(self._app, job, pending.hints, self._connect(), routing)
        self._await_answer()
        return True

    def _send_batch(self, job: Job, *, is_brief: bool) -> None:
        self._connect()
        sent = 0
        most = min(len(self._parcels[job]), _BATCH)
        ends = monotonic() + _BATCH_SECONDS
        has_batches = most > 1 and not is_brief and hasattr(self._producer, "batch")  # kombu 5.7
        with self._producer.batch() if has_batches else nullcontext():
            while sent < most and (not sent or monotonic() < ends):
                _, parcel = self._parcels[job][sent]
                self._publish(parcel, is_brief=is_brief)
                sent += 1
        self._await_answer()
        for _ in range(sent):
            self._remove_parcel(job)

    def _await_answer(self) -> None:
        """Make sure that RabbitMQ has read the messages. Confirms would wait for the disk each time."""
        if self._connection.transport.driver_type == "amqp":
            self._producer.channel.basic_qos(0, 0, False)

    def _publish(self, parcel: Parcel, *, is_brief: bool) -> None:
        """Build the task message here, because ``send_task()`` would send Celery's signals for it."""
        __traceback_hide__ = True
        job = parcel.job
        kwargs = WakeUp(job, max(time(), job.eta), hints=Hints(parcel.since, searches=True)).kwargs
        if parcel.full and not is_brief:
            kwargs |= parcel.full
        else:
            kwargs |= parcel.brief
        eta = datetime.fromtimestamp(job.eta, UTC).isoformat() if job.eta else None
        headers = {"task": WAKE_UP_TASK, "id": str(uuid4()), "eta": eta, "ignore_result": True}
        headers |= {"argsrepr": "()", "kwargsrepr": parcel.label, "shadow": job.own_route}
        options = self._options_for(job.queue)
        own = {"priority": job.priority, "headers": headers | options["headers"]}
        if parcel.group:
            own["MessageGroupId"] = parcel.group
        self._producer.publish(((), kwargs, {}), **options | own)

    def _options_for(self, name: str) -> dict[str, Any]:
        """Return what all messages to this queue have in common. Reading Celery's settings is slow."""
        if name not in self._options:
            headers: dict[str, Any] = {}
            name_project(headers)
            # A queue that is not in the settings may have any definition, so only its workers declare it.
            queue = self._app.amqp.queues.get(name)
            conf = self._app.conf
            self._options[name] = {
                "routing_key": name,
                "headers": headers,
                "serializer": conf.task_serializer,
                "delivery_mode": conf.task_default_delivery_mode,
                "declare": [queue.bind(self._producer.channel)] if queue else [],
            }
        return self._options[name]

    def _connect(self) -> Any:
        """Return the open connection. If kombu itself reopened it, it would have no timeouts."""
        refuse_if_blocked(self._app)
        if self._connection is None or not self._connection.connected:
            self._disconnect()
            try:
                self._connection = connect(self._app, _TIMEOUT)
            except Exception:
                self._down_until = monotonic() + _RECONNECT_AFTER
                raise
            self._producer = self._connection.Producer(auto_declare=False)
            self._options = {}
            agenda.plan(self._close_if_idle, _IDLE, self, _TRACK)
        return self._connection

    def _disconnect(self) -> None:
        abandon(self._connection)
        self._connection = None

    def _close_if_idle(self) -> float | None:
        seconds = self._used_at + _IDLE - monotonic()
        if seconds > 0:
            return seconds
        self._disconnect()
        return None


def _messages_ahead(connection: Any, route: WakeUpRoute) -> int:
    """Return the number of messages behind which a wake-up would wait, or 0 if that is unknown."""
    try:
        return compat.messages_ahead(connection, route.queue, route.priority)
    except Exception:  # The user may lack the permission. Sending reports an outage.
        return 0


def _tick() -> float:
    return outbox_settings().celery.tick.total_seconds()


def wake_in_background(job: Job, after: float = 0.0, hints: Hints = NO_HINTS) -> None:
    """Wake the job in ``after`` seconds. This neither blocks nor raises."""
    _sender.add(job, _Pending(monotonic() + after, hints=hints))


def wake_for_commit(job: Job, hints: Hints) -> None:
    """Wake the job after a commit. Commits in quick succession share a wake-up."""
    not_before = _sender.sent_at.get(job, [-inf])[0] + _BURST_SECONDS
    _sender.add(job, _Pending(monotonic(), not_before, hints))


def continue_in_background(job: Job, hints: Hints) -> None:
    """Wake the job however long its queue is, in place of the wake-up that has left work unfinished."""
    _sender.add(job, _Pending(monotonic(), hints=hints, is_paced=False))


def send_parcel(parcel: Parcel) -> None:
    """Send the parcel behind those of its queue, unless the buffer is full. This neither blocks nor raises."""
    _sender.add_parcel(parcel)


def is_behind() -> bool:
    """Return whether so many parcels are waiting that a backlog should not add more yet."""
    return _sender.size > _BUFFER // 50


def flush_wake_ups(**kwargs: Any) -> None:
    """Wait until the parcels and the due wake-ups have been sent, because the process is ending."""
    _sender.flush()


_sender: Final = _Sender()
atexit.register(flush_wake_ups)
signals.worker_process_shutdown.connect(flush_wake_ups)
register_at_fork(after_in_child=_sender.forget)
