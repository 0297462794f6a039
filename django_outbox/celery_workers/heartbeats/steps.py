"""The heartbeat of a Celery worker.

The main process writes it, because it holds the connection to the broker and outlives the pool's processes.
"""

from __future__ import annotations

import json
import threading
from collections.abc import Callable
from contextlib import ExitStack, suppress
from functools import partial
from typing import Any, Final

from celery import bootsteps
from django.db import Error as DatabaseError

from django_outbox.brokers.celery.spawning import inherit
from django_outbox.celery_workers.heartbeats import job_reports, task_reports
from django_outbox.celery_workers.heartbeats.datagrams import (
    DATAGRAM_BYTES,
    datagram_pair,
    report_to,
)
from django_outbox.celery_workers.installing import has_messages_in_broker
from django_outbox.celery_workers.prefetching import passing_on_prefetched
from django_outbox.consumers.activity import Activity
from django_outbox.consumers.heartbeat import heartbeat
from django_outbox.consumers.history.recorder import writing
from django_outbox.databases.connecting import without_pools
from django_outbox.databases.connection_cache import tenants_connection
from django_outbox.databases.outboxes import OutboxTable, all_outboxes
from django_outbox.foundation.background.agenda import agenda
from django_outbox.foundation.orm.tenancy import UnknownTenant
from django_outbox.runtime.ticker import Ticker, call_logged

#: The seconds between two searches for the outboxes of new tenants, and after a failed one.
_SEARCH_INTERVAL: Final = 60.0
_SEARCH_AGAIN: Final = 5.0


class WritesHeartbeats(bootsteps.StartStopStep):
    """A Celery bootstep that reports the worker's tasks, its jobs in each outbox, or both."""

    requires = ("celery.worker.components:Pool",)

    def create(self, worker: Any) -> None:
        """Open the socket before the pool starts, so that its processes inherit it."""
        self._worker = worker
        worker.outbox_heartbeats = self
        self.activities: dict[OutboxTable, Activity] = {}
        self._receivers: dict[str, Callable[..., object]] = {}
        self._until_stop = ExitStack()
        self._beating: dict[Activity, ExitStack] = {}
        self._is_connected = False
        self._lock = threading.Lock()
        self._reading, self._writing = datagram_pair()
        self._reading.settimeout(None)  # The project may have set a default timeout.
        self._thread = threading.Thread(target=self._read, name="outbox reports", daemon=True)
        inherit(report_to, self._writing)
        self._tasks: task_reports.TaskActivity | None = None
        if has_messages_in_broker(worker.app):
            self._tasks = task_reports.TaskActivity()
            self._receivers["result"] = self._tasks.count_result
            inherit(task_reports.report_results)
            for signal, receiver in task_reports.RECEIVERS.items():
                self._until_stop.callback(signal.disconnect, receiver)

    def start(self, worker: Any) -> None:
        if self._tasks:
            self.add(self._tasks)
            self._until_stop.enter_context(writing([self._tasks.recorder]))
        if main := getattr(worker, "outbox_main", None):
            job_reports.warn_of_weak_limits(worker, job_reports.JobActivity(worker).served())
            self._receivers["attempts"] = self._count
            self._receivers["running"] = job_reports.note_running
            self._receivers["lease"] = main.keep_lease
            following = Ticker("outbox tenants", self._follow_outboxes, 0, timeout=1)
            self._until_stop.enter_context(following)
            self._until_stop.enter_context(passing_on_prefetched())
        self._thread.start()

    def stop(self, worker: Any) -> None:
        with self._writing, suppress(OSError, RuntimeError):  # It may not have started.
            self._writing.send(b"null")
            self._thread.join(1)
        self._until_stop.close()
        for activity in list(self._beating):
            self._beating.pop(activity).close()

    def terminate(self, worker: Any) -> None:
        self.stop(worker)

    def add(self, activity: Activity) -> None:
        """Include the activity in the heartbeat of the outbox that is being served."""
        with self._lock:
            activity.set_connected(self._is_connected)
            self._beating.setdefault(activity, ExitStack()).enter_context(heartbeat(activity))

    def set_connected(self, consumer: Any, *, is_connected: bool) -> None:
        """Note whether the worker is connected to its broker."""
        if self._tasks and is_connected:
            self._tasks.connect(consumer)
        elif self._tasks:
            self._tasks.consumer = None
        with self._lock:
            self._is_connected = is_connected
            for activity in list(self._beating):
                activity.set_connected(is_connected)

    def _read(self) -> None:
        with self._reading:
            while received := json.loads(self._reading.recv(DATAGRAM_BYTES)):
                kind, arguments = received
                with agenda.working():
                    call_logged(kind, partial(self._receivers[kind], *arguments))

    def _follow_outboxes(self) -> float:
        """Start and stop heartbeats to match the outboxes. Return the seconds until the next call."""
        try:
            with without_pools(), tenants_connection():
                outboxes = set(all_outboxes())
                for outbox in outboxes - self.activities.keys():
                    with outbox.served():
                        activity = job_reports.JobActivity(self._worker)
                        self.add(activity)
                        self.activities[outbox] = activity
        except DatabaseError, UnknownTenant:
            return _SEARCH_AGAIN  # The tasks report an outage.
        for gone in self.activities.keys() - outboxes:
            self._beating.pop(self.activities.pop(gone)).close()
        return _SEARCH_INTERVAL

    def _count(self, *rows: Any) -> None:
        for outbox, consumer, earlier, handled, streak, cause, error, message_id in rows:
            if activity := self.activities.get(OutboxTable(*outbox)):
                # The last failures come after the successes, so that the activity sees their streak.
                outcomes = [cause] * earlier + [None] * handled + [cause] * streak
                for outcome in outcomes:
                    activity.count("", consumer, outcome, error, message_id)


class FollowsConnection(bootsteps.StartStopStep):
    """A Celery bootstep that tells the heartbeat and the keeper whether the broker is connected."""

    # The queues must be declared before their topics are bound.
    requires = ("django_outbox.celery_workers.events.queues:KeepsQueues",)

    def start(self, consumer: Any) -> None:
        consumer.controller.outbox_heartbeats.set_connected(consumer, is_connected=True)
        if main := getattr(consumer.controller, "outbox_main", None):
            main.connect(consumer)

    def stop(self, consumer: Any) -> None:
        consumer.controller.outbox_heartbeats.set_connected(consumer, is_connected=False)
        if main := getattr(consumer.controller, "outbox_main", None):
            main.disconnect()
