"""What a relay knows of unroutable messages: whether there are any, and which topics have a route again.

An unroutable message blocks only its own topic within its aggregate. That makes a claim slower, so claims allow for
it only while there are such messages. When one of them is published, the others of its topic are made due.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping, Sequence
from datetime import timedelta
from functools import partial
from time import monotonic

from django_outbox.batches import Claimed, Published, Retry, Settlement
from django_outbox.databases import Database
from django_outbox.databases.clock import DatabaseNow
from django_outbox.logs import messages_in_words
from django_outbox.models import OutboxMessage, OutboxMessageQuerySet

logger = logging.getLogger(__name__)

#: Seconds between two searches for unroutable messages that other relays have tried.
_SEARCH_INTERVAL = 10.0
#: Seconds between two runs of ``make_due``, and for how long one topic may keep the relay from its other work.
_MAKE_DUE_INTERVAL, _MAKE_DUE_SECONDS = 5.0, 1.0
#: Rows in one transaction of ``make_due``.
_MADE_DUE_AT_ONCE = 2000


class UnroutableMessages:
    """Used by the relay's own thread only. Times are monotonic seconds."""

    def __init__(self, database: Database, longest_backoff: timedelta) -> None:
        self._database = database
        self._longest_backoff = longest_backoff.total_seconds()
        self._routable_again: set[str] = set()
        self._expected_until = self._search_at = self._make_due_at = 0.0

    @property
    def are_expected(self) -> bool:
        """Whether claims have to allow for unroutable rows: ``Limits.unroutable_apart``."""
        return monotonic() < self._expected_until

    def record(self, claimed: Sequence[Claimed], decided: Mapping[int, Settlement]) -> None:
        """Note which messages of a settled batch were unroutable, and which no longer are."""
        if any(isinstance(each, Retry) and not each.is_charged for each in decided.values()):
            # The relay that tries the message next, a backoff from now at the latest, records it in turn.
            self._expected_until = monotonic() + self._longest_backoff
        self._routable_again.update(
            each.message.topic
            for each in claimed
            if each.unroutable_for is not None and isinstance(decided[each.row_id], Published)
        )

    def search(self) -> bool:
        """Ask the table now and then, since a relay never tries other relays' topics. True: some were found."""
        if monotonic() < self._search_at:
            return False
        self._search_at = monotonic() + _SEARCH_INTERVAL
        tried = self._rows.pending().filter(attempts__gt=0)
        if tried.values_list("id", flat=True).first() is None:
            return False
        self._expected_until = monotonic() + self._longest_backoff
        return True

    def make_due(self) -> bool:
        """End the backoff of messages whose topic has a route again. False: there is no such topic, or not yet."""
        if not self._routable_again or monotonic() < self._make_due_at:
            return False
        for topic in sorted(self._routable_again):
            self._make_topic_due(topic)
        self._routable_again.clear()
        self._make_due_at = monotonic() + _MAKE_DUE_INTERVAL
        return True

    def _make_topic_due(self, topic: str) -> None:
        """Rows keep their turn within their aggregates, by their attempts.

        Those that are left when time is up follow after one of these is published.
        """
        # A row that failed for another reason as well waits out its own backoff.
        waiting = self._rows.retrying().filter(
            topic=topic, attempts=1, available_at__gt=DatabaseNow()
        )

        def update(ids: list[int]) -> int:
            with self._database.transaction_between_claims():
                return waiting.filter(id__in=ids).update(available_at=DatabaseNow())

        count, ends = 0, monotonic() + _MAKE_DUE_SECONDS
        while monotonic() < ends and (
            ids := list(waiting.values_list("id", flat=True)[:_MADE_DUE_AT_ONCE])
        ):
            count += self._database.retrying(partial(update, ids))
        if count:
            logger.warning(
                "Messages of %r get through again: %s that waited for it are due now.",
                topic,
                messages_in_words(count),
                extra={"event": "topic_routable", "topic": topic, "count": count},
            )

    @property
    def _rows(self) -> OutboxMessageQuerySet:
        """In the order of the index of tried messages: they may be few among many others."""
        return (
            OutboxMessage.objects.using(self._database.alias)
            .filter(unroutable_since__isnull=False)
            .order_by("aggregate_type", "aggregate_id", "id")
        )
