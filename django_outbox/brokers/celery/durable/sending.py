"""Send envelopes from a background thread, so that no caller waits for the broker.

The thread has no database connection. If it drops an envelope, recovery.py sends another one.
"""

from __future__ import annotations

import atexit
import os
import threading
from collections import deque
from collections.abc import Sequence
from contextlib import suppress
from datetime import UTC, datetime
from time import monotonic, sleep, time
from typing import Any, Final, NamedTuple
from uuid import uuid4

from celery import signals

from django_outbox.brokers.celery.connecting import connection_with_timeout, limit_amqp_waits
from django_outbox.brokers.celery.durable.envelopes import ENVELOPE, LARGEST_COPY, MARKER, Envelope
from django_outbox.brokers.celery.names import WAKE_UP_TASK
from django_outbox.brokers.celery.project import project_app
from django_outbox.brokers.celery.wakeups.jobs import Hints, Job, WakeUp, Work
from django_outbox.brokers.celery.wakeups.other_apps import name_project
from django_outbox.brokers.celery.wakeups.sender import close_quietly, log_failure
from django_outbox.conf import outbox_settings
from django_outbox.context import start_detached
from django_outbox.databases.outboxes import OutboxTable
from django_outbox.messages.routing import DURABLE_CONSUMER
from django_outbox.observers import untraced

#: The most bytes that wait in a process. Above half of that, envelopes get no copy of their call.
_BUFFER: Final = 128_000_000
#: What an envelope counts in addition to that copy.
_OVERHEAD: Final = 1000
#: RabbitMQ is asked for an answer after this many messages.
_BATCH: Final = 100
#: The seconds for which the thread waits for the broker, for work, and before it tries again.
_TIMEOUT, _IDLE, _AGAIN_AFTER = 4.0, 60.0, 0.25


class _Letter(NamedTuple):
    job: Job
    content: Envelope | Sequence[Any]
    """An envelope, or the fields of a marker."""
    since: int | None
    size: int
    added_at: float


class _Sender:
    def __init__(self) -> None:
        self.forget()

    def forget(self) -> None:
        """Start from scratch, as a forked process must. The parent's connection is left alone."""
        self._changed = threading.Condition()
        self._waiting = deque[_Letter]()
        self.size = 0
        """The bytes that are waiting or being sent."""
        self._is_running = self._is_failing = False
        self._app: Any = None
        self._connection: Any = None
        self._producer: Any = None
        self._options: dict[str, dict[str, Any]] = {}

    def add(self, letter: _Letter) -> None:
        with self._changed:
            if self.size + letter.size <= _BUFFER:
                self._waiting.append(letter)
                self.size += letter.size
            if not self._is_running:
                with suppress(RuntimeError):  # No thread can be started during the shutdown.
                    work = self._send_until_idle
                    start_detached(
                        threading.Thread(target=work, name="outbox envelopes", daemon=True)
                    )
                    self._is_running = True
            self._changed.notify_all()

    def flush(self) -> None:
        with self._changed:
            while self.size and not self._is_failing and self._changed.wait(_TIMEOUT / 2):
                pass

    def _send_until_idle(self) -> None:
        with untraced():
            while batch := self._take():
                size, left = sum(each.size for each in batch), deque(batch)
                gives_up_at = batch[-1].added_at + outbox_settings().celery.tick.total_seconds()
                is_first = True
                while left and not (self._is_failing and monotonic() > gives_up_at):
                    self._try_to_send(left, is_first=is_first)
                    is_first = False
                with self._changed:
                    self.size -= size
                    self._changed.notify_all()

    def _take(self) -> list[_Letter]:
        """Wait for letters and return some. Return none if the thread must end."""
        with self._changed:
            if self._changed.wait_for(lambda: self._waiting, _IDLE):
                return [self._waiting.popleft() for _ in range(min(len(self._waiting), _BATCH))]
            self._is_running, connection, self._connection = False, self._connection, None
        close_quietly(connection)
        return []

    def _try_to_send(self, letters: deque[_Letter], *, is_first: bool) -> None:
        """Send the letters and remove them. A second try has no copies, in case they were too large."""
        try:
            app = project_app()
            if self._connection is None or app is not self._app:  # A test may replace the app.
                close_quietly(self._connection)
                self._app = app
                self._connection = connection_with_timeout(app, _TIMEOUT, confirm_publish=False)
                limit_amqp_waits(self._connection, _TIMEOUT)
                self._producer, self._options = self._connection.Producer(auto_declare=False), {}
            if self._connection.transport.driver_type == "amqp":
                for each in letters:
                    self._publish(each, has_copy=is_first)
                # Any answer shows that the connection works. Confirms would wait for the disk each time.
                self._producer.channel.basic_qos(0, 0, False)
                letters.clear()
            elif is_first and len(letters) > 1 and hasattr(self._producer, "batch"):  # kombu 5.7
                with self._producer.batch():
                    for each in letters:
                        self._publish(each, has_copy=True)
                letters.clear()
            while letters:
                self._publish(letters[0], has_copy=is_first)
                letters.popleft()
            self._is_failing = False
        except Exception as error:  # Each kombu transport raises its own errors.
            close_quietly(self._connection)
            self._connection = None
            if not is_first:  # The broker may only have closed an idle connection.
                if not self._is_failing:
                    log_failure(error)
                self._is_failing = True
                sleep(_AGAIN_AFTER)

    def _publish(self, letter: _Letter, *, has_copy: bool) -> None:
        """Build the task message here, because ``send_task()`` would send Celery's signals for it."""
        __traceback_hide__ = True
        job, content = letter.job, letter.content
        kwargs = WakeUp(job, max(time(), job.eta), hints=Hints(letter.since, searches=True)).kwargs
        if isinstance(content, Envelope):
            kwargs[ENVELOPE] = (content if has_copy else content._replace(payload=None))._asdict()
        else:
            kwargs[MARKER] = list(content)
        eta = datetime.fromtimestamp(job.eta, UTC).isoformat() if job.eta else None
        headers = {"task": WAKE_UP_TASK, "id": str(uuid4()), "eta": eta, "ignore_result": True}
        headers |= {"argsrepr": "()", "kwargsrepr": repr(content), "shadow": job.own_route}
        options = self._options_for(job.queue)
        own = {"priority": job.priority, "headers": headers | options["headers"]}
        self._producer.publish(((), kwargs, {}), **options | own)

    def _options_for(self, name: str) -> dict[str, Any]:
        """Return what all messages to this queue have in common. Reading Celery's settings is slow."""
        if name not in self._options:
            name_project(headers := dict[str, Any]())
            # A queue that is not in the settings may have any definition, so only its workers declare it.
            queue, conf = self._app.amqp.queues.get(name), self._app.conf
            self._options[name] = {
                "routing_key": name,
                "headers": headers,
                "serializer": conf.task_serializer,
                "delivery_mode": conf.task_default_delivery_mode,
                "declare": [queue.bind(self._producer.channel)] if queue else [],
            }
        return self._options[name]


def _job(outbox: OutboxTable, queue: str, niceness: int, eta: float = 0.0) -> Job:
    return Job(Work.CONSUMER, *outbox, DURABLE_CONSUMER, queue, abs(niceness), eta)


def send_envelope(
    outbox: OutboxTable, envelope: Envelope, size: int, since: int | None = None
) -> None:
    """Send the envelope of a call with this many bytes. This neither blocks nor raises.

    ``since`` is as in ``Hints``, if the call may not have been published yet.
    """
    if size > LARGEST_COPY or _sender.size > _BUFFER // 2:
        envelope, size = envelope._replace(payload=None), 0
    job = _job(outbox, envelope.queue, envelope.niceness, envelope.eta)
    _sender.add(_Letter(job, envelope, since, size + _OVERHEAD, monotonic()))


def send_marker(outbox: OutboxTable, queue: str, niceness: int, fields: Sequence[Any]) -> None:
    """Send a marker behind the envelopes of this queue and priority."""
    _sender.add(_Letter(_job(outbox, queue, niceness), fields, None, _OVERHEAD, monotonic()))


def is_behind() -> bool:
    """Return whether so many envelopes are waiting that a backlog should not add more yet."""
    return _sender.size > _BUFFER // 50


def flush_envelopes(**kwargs: Any) -> None:
    """Wait for as long as envelopes are being sent, because the process is ending."""
    _sender.flush()


_sender: Final = _Sender()
atexit.register(flush_envelopes)
signals.worker_process_shutdown.connect(flush_envelopes)
if hasattr(os, "register_at_fork"):  # Windows cannot fork.
    os.register_at_fork(after_in_child=_sender.forget)
