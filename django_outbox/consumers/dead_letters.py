"""Dead letters: messages that consumers gave up, where their broker keeps them. The contract of every broker. Pure."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import datetime
from enum import Enum, auto
from hashlib import sha256
from typing import Protocol
from uuid import UUID

from django_outbox.amqp import ReceivedProperties, from_amqp
from django_outbox.consumers.headers import DEAD_AT, QUEUE, REASON
from django_outbox.exceptions import MalformedMessage, OutboxError
from django_outbox.messages import event_identity


class Decision(Enum):
    """What becomes of one dead letter."""

    KEEP = auto()
    """It stays where it is."""
    REQUEUE = auto()
    """Back to the queue where it was given up, its attempts forgotten."""
    DISCARD = auto()
    """Nobody receives it."""


@dataclass(frozen=True, slots=True)
class DeadLetter:
    """One message that was given up. ``repr`` shows nothing of its content."""

    id: UUID
    """As consumers know it; of a message without an id, one that is made from its body."""
    topic: str
    """Of a call of a Celery task that is no event, the task's name."""
    reason: str
    """Holds no value of the message."""
    queue: str
    """Where it was given up; empty where nobody knows."""
    given_up_at: datetime | None
    properties: ReceivedProperties = field(repr=False)
    body: bytes = field(repr=False)


@dataclass(slots=True)
class Visit:
    """What one pass through a queue of dead letters has seen and done."""

    total: int
    """How many there were when it began."""
    seen: int = 0
    requeued: int = 0
    discarded: int = 0
    refused: Counter[str] = field(default_factory=Counter)
    """Those that were to be requeued and stayed, by the reason."""
    interruption: str = ""
    """Why it ended early. What was done stays done, and the rest stays where it is."""


class DeadLetterStore(Protocol):
    """The dead letters of one broker.

    ``DeadLettersUnavailable`` says that a queue cannot be looked at, or not without harm; any other
    ``OutboxError`` that none of them can, since the broker does not answer.
    """

    def queues(self, names: Sequence[str] = ()) -> tuple[str, ...]:
        """The queues that hold dead letters: of all queues that consumers read, or of the named ones."""
        ...

    def count(self, queues: Sequence[str]) -> dict[str, int | None]:
        """How many letters wait in each queue, without those that somebody looks at just now.

        None: there is no such queue, or it may not be looked at.
        """
        ...

    def visit(
        self, queue: str, decide: Callable[[DeadLetter], Decision], most: int | None = None
    ) -> Visit:
        """Ask ``decide`` about each letter, the oldest first, at most ``most``, and do what it says.

        However often letters are looked at, none is lost by it. One that is requeued is taken away here
        when the broker has confirmed it there: at worst it is in both places. What is given up meanwhile is
        left for the next visit.
        """
        ...


class SeveralStores:
    """The dead letters of several brokers. A queue that none of their settings has is the first one's."""

    def __init__(self, stores: Sequence[DeadLetterStore]) -> None:
        self._first = stores[0]
        self._stores: dict[str, DeadLetterStore] = {}
        for store in stores:
            for queue in store.queues():
                self._stores.setdefault(queue, store)

    def queues(self, names: Sequence[str] = ()) -> tuple[str, ...]:
        """Those of all brokers, or the named ones."""
        if not names:
            return tuple(self._stores)
        return tuple(queue for name in names for queue in self._named(name))

    def count(self, queues: Sequence[str]) -> dict[str, int | None]:
        """The counts of each broker; None for the queues of one that does not answer."""
        numbers: dict[str, int | None] = dict.fromkeys(queues)
        for store in dict.fromkeys(map(self._of, queues)):
            with suppress(OutboxError):
                numbers |= store.count([each for each in queues if self._of(each) is store])
        return numbers

    def visit(
        self, queue: str, decide: Callable[[DeadLetter], Decision], most: int | None = None
    ) -> Visit:
        """Visit the queue where it is."""
        return self._of(queue).visit(queue, decide, most)

    def _of(self, queue: str) -> DeadLetterStore:
        return self._stores.get(queue, self._first)

    def _named(self, name: str) -> tuple[str, ...]:
        for store in dict.fromkeys(self._stores.values()):
            found = store.queues([name])
            if self._stores.get(found[0]) is store:
                return found
        return self._first.queues([name])


# What is known of a letter.


def letter_of(
    properties: ReceivedProperties,
    body: bytes,
    routing_key: str = "",
    *,
    reason: str = "",
    queue: object = None,
    time: object = None,
) -> DeadLetter:
    """The dead letter that was read. The keywords are the broker's own notes: a consumer's headers go first."""
    headers = properties.headers
    try:
        message = from_amqp(properties, body, routing_key=routing_key)
        message_id, topic = message.id, message.topic
    except MalformedMessage:  # which may be why it is here; or it calls a task, and is no event
        name = text_of(properties.message_id, headers.get("id")) or sha256(body).hexdigest()
        message_id = event_identity("", name)
        topic = text_of(headers.get("task"), properties.type, routing_key)
    return DeadLetter(
        id=message_id,
        topic=topic,
        reason=text_of(headers.get(REASON)) or reason or "nobody said why",
        queue=text_of(headers.get(QUEUE), queue),
        given_up_at=_moment(headers.get(DEAD_AT)) or _moment(time),
        properties=properties,
        body=body,
    )


def text_of(*values: object) -> str:
    """The first of them that is a text, and not empty."""
    return next((value for value in values if isinstance(value, str) and value), "")


def _moment(value: object) -> datetime | None:
    if isinstance(value, datetime):
        return value
    try:
        moment = datetime.fromisoformat(text_of(value))
    except ValueError:
        return None
    return moment if moment.tzinfo else None
