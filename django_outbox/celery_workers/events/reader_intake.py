"""The messages that a reader has received from RabbitMQ. Those that it refuses go to the dead-letter queue."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from typing import Any
from uuid import UUID

from django_outbox.brokers.celery.events.arrivals import arrival_of, outline_of
from django_outbox.brokers.celery.log import logger
from django_outbox.brokers.rabbitmq.dead_letters import dead_letter_id, restored_delivery
from django_outbox.brokers.rabbitmq.retries import Republisher
from django_outbox.brokers.rabbitmq.subscription import AmqpDelivery
from django_outbox.brokers.rabbitmq.topology import configured_connection, topology
from django_outbox.celery_workers.events.intake import Intake, Unstorable
from django_outbox.celery_workers.events.missing import GapWatch
from django_outbox.databases.outboxes import OutboxTable
from django_outbox.deliveries.receiving import Arrival
from django_outbox.messages.counts import COUNT_HEADER
from django_outbox.transports import SourceUnavailable
from django_outbox.transports.dead_letters import RawLetter


class ReaderIntake(Intake[AmqpDelivery]):
    """The unacknowledged messages of one reader."""

    def __init__(self, queue: str, tasks: Mapping[str, Any], declare: Callable[[], object]) -> None:
        """``tasks`` are those of the worker's app. ``declare()`` creates a missing dead-letter queue."""
        super().__init__(queue)
        self.watch: GapWatch | None = None
        """What records the senders' numbers, for as long as the subscription lasts."""
        self._tasks = tasks
        self._declare = declare
        self._republisher = Republisher(configured_connection(), topology())
        self._left_behind: Arrival | None = None
        """The first event that was not stored when its subscription ended."""
        self._has_had_new = False
        """Whether a message has arrived for the first time since the last one that was returned."""

    def add(self, received: AmqpDelivery) -> None:
        if received.redelivered and self._has_had_new:
            self._report_overtaken()
        self._has_had_new = not received.redelivered
        super().add(received)

    def forget(self) -> None:
        if self._unstored and not self._unstored[0].refusal:
            self._left_behind = self._unstored[0].arrival
        self.watch = None
        self._has_had_new = False
        super().forget()

    def prove_health(self, *, is_needed: bool) -> None:
        """Store the first event that a subscription has left behind, or raise the error that prevents it.

        A reader that subscribed without this proof would return the same messages again and again.
        The event overtakes nothing, and its redelivery is a duplicate.
        """
        __traceback_hide__ = True
        if self._left_behind is not None and is_needed:
            with suppress(Unstorable):
                self._store([self._left_behind], [])
            self._inboxes.clear()
        self._left_behind = None

    def close(self) -> None:
        self._republisher.close()

    def _arrival_of(self, received: AmqpDelivery) -> Arrival | None:
        return arrival_of(received, self._tasks)

    def _outline_of(self, received: AmqpDelivery) -> Arrival | None:
        return outline_of(received, self._tasks)

    def _outline_of_letter(self, raw: RawLetter) -> Arrival | None:
        return self._outline_of(restored_delivery(raw)._replace(queue=self.queue))

    def _letter_id(self, received: AmqpDelivery) -> UUID:
        return UUID(dead_letter_id(received))

    def _note_stored(self, outbox: OutboxTable, messages: Sequence[AmqpDelivery]) -> None:
        if self.watch:
            self.watch.record(outbox, messages)

    def _dead_letter(self, received: AmqpDelivery, reason: str, cause: str) -> str:
        if COUNT_HEADER in received.headers:
            with suppress(Unstorable):
                self._store([], [received])
        try:
            self._republisher.dead_letter(received, reason, cause)
        except SourceUnavailable as error:
            self._declare()
            return f"it holds a dead letter, because {error}"
        return ""

    def _report_overtaken(self) -> None:
        logger.error(
            "RabbitMQ has returned a lost consumer's messages to the queue %r after later ones were"
            " stored. Those events are handled too, but may be out of order. Check the results of"
            " the consumers that depend on it.",
            self.queue,
            extra={"event": "events_overtaken", "queue": self.queue},
        )
