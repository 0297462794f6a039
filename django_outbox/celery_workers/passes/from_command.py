"""Wake Celery's workers for the deliveries that a relay command creates."""

from __future__ import annotations

from contextlib import ExitStack

from django.db import Error as DatabaseError
from django.db import connections

from django_outbox.brokers.celery.project import project_app
from django_outbox.brokers.celery.wakeups.jobs import Job, Work
from django_outbox.celery_workers.passes.waking import Waker
from django_outbox.conf import outbox_settings
from django_outbox.databases import serving
from django_outbox.databases.clock import as_microseconds, read_clock
from django_outbox.databases.errors import is_transient
from django_outbox.databases.features import uses_sql
from django_outbox.databases.outboxes import outbox_in
from django_outbox.deliveries.lanes import LATE_COMMIT, LaneFinder
from django_outbox.deliveries.store import Lane
from django_outbox.deliveries.vendors import store_for
from django_outbox.runtime.stop import StopFlag
from django_outbox.tenants import in_served_outbox


class ConsumerWaker:
    """The ``Runner`` with which a relay command wakes Celery's workers.

    It has its own thread, so that the relay never waits for Celery's broker.
    """

    def __init__(self, alias: str) -> None:
        self._alias = alias
        with serving(alias):
            self._waker = Waker(Job(Work.RELAY, *outbox_in(alias)))

    def run(self, stop: StopFlag) -> None:
        """Wake the workers whenever deliveries are due, until ``stop`` is set."""
        shortest, longest = (
            interval.total_seconds() for interval in outbox_settings().poll_interval
        )
        finder = None
        listener = None
        if uses_sql(connections[self._alias]):
            store = store_for(self._alias)
            finder = LaneFinder(store, lambda lane: True, longest)
            listener = store.listener()
        with serving(self._alias), ExitStack() as stack:
            if listener:
                stack.callback(listener.close)
            while not stop.is_set:
                is_listening = False
                try:
                    is_listening = listener is not None and listener.prepare()
                    if finder:
                        finder.is_listening = is_listening
                        payloads = listener.take_payloads() if listener else ()
                        finder.note_notifications(payloads)
                        self._wake_consumers(finder)
                    self._waker.wake_runners()
                except DatabaseError as error:
                    if not is_transient(error):
                        raise
                    connections[self._alias].close()  # The relay reports the outage.
                if listener and is_listening:
                    listener.wait(longest, stop.fileno())
                else:
                    stop.wait(shortest)

    def run_due(self, stop: StopFlag) -> int:
        """Wake the workers once. Return 0, because no message is attempted here."""
        with serving(self._alias):
            self._waker.store_consumers()
            self._waker.wake_consumers()
            self._waker.wake_runners()
        return 0

    def _wake_consumers(self, finder: LaneFinder) -> None:
        self._waker.store_consumers()
        with in_served_outbox():
            lanes = finder.lanes(self._waker.unpaused())
            self._waker.wake(map(self._recent_part, lanes))

    def _recent_part(self, lane: Lane) -> Lane:
        """Skip a backlog of durable calls, which have their envelopes or get them at a tick."""
        if not lane.is_durable:
            return lane
        since = as_microseconds(read_clock(self._alias)) - 2 * LATE_COMMIT
        return lane._replace(due_since=max(lane.due_since, since))


def consumer_wakers(alias: str) -> list[ConsumerWaker]:
    """Return a list with the runner that wakes Celery's workers, or an empty list if there are none."""
    if not outbox_settings().celery.app or project_app().conf.task_always_eager:
        return []
    return [ConsumerWaker(alias)]
