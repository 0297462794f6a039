"""Warn when ``SEND_TO`` sends an event only to other services, although a consumer here handles it."""

from __future__ import annotations

from django.conf import settings

from django_outbox.deliveries.missed_topics import consumers_that_miss, may_miss_topics
from django_outbox.foundation.logs.safety import get_logger
from django_outbox.messages.batches import Batch

logger = get_logger(__name__)


class MissedTopics:
    """Logs one warning for each consumer that misses events, unless the check ``W360`` is silenced."""

    def __init__(self) -> None:
        self._is_on = (
            may_miss_topics() and "django_outbox.W360" not in settings.SILENCED_SYSTEM_CHECKS
        )
        self._reported: set[str] = set()

    def report(self, batch: Batch) -> None:
        """Warn about each consumer that handles one of the batch's topics, but will not get it."""
        if not self._is_on:
            return
        for topic in {row.message.topic for row in batch.claimed}:
            names = {consumer.name for consumer in consumers_that_miss(topic)}
            for name in sorted(names - self._reported):
                logger.warning(
                    "The consumer %r handles %r, but does not get this project's own events of that"
                    " topic, because SEND_TO sends them only to other services. For the route that"
                    " serves both, run manage.py check --database default, and see W360.",
                    name,
                    topic,
                    extra={"event": "own_events_missed", "consumer": name, "topic": topic},
                )
            self._reported |= names
