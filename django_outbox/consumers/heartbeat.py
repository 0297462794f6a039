"""Keep the row of a consumer process in ``ConsumerProcess`` up to date.

One background job writes the row for all workers of the process, so a slow handler does not delay the heartbeat and a
slow database does not delay the handlers. The row is only for monitoring, and a failure to write it is ignored.

A heartbeat keeps no connection of its own, because that would double a consumer's connections.
"""

from __future__ import annotations

import os
import socket
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import asdict, replace
from functools import partial
from time import monotonic
from typing import Any, Final

import django_outbox
from django_outbox.consumers.activity import SENDER, Activity, ActivityReport
from django_outbox.databases import outbox_alias
from django_outbox.databases.clock import DatabaseNow
from django_outbox.databases.connection_cache import brief_connection
from django_outbox.foundation.background.agenda import Track
from django_outbox.foundation.logs import class_name
from django_outbox.foundation.logs.safety import get_logger
from django_outbox.foundation.logs.text import storable_text
from django_outbox.models import ConsumerProcess
from django_outbox.runtime.ticker import Ticker
from django_outbox.tenants import current_tenant

logger = get_logger("django_outbox.consumers")

#: Seconds between two heartbeats.
INTERVAL: Final = 10.0
#: The minimum number of seconds between two heartbeats, even if a connection keeps changing its state.
_MIN_INTERVAL: Final = 0.5
#: Seconds that a stopping process waits for its last heartbeat.
_LAST_BEAT_TIMEOUT: Final = 3.0

_lock = threading.Lock()
#: The running heartbeats by process id, database alias and tenant. A forked process starts its own.
_heartbeats: dict[tuple[int, str, str | None], _Heartbeat] = {}


@contextmanager
def heartbeat(activity: Activity) -> Iterator[None]:
    """Include a worker's statistics in this process's heartbeats while the block runs.

    The first worker starts the heartbeat. When the last worker leaves its block, the
    process's ``ConsumerProcess`` row is marked as stopped.
    """
    alias = outbox_alias()
    tenant = current_tenant()
    key = (os.getpid(), alias, tenant)
    with _lock:
        if key in _heartbeats:
            _heartbeats[key].add(activity)
        else:
            _heartbeats[key] = _Heartbeat(alias, tenant, activity)
            _heartbeats[key].ticker.start()
        beating = _heartbeats[key]
    try:
        yield
    except Exception as error:
        activity.problem = f"ended by {class_name(error)}"
        raise
    finally:
        with _lock:
            if not beating.remove(activity):
                del _heartbeats[key]
                beating.ticker.stop()


class _Heartbeat:
    """A background job that regularly writes this process's ``ConsumerProcess`` row."""

    def __init__(self, alias: str, tenant: str | None, first: Activity) -> None:
        self._alias = alias
        self._tenant = tenant
        suffix = f":{os.getpid()}"
        self._name = socket.gethostname()[: 100 - len(suffix)] + suffix
        self._activities: tuple[Activity, ...] = ()
        self._ended: dict[Activity, list[ActivityReport]] = {}
        """The last reports of this process's workers that have ended."""
        self._succeeded_at: dict[tuple[str, str], float] = {}
        self._has_begun = False
        self._wake = threading.Event()
        self._due = 0.0
        self.add(first)
        last = partial(self._beat, stopped=True)
        track = Track("heartbeat", alias)
        self.ticker = Ticker(
            "outbox heartbeat", self._beat, 0, last=last, timeout=_LAST_BEAT_TIMEOUT, track=track
        )

    def add(self, activity: Activity) -> None:
        activity.has_changed = self._wake
        activity.succeeded_at = self._succeeded_at
        self._ended.pop(activity, None)
        self._activities += (activity,)
        self._wake.set()

    def remove(self, activity: Activity) -> bool:
        """Remove a worker's statistics from the heartbeats, and return True.

        If it is the last worker, keep them for the final heartbeat and return False.
        """
        others = tuple(other for other in self._activities if other is not activity)
        if others:
            self._activities = others
            self._ended[activity] = activity.reports()
        return bool(others)

    def _beat(self, *, stopped: bool = False) -> float:
        if stopped or self._wake.is_set() or monotonic() >= self._due:
            self._wake.clear()
            self._due = monotonic() + INTERVAL - _MIN_INTERVAL
            try:
                self._write(self._row(stopped=stopped))
            except Exception as error:  # If the database is down, the workers log that.
                logger.debug(
                    "No heartbeat: %s",
                    class_name(error),
                    extra={"event": "presence_unsaid", "receiver": self._name},
                )
        return _MIN_INTERVAL

    def _row(self, *, stopped: bool) -> dict[str, Any]:
        activities = self._activities
        reports = [report for activity in activities for report in activity.reports()]
        with_ended = list(reports)
        for last_reports in list(self._ended.values()):
            with_ended += last_reports
        if stopped:
            reports = with_ended
        # A connected webhook sender must not hide that the process's consumers are disconnected.
        workers = [activity for activity in activities if activity.transport != SENDER]
        is_connected = any(activity.is_connected for activity in workers or activities)
        problem = next((activity.problem for activity in activities if activity.problem), "")
        row: dict[str, Any] = {
            "seen_at": DatabaseNow(),
            "stopped_at": DatabaseNow() if stopped else None,
            "version": django_outbox.__version__,
            "is_connected": is_connected and not stopped,
            "problem": storable_text(problem),
            "handled": sum(report.handled for report in with_ended),
            "failed": sum(report.failed for report in with_ended),
            "reports": [_as_json(report) for report in reports],
        }
        if not self._has_begun:  # An existing row with this name belongs to an earlier process.
            row["started_at"] = DatabaseNow()
        return row

    def _write(self, row: dict[str, Any]) -> None:
        with brief_connection(self._alias, self._tenant):
            processes = ConsumerProcess.objects.using(self._alias)
            if not processes.filter(name=self._name).update(**row):
                processes.create(name=self._name, **row)
            self._has_begun = True


def _as_json(report: ActivityReport) -> dict[str, Any]:
    return asdict(replace(report, error=storable_text(report.error)))
