"""Publish a retry or a dead letter from a Celery worker's main process.

A task normally publishes its own. This is for the messages that no task has received, and for
those whose copy the task could not publish.
"""

from __future__ import annotations

from dataclasses import dataclass
from datetime import timedelta
from time import monotonic
from typing import Any, Final

from amqp import Message

from django_outbox.brokers.celery.events.republishing import NO_WAIT_QUEUES
from django_outbox.brokers.rabbitmq.topology import WorkQueue
from django_outbox.messages.amqp import is_broker_header
from django_outbox.transports.headers import (
    EXCHANGE,
    POISON,
    ROUTING_KEY,
    STILL_TO_WAIT,
    dead_letter_headers,
)

#: Seconds to wait for a confirmation. The worker's main loop does nothing else meanwhile.
_CONFIRM_TIMEOUT: Final = 5.0
#: The headers that describe one delivery. kombu has already decompressed the body.
_DROPPED_HEADERS: Final = (STILL_TO_WAIT, NO_WAIT_QUEUES, "compression")
#: RabbitMQ refuses the name of another user, and a dead letter must not expire.
_DROPPED_PROPERTIES: Final = ("user_id", "expiration")


@dataclass(frozen=True, slots=True)
class DeadLetter:
    """The decision to dead-letter a message."""

    reason: str
    cause: str


@dataclass(frozen=True, slots=True)
class NextAttempt:
    """The decision to try a message again."""

    retries: int
    """The number of attempts that count as made."""
    due_at: float
    """The time of the attempt, on the monotonic clock."""


@dataclass(frozen=True, slots=True)
class Copy:
    """A message for the default exchange, which needs no binding."""

    queue: str
    message: Message

    def publish(self, connection: Any) -> None:
        """Return once RabbitMQ has confirmed that the queue has the message."""
        connection.connect()  # Otherwise, kombu would keep trying.
        connection.default_channel.basic_publish_confirm(
            self.message, "", self.queue, mandatory=True, timeout=_CONFIRM_TIMEOUT
        )


class Original:
    """What a message contained when it arrived. The worker may later hide its body from the log."""

    def __init__(self, message: Any, name: str, queue: WorkQueue) -> None:
        self.name = name
        """The name of the queue or partition that the message came from."""
        self.queue = queue
        self._body = message.body
        self._headers = dict(message.headers)
        self._properties = message.properties
        self._delivery = dict(message.delivery_info)

    @property
    def id(self) -> str:
        """The id of the event or task."""
        return str(self._headers.get("id"))

    @property
    def identity(self) -> tuple[object, ...]:
        """A value that is the same when RabbitMQ redelivers this message."""
        headers = self._headers
        return self.name, self.id, str(headers.get("task")), str(headers.get("retries")), self._body

    @property
    def is_redelivered(self) -> bool:
        """Whether RabbitMQ has delivered this message before."""
        return bool(self._delivery.get("redelivered"))

    def copy_for(self, decision: DeadLetter | NextAttempt) -> Copy:
        """Return the copy that carries out the decision if it is published now."""
        if isinstance(decision, DeadLetter):
            notes = dead_letter_headers(decision.reason, self.name, decision.cause)
            notes[EXCHANGE] = self._delivery["exchange"]
            notes[ROUTING_KEY] = self._delivery["routing_key"]
            return self._copy(self.queue.dead_letter_queue, notes)
        headers = {"retries": decision.retries}
        if self.is_redelivered:
            headers[POISON] = 1
        seconds = decision.due_at - monotonic()
        if seconds <= 0:
            return self._copy(self.name, headers)
        if not self.queue.wait_queues:
            return self._copy(self.name, {**headers, STILL_TO_WAIT: round(seconds * 1000)})
        wait = self.queue.wait_for(timedelta(seconds=seconds))
        if wait.left:
            headers[STILL_TO_WAIT] = wait.left
        return self._copy(wait.queue, headers, expiration=str(wait.time))

    def _copy(self, queue: str, added: dict[str, Any], **changes: str) -> Copy:
        headers = {
            name: value
            for name, value in self._headers.items()
            if name not in _DROPPED_HEADERS and not is_broker_header(name)
        }
        properties = {
            name: value
            for name, value in self._properties.items()
            if name not in _DROPPED_PROPERTIES
        }
        properties |= {"application_headers": headers | added, "delivery_mode": 2, **changes}
        return Copy(queue, Message(self._body, **properties))
