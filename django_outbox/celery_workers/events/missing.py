"""Record the numbers that a reader gets, and report the missing ones that do not arrive late."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from datetime import timedelta
from functools import partial
from time import monotonic
from typing import Final

from django.db import connections

from django_outbox.brokers.celery.log import logger
from django_outbox.brokers.rabbitmq.sole_subscription import SoleSubscription
from django_outbox.brokers.rabbitmq.subscription import AmqpDelivery
from django_outbox.celery_workers.events.reader_lease import in_outbox
from django_outbox.context import fitted
from django_outbox.databases.clock import (
    as_microseconds,
    as_moment,
    as_parameter,
    read_clock,
)
from django_outbox.databases.connection_cache import in_background, tenants_connection
from django_outbox.databases.outboxes import OutboxTable, all_outboxes
from django_outbox.deliveries.gaps import edit_series, note_count
from django_outbox.foundation.background.agenda import Track, agenda
from django_outbox.foundation.logs import class_name
from django_outbox.messages.counts import Count, Ranges, counts_in, without
from django_outbox.models import CONSUMER_SILENCE, ConsumerProcess, ReceivedSeries, UncountedQueue
from django_outbox.observers import untraced
from django_outbox.operations.missing_events import advice_for, summary_of

#: The seconds for which a reader waits for missing messages, and for further returned ones.
GRACE: Final = 20.0
#: The same, if RabbitMQ has lately counted a consumer of a lost node, which may have them.
_LONG_GRACE: Final = 300.0
#: How far a sender's clock may be ahead.
_SKEW: Final = timedelta(seconds=5)


class GapWatch:
    """Watches the numbers that arrive through one subscription."""

    def __init__(
        self, queue: str, main: OutboxTable, source: SoleSubscription, is_well: Callable[[], bool]
    ) -> None:
        """``main`` has the workers' heartbeats. ``is_well()`` is false while the reader fails or is stuck."""
        self._queue = queue
        self._subscription = source
        self._is_well = is_well
        self._disturbed_at = monotonic()
        self._patient_until = 0.0
        self._noticed: dict[str, tuple[float, Ranges]] = {}
        """For each series, when it was found to lack which numbers."""
        with tenants_connection():
            self._suspects = set(all_outboxes())  # An earlier reader may have left gaps in any.
        with in_outbox(main) as alias:
            self._uncounted_until = _last_uncounted(queue, alias)
        agenda.plan(self._run, track=Track("missing events", self))

    def record(self, outbox: OutboxTable, got: Sequence[AmqpDelivery]) -> None:
        """Commit the numbers of one tenant's messages. Call this before they are acknowledged."""
        if any(each.redelivered for each in got):
            self._disturbed_at = monotonic()  # Further ones may follow in any order.
        counts = counts_in(each.headers for each in got)
        for name in {count.series for count in counts}:
            if edit_series(outbox.database, self._queue, name, partial(self._note, counts)).missing:
                self._suspects.add(outbox)

    def _note(self, counts: Sequence[Count], row: ReceivedSeries) -> None:
        for count in counts:
            if count.series == row.name:
                note_count(row, count, self._uncounted_until)

    def _run(self) -> float | None:
        if self._subscription.is_closed:
            return None
        if self._subscription.lost_consumers:
            self._patient_until = monotonic() + _LONG_GRACE
        if not self._is_well():
            self._disturbed_at = monotonic()
            return GRACE / 10
        for outbox in self._suspects.copy():
            self._suspects.remove(outbox)
            try:
                with untraced(), in_background(), in_outbox(outbox):
                    self._check(outbox)
            except Exception as error:  # The numbers stay in their rows, and are checked again.
                self._suspects.add(outbox)
                text = "Could not check the queue %r for missing events (%s)."
                extra = {"event": "gap_check_failed", "queue": self._queue}
                logger.warning(text, self._queue, class_name(error), extra=extra)
                return GRACE
        return GRACE / 10

    def _check(self, outbox: OutboxTable) -> None:
        grace = _LONG_GRACE if monotonic() < self._patient_until else GRACE
        rows = ReceivedSeries.objects.using(outbox.database)
        for row in rows.filter(queue=fitted(self._queue), is_reported=False):
            since, numbers = self._noticed.pop(row.name, (0.0, ()))
            if not row.missing:
                continue
            if not _lacks(row, numbers):
                since, numbers = monotonic(), row.missing
            if monotonic() < max(since, self._disturbed_at) + grace:
                self._noticed[row.name] = (since, numbers)
                self._suspects.add(outbox)
            else:
                self._report(outbox, row.name, numbers)

    def _report(self, outbox: OutboxTable, name: str, numbers: Ranges) -> None:
        def mark(row: ReceivedSeries) -> None:
            row.is_reported = _lacks(row, numbers)

        row = edit_series(outbox.database, self._queue, name, mark)
        if row.is_reported:
            extra = {"event": "events_missing", "queue": self._queue, "count": row.missing_count}
            logger.error("%s %s", summary_of(row), advice_for(row), extra=extra)
        else:
            self._suspects.add(outbox)


def _lacks(row: ReceivedSeries, numbers: Ranges) -> bool:
    """Return whether any of these numbers is still missing."""
    return bool(without(row.missing, numbers) != row.missing)


def _last_uncounted(queue: str, alias: str) -> int:
    """Return until when a process that records no numbers has read the queue, in milliseconds, or else 0."""
    processes = ConsumerProcess.objects.using(alias).order_by("-seen_at")
    rows = UncountedQueue.objects.using(alias)  # Its row outlasts the heartbeat.
    name = fitted(queue)
    connection = connections[alias]
    for seen_at, stopped_at, reports in processes.values_list("seen_at", "stopped_at", "reports"):
        if any(each.get("queue") == queue and not each.get("has_series") for each in reports):
            # A killed process has run for a while after its last heartbeat, but not beside this reader.
            latest = as_moment(seen_at, connection) + (_SKEW if stopped_at else CONSUMER_SILENCE)
            ended = as_parameter(min(latest, read_clock(alias)), connection)
            if not rows.filter(queue=name, read_until__gt=seen_at).exists():
                rows.update_or_create(queue=name, defaults={"read_until": ended})
            break
    last = rows.filter(queue=name).values_list("read_until", flat=True).first()
    return as_microseconds(as_moment(last, connection)) // 1000 if last else 0
