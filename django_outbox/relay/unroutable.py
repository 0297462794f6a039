"""Track whether unroutable messages exist, and which of their topics have become routable again.

An unroutable message blocks only its own topic within its aggregate. That rule makes claims slower,
so it is applied only while such messages exist. When one of them is published, the other waiting
messages of its topic become due, and so do those of its aggregate that holding.py has held back.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from datetime import timedelta
from functools import partial
from time import monotonic

from django_outbox.causes import UNROUTABLE_CAUSES, Cause
from django_outbox.databases import Database, lifecycle
from django_outbox.databases.clock import DatabaseNow
from django_outbox.deliveries.lanes import SurveySpacing
from django_outbox.foundation.logs import message_count_text
from django_outbox.foundation.logs.safety import get_logger
from django_outbox.messages.batches import Claimed, Published, Retry, Settlement
from django_outbox.models import OutboxMessage, OutboxMessageQuerySet

logger = get_logger(__name__)

#: The least seconds between two searches for unroutable messages that other relays have tried.
_SEARCH_INTERVAL = 10.0
#: Seconds between two calls of ``make_due`` that do any work.
_MAKE_DUE_INTERVAL = 5.0
#: The maximum seconds that one call of ``make_due`` spends on one topic.
_MAKE_DUE_SECONDS = 1.0
#: The number of rows that ``make_due`` updates in one transaction.
_MADE_DUE_AT_ONCE = 2000


class UnroutableMessages:
    """Tracks unroutable messages for one relay.

    Only the relay's own thread may use it. All times are monotonic seconds.
    """

    def __init__(self, database: Database, longest_backoff: timedelta) -> None:
        self._database = database
        self._longest_backoff = longest_backoff.total_seconds()
        self._spacing = SurveySpacing()
        self._routable_again: set[str] = set()
        self._advanced: set[str] = set()
        """The ids of the aggregates in which a held message may be next."""
        self._expected_until = 0.0
        self._search_at = 0.0
        self._make_due_at = 0.0

    @property
    def are_expected(self) -> bool:
        """Return whether the outbox may contain unroutable messages.

        If it may, claims use a slower query in which such a message blocks only its own topic.
        """
        return monotonic() < self._expected_until

    @property
    def is_search_due(self) -> bool:
        """Return whether ``search()`` would query the outbox."""
        return monotonic() >= self._search_at

    def record(self, claimed: Sequence[Claimed], decided: Mapping[int, Settlement]) -> None:
        """Record which messages of a settled batch were unroutable, and which became routable."""
        if any(
            isinstance(outcome, Retry) and not outcome.is_charged for outcome in decided.values()
        ):
            # The message is retried within the longest backoff, and the relay that retries it
            # renews this.
            self._expected_until = monotonic() + self._longest_backoff
        are_expected = self.are_expected
        for row in claimed:
            was_unroutable = row.unroutable_for is not None
            if (was_unroutable or are_expected) and isinstance(decided[row.row_id], Published):
                if row.message.is_ordered:
                    self._advanced.add(row.message.aggregate_id)
                if was_unroutable:
                    self._routable_again.add(row.message.topic)

    def wake_held(self, *, everywhere: bool = False) -> bool:
        """Make the held messages due whose aggregate has advanced, and return whether there were any."""
        if not (self._advanced or everywhere):
            return False
        held = self._rows.retrying().filter(
            last_cause=Cause.WAITS_FOR_EARLIER, available_at__gt=DatabaseNow()
        )
        found = held if everywhere else held.filter(aggregate_id__in=self._advanced)
        ids = list(found.values_list("id", flat=True)[:_MADE_DUE_AT_ONCE])
        self._advanced = set()
        return bool(ids) and self._database.retrying(partial(self._end_backoff, held, ids)) > 0

    def _end_backoff(self, rows: OutboxMessageQuerySet, ids: list[int]) -> int:
        with self._database.transaction_between_claims():
            return lifecycle.make_due(rows.filter(id__in=ids))

    def search(self) -> bool:
        """Query the outbox for pending or dead unroutable messages, and return whether there are any.

        If the last query was recent, return False without a query. The query is
        needed because this relay does not see the results for other relays' topics.
        """
        if not self.is_search_due:
            return False
        began = monotonic()
        pending = self._rows.pending().filter(attempts__gt=0)
        dead = self._rows.dead().filter(last_cause__in=UNROUTABLE_CAUSES).exclude(aggregate_id="")
        # Each order is that of an index.
        has_any = any(map(self._database.has_any, (pending, dead.order_by("published_at", "id"))))
        self._spacing.record(monotonic() - began)
        self._search_at = began + max(_SEARCH_INTERVAL, self._spacing.interval(is_urgent=False))
        if not has_any:
            return False
        self._expected_until = monotonic() + self._longest_backoff
        return True

    def make_due(self) -> bool:
        """End the backoff of the unroutable messages whose topic has become routable again, and return True.

        Do nothing and return False if there is no such topic, or if this was done less than five
        seconds ago.
        """
        if not self._routable_again or monotonic() < self._make_due_at:
            return False
        for topic in sorted(self._routable_again):
            self._make_topic_due(topic)
        self._routable_again.clear()
        self._make_due_at = monotonic() + _MAKE_DUE_INTERVAL
        return True

    def _make_topic_due(self, topic: str) -> None:
        """Make the unroutable messages of one topic due now, within a time limit.

        Their ``attempts`` column is not reset, so they still block the later messages that must
        wait for them. If the time runs out, the remaining messages are made due by a later call,
        after one of the updated messages has been published.
        """
        # A row that has also failed for another reason keeps its backoff.
        waiting = self._rows.retrying().filter(
            topic=topic, attempts=1, available_at__gt=DatabaseNow()
        )
        waiting = waiting.exclude(last_cause=Cause.WAITS_FOR_EARLIER)
        count = 0
        ends = monotonic() + _MAKE_DUE_SECONDS
        while monotonic() < ends:
            ids = list(waiting.values_list("id", flat=True)[:_MADE_DUE_AT_ONCE])
            if not ids:
                break
            count += self._database.retrying(partial(self._end_backoff, waiting, ids))
        if count:
            logger.warning(
                "The topic %r is routable again. Retrying %s now.",
                topic,
                message_count_text(count),
                extra={"event": "topic_routable", "topic": topic, "count": count},
            )

    @property
    def _rows(self) -> OutboxMessageQuerySet:
        """Return the outbox rows that were found to be unroutable, sorted by aggregate and id.

        This order matches the index of messages that have been attempted. With that index, the
        query is fast even if a large table has only a few unroutable rows.
        """
        return (
            OutboxMessage.objects.using(self._database.alias)
            .filter(unroutable_since__isnull=False)
            .order_by("aggregate_type", "aggregate_id", "id")
        )
