"""Decide through a row of ``QueueLease`` when a reader may subscribe to its queue.

The row keeps two readers from subscribing at the same moment. For a quorum queue, it also tells the consumers
that readers have lost with a node from those of other programs, because RabbitMQ counts both. The reading
worker then renews the row with their numbers. See docs/decisions/durable-inbox.md.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from datetime import timedelta
from functools import partial
from math import inf
from time import monotonic
from typing import Any, Final

from django.db.models import QuerySet

from django_outbox.brokers.rabbitmq.sole_subscription import QueueCount, SoleSubscription
from django_outbox.consumers.activity import ReaderState
from django_outbox.context import fitted
from django_outbox.databases import database_for, main_alias
from django_outbox.databases.clock import DatabaseNow
from django_outbox.databases.connection_cache import (
    in_background,
    shared_connection,
    tenants_connection,
)
from django_outbox.databases.outboxes import OutboxTable, all_outboxes
from django_outbox.foundation.background.agenda import Track, agenda
from django_outbox.models import ConsumerProcess, QueueLease
from django_outbox.observers import untraced
from django_outbox.tenants import in_served_outbox

#: For this long after a reader was allowed to start, no other one is.
LEASE: Final = timedelta(seconds=3)
#: The seconds between two renewals, and between two looks of a reader that stands by.
RENEWAL: Final = 5.0
#: A row that has not been renewed for this long has no reader.
LAPSE: Final = timedelta(seconds=15)
#: The seconds within which a reader that stands by notices a row that has lapsed.
UNCLEAR: Final = LAPSE.total_seconds() + 2 * RENEWAL
#: So many looks in a row must allow a takeover, so that a reader can first renew the row after an outage.
_LOOKS: Final = 3
#: The seconds for which a reader that leaves waits for its last write.
_LAST_WRITE: Final = 2.0


class ReaderLease:
    """One reader's use of its queue's row."""

    def __init__(self, queue: str, on_failure: Callable[[], object]) -> None:
        """``on_failure()`` is called in another thread when a renewal has failed."""
        self.may_be_quorum = False
        self.is_taking_over = False
        """Whether the queue has only lost consumers, whose messages RabbitMQ may still keep."""
        self.outbox: OutboxTable | None = None
        """The outbox that has the row."""
        self.failure: tuple[float, Exception] | None = None
        """Since which monotonic time the renewals have failed, and the latest error."""
        self._queue = queue
        self._on_failure = on_failure
        self._track = Track("reader lease", self)
        self._renewed: SoleSubscription | None = None
        self._looks = 0
        self._looked_at = -inf

    def ask(self, subscription: SoleSubscription, count: QueueCount) -> None:
        """Let the subscription begin if no other reader can have messages of the queue."""
        if count.consumers and not (
            self.may_be_quorum and monotonic() >= self._looked_at + RENEWAL
        ):
            return
        self._look(subscription, count)
        self._looked_at = monotonic()

    def _look(self, subscription: SoleSubscription, count: QueueCount) -> None:
        looks = self._looks
        self._looks = 0
        self.is_taking_over = False
        self.outbox = None
        with tenants_connection():
            self.outbox = min(all_outboxes(), key=_shared_first)
        with in_outbox(self.outbox) as alias:
            silence = self._silence_needed(alias, subscription, count)
            if silence is None:
                return
            if count.consumers:
                is_silent = self._row_older_than(alias, silence).exists()
                if is_silent and not subscription.has_new_leader():
                    self._looks = looks + 1
                if self._looks < _LOOKS:
                    return
            self._create_row(alias)
            deadline = monotonic() + LEASE.total_seconds()
            if self._row_older_than(alias, silence).update(renewed_at=DatabaseNow()):
                subscription.begin(deadline, lost_consumers=count.consumers)

    def _silence_needed(
        self, alias: str, subscription: SoleSubscription, count: QueueCount
    ) -> timedelta | None:
        """Return for how long the row must not have changed, or None if somebody consumes the queue."""
        if not count.consumers:
            return LAPSE if self.may_be_quorum and not count.is_certain else LEASE
        lapsed = self._row_older_than(alias, LAPSE)
        own, returned = lapsed.values_list("own_consumers", "lost_consumers").first() or (0, 0)
        if count.consumers > own or self._has_consuming_worker(alias):
            return None
        self.is_taking_over = True
        if count.consumers <= returned:
            return LAPSE
        return timedelta(seconds=subscription.seconds_until_return())

    def _create_row(self, alias: str) -> None:
        if not self._row(alias).exists():
            lapsed = QueueLease(queue=fitted(self._queue), renewed_at=DatabaseNow() - LAPSE)
            database_for(alias).insert_missing([lapsed])

    def _row(self, alias: str) -> QuerySet[QueueLease]:
        return QueueLease.objects.using(alias).filter(queue=fitted(self._queue))

    def _row_older_than(self, alias: str, age: timedelta) -> QuerySet[QueueLease]:
        return self._row(alias).filter(renewed_at__lte=DatabaseNow() - age)

    def _has_consuming_worker(self, alias: str) -> bool:
        """Return whether a live worker reports that it has the queue. Only a reader renews the row."""
        alive = ConsumerProcess.objects.using(alias).with_is_alive().filter(is_alive=True)
        return any(
            report.get("queue") == self._queue and _is_consuming(report)
            for reports in alive.values_list("reports", flat=True)
            for report in reports
        )

    def keep(self, subscription: SoleSubscription) -> None:
        """Renew the row until this subscription ends, if the queue may be a quorum queue."""
        if self.may_be_quorum and subscription is not self._renewed:
            self._renewed = subscription
            self.failure = None
            self.is_taking_over = False
            self._looks = 0
            agenda.plan(partial(self._renew, subscription), track=self._track)

    def _renew(self, subscription: SoleSubscription) -> float | None:
        if subscription is not self._renewed or subscription.is_closed:
            return None
        began = monotonic()
        lost = subscription.lost_consumers
        try:
            self._write(own_consumers=lost + 1, lost_consumers=lost, renewed_at=DatabaseNow())
        except Exception as error:  # The reader decides what to do.
            self.failure = (self.failure[0] if self.failure else began, error)
            self._on_failure()
        else:
            self.failure = None
        return RENEWAL

    def release(self, subscription: SoleSubscription) -> None:
        """Record that the subscription leaves no consumer behind, so that another one is not taken for lost."""
        if not self.may_be_quorum:
            return
        self._renewed = None
        lost = subscription.lost_consumers

        def write() -> None:
            with suppress(Exception):  # The next reader finds one consumer fewer than the row says.
                self._write(
                    own_consumers=lost, lost_consumers=lost, renewed_at=DatabaseNow() - LAPSE
                )

        agenda.plan(write, track=self._track)
        agenda.finish(self._track, _LAST_WRITE)

    def _write(self, **values: Any) -> None:
        if self.outbox is None:
            return
        with untraced(), in_background(), in_outbox(self.outbox) as alias:
            row = self._row(alias)
            if not row.update(**values):  # It is missing after a restore.
                self._create_row(alias)
                row.update(**values)


@contextmanager
def in_outbox(outbox: OutboxTable) -> Iterator[str]:
    """Connect this thread to the outbox during the block, and yield its alias."""
    # It is urgent, because a locked table may block all other connections of the process.
    with shared_connection(outbox.database, is_urgent=True), outbox.served(), in_served_outbox():
        yield outbox.database


def _is_consuming(report: Mapping[str, Any]) -> bool:
    if report.get("reader"):
        return bool(report["reader"] == ReaderState.READING)
    return not (report.get("consumer") or report.get("is_cancelled"))


def _shared_first(outbox: OutboxTable) -> tuple[str, bool]:
    return outbox.tenant or "", outbox.database != main_alias()
