"""Record the numbers that a reader gets, and report the gaps that late messages do not fill."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from datetime import UTC, datetime, timedelta
from functools import partial
from time import monotonic, time
from typing import Final

from django.db import connections

from django_outbox.brokers.celery.log import logger
from django_outbox.brokers.rabbitmq.dead_letters import BROKERS_REASONS, RabbitMQDeadLetters
from django_outbox.brokers.rabbitmq.sole_subscription import SoleSubscription
from django_outbox.brokers.rabbitmq.subscription import AmqpDelivery
from django_outbox.brokers.rabbitmq.topology import configured_connection, topology
from django_outbox.celery_workers.events.reader_lease import in_outbox
from django_outbox.context import fitted
from django_outbox.databases.clock import as_parameter
from django_outbox.databases.connection_cache import in_background, tenants_connection
from django_outbox.databases.outboxes import OutboxTable, all_outboxes
from django_outbox.deliveries.gaps import Gap, Seen, SeenRow, row_name, rows_with_gaps
from django_outbox.foundation.background.agenda import Track, agenda
from django_outbox.foundation.logs import class_name
from django_outbox.messages.counts import count_in
from django_outbox.models import ConsumerProcess, StoredDeadLetter, WakeUpCount
from django_outbox.observers import untraced
from django_outbox.operations.dead_letters.queues import keeps_in_table
from django_outbox.operations.missing_events import advice_for, summary_of

#: The seconds for which a reader waits for the messages of a gap, and for further returned ones.
GRACE: Final = 20.0
#: The same, if RabbitMQ has lately counted a consumer of a lost node, which may have them.
_LONG_GRACE: Final = 300.0
#: How far the clocks of two services' databases may differ.
_SKEW: Final = timedelta(minutes=15)


class GapWatch:
    """Watches the numbers that arrive through one subscription."""

    def __init__(
        self, queue: str, main: OutboxTable, source: SoleSubscription, is_well: Callable[[], bool]
    ) -> None:
        """``main`` has the workers' heartbeats. ``is_well()`` is false while the reader fails or is stuck."""
        self._queue = queue
        self._subscription = source
        self._is_well = is_well
        self._rows: dict[tuple[OutboxTable, str | None], SeenRow] = {}
        self._disturbed_at = monotonic()
        self._patient_until = 0.0
        with tenants_connection():
            self._suspects = set(all_outboxes())  # An earlier reader may have left gaps in any.
        with in_outbox(main) as alias:
            self._uncounted_at = _last_uncounted(queue, alias)
        agenda.plan(self._run, track=Track("missing events", self))

    def record(self, outbox: OutboxTable, tenant: str | None, got: Sequence[AmqpDelivery]) -> None:
        """Commit the numbers of one tenant's messages. Call this before they are acknowledged."""
        if any(each.redelivered for each in got):
            self._disturbed_at = monotonic()  # Further ones may follow in any order.
        counts = [count_in(each.headers, is_redelivered=each.redelivered) for each in got]
        if not any(counts):
            return
        if (outbox, tenant) not in self._rows:
            name = row_name(self._queue, tenant)
            self._rows[outbox, tenant] = SeenRow(outbox.database, name, self._uncounted_at)
        written = self._rows[outbox, tenant].write(
            lambda seen: seen.add(filter(None, counts), time())
        )
        if written.gaps:
            self._suspects.add(outbox)

    def _run(self) -> float | None:
        if self._subscription.is_closed:
            return None
        if self._subscription.lost_consumers:
            self._patient_until = monotonic() + _LONG_GRACE
        if not self._is_well():
            self._disturbed_at = monotonic()
        if monotonic() < self._disturbed_at + GRACE:
            return GRACE / 10
        for outbox in self._suspects.copy():
            self._suspects.remove(outbox)
            try:
                with untraced(), in_background(), in_outbox(outbox):
                    self._check(outbox)
            except Exception as error:  # The gaps stay in their rows, and are checked again.
                self._suspects.add(outbox)
                self._disturbed_at = monotonic()
                text = "Could not check the queue %r for missing events (%s)."
                extra = {"event": "gap_check_failed", "queue": self._queue}
                logger.warning(text, self._queue, class_name(error), extra=extra)
        return GRACE / 10

    def _check(self, outbox: OutboxTable) -> None:
        grace = _LONG_GRACE if monotonic() < self._patient_until else GRACE
        for name, before in rows_with_gaps(self._queue, outbox.database).items():
            row = SeenRow(outbox.database, name, self._uncounted_at)
            after = before
            for gap in before.gaps:
                if gap.noticed and time() < gap.noticed + grace:
                    self._suspects.add(outbox)
                elif gap.noticed:
                    is_lost = not _may_be_dead_letters(self._queue, gap, outbox.database)
                    after = row.write(partial(Seen.close, gap=gap, is_lost=is_lost))
            for loss in set(after.losses).difference(before.losses):
                texts = (summary_of(self._queue, loss), advice_for(self._queue, loss))
                extra = {"event": "events_missing", "queue": self._queue, "count": loss.number}
                logger.error("%s %s", *texts, extra=extra)


def _last_uncounted(queue: str, alias: str) -> datetime | None:
    """Return the last heartbeat of a direct receiver. A row keeps it after the heartbeat is pruned."""
    processes = ConsumerProcess.objects.using(alias).order_by("-seen_at")
    rows = WakeUpCount.objects.using(alias)
    name = fitted(f"uncounted {queue}", 255)
    for seen_at, reports in processes.values_list("seen_at", "reports"):
        if any(each.get("queue") == queue and not each.get("counts_events") for each in reports):
            rows.update_or_create(job=name, defaults={"sent_at": seen_at})
            break
    return rows.filter(job=name).values_list("sent_at", flat=True).first()


def _may_be_dead_letters(queue: str, gap: Gap, alias: str) -> bool:
    """Return whether RabbitMQ may have dead-lettered the gap's messages by itself, so that no reader saw them."""
    if not keeps_in_table():
        store = RabbitMQDeadLetters(topology(), configured_connection())
        return any(store.count(store.queues([queue])).values())
    since = as_parameter(
        datetime.fromtimestamp(gap.enqueued_since, UTC) - _SKEW, connections[alias]
    )
    letters = StoredDeadLetter.objects.using(alias).filter(original_queue=queue)
    reasons = BROKERS_REASONS.values()
    return letters.filter(reason__in=reasons, changed_at__gte=since).exists()
