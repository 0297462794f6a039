"""Run the relay in a pass, from where this process has last left off."""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from time import monotonic
from typing import NamedTuple

from django_outbox.brokers.celery.wakeups.jobs import MOST_IDS, Hints
from django_outbox.databases.clock import as_aware
from django_outbox.deliveries.lanes import LATE_COMMIT
from django_outbox.deliveries.store import Lane
from django_outbox.relay.loop import Relay
from django_outbox.relay.outcomes import Totals


class Published(NamedTuple):
    """What a pass has published, and the lanes in which that has created deliveries."""

    totals: Totals
    lanes: list[Lane]


class Publishing:
    """Remembers from which due time the outbox may have messages for one job, the relay or the mail.

    If an older message commits late, its wake-up moves the position back. The tick finds any others.
    Any thread may use this object. If two of them interfere, a message waits for the tick too.
    """

    def __init__(self) -> None:
        self.position = 0
        """The due time from which to read, as in ``Hints.since``."""
        self.is_behind = False
        """Whether the last call of ``publish_due()`` has left a backlog."""
        self._latest = 0
        """The latest time that the database's clock is known to have reached."""
        self._committed = deque[int](maxlen=MOST_IDS)

    def note(self, hints: Hints) -> None:
        """Note where a wake-up says that there are messages."""
        if hints.since is not None:
            self.position = min(self.position, hints.since)
            self._latest = max(self._latest, hints.since)
        self._committed.extend(hints.ids)

    def publish_due(
        self, relays: Sequence[Relay], seconds: float, *, once: bool = False
    ) -> Published:
        """Let each relay publish for about ``seconds``, or one batch. Recent commits go before the rest."""
        since = self.position
        latest = self._latest
        due_from = as_aware(since) if since else None
        published = Published(Totals(), [])
        is_behind = False
        for relay in relays:
            ends = monotonic() + seconds
            totals = relay.publish_due(seconds, since=due_from, once=once)
            is_behind |= relay.has_backlog and (once or monotonic() > ends)
            self._add(published, relay, totals)
        self.is_behind = is_behind
        if is_behind:
            return self.publish_committed(relays, published)
        self._committed.clear()
        if self.position >= since:  # Otherwise another thread has moved it back.
            self.position = max(latest - LATE_COMMIT, 0)
        return published

    def publish_committed(
        self, relays: Sequence[Relay], published: Published | None = None
    ) -> Published:
        """Publish only the messages of recent commits, and add them to ``published``."""
        published = published or Published(Totals(), [])
        committed = self._committed
        self._committed = deque(maxlen=MOST_IDS)
        if committed:
            for relay in relays:
                self._add(published, relay, relay.publish_first(list(committed)))
        return published

    def _add(self, published: Published, relay: Relay, totals: Totals) -> None:
        published.totals.add(totals)
        published.lanes.extend(lane._replace(due_since=self._latest) for lane in relay.new_lanes)
