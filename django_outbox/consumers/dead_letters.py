"""Dead letters: messages that consumers gave up, where their broker keeps them. The contract of every broker. Pure."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import datetime
from enum import Enum, auto
from hashlib import sha256
from typing import Protocol
from uuid import UUID

from django_outbox.amqp import ReceivedProperties, from_amqp
from django_outbox.consumers.headers import DEAD_AT, QUEUE, REASON
from django_outbox.exceptions import DeadLettersUnavailable, MalformedMessage, OutboxError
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
    """The dead letters of several brokers, by publisher alias. Create one for each command or request.

    If an earlier broker has a queue of the same name, a queue is called ``alias:name``. Any queue can be asked
    for in that form. A name that no broker's settings contain belongs to the first broker.
    """

    def __init__(self, stores: Mapping[str, DeadLetterStore]) -> None:
        self._stores = stores
        self._places: dict[str, tuple[str, str]] = {}
        """The name shown to users -> (alias, the name on that broker)."""
        self._outages: dict[str, str] = {}
        for alias, store in stores.items():
            for queue in store.queues():
                self._places[f"{alias}:{queue}" if queue in self._places else queue] = alias, queue

    def queues(self, names: Sequence[str] = ()) -> tuple[str, ...]:
        """Return the dead-letter queues of all brokers, or those that belong to the given names."""
        if not names:
            return tuple(self._places)
        return tuple(dict.fromkeys(queue for name in names for queue in self._named(name)))

    def count(self, queues: Sequence[str]) -> dict[str, int | None]:
        """Return the counts of each broker, with None for the queues of a broker that is down."""
        places = {name: self._place(name) for name in queues}
        numbers: dict[str, int | None] = dict.fromkeys(queues)
        for alias, store in self._stores.items():
            if own := {name: queue for name, (at, queue) in places.items() if at == alias}:
                with suppress(OutboxError):
                    counted = store.count(list(own.values()))
                    numbers |= {name: counted[queue] for name, queue in own.items()}
        return numbers

    def visit(
        self, queue: str, decide: Callable[[DeadLetter], Decision], most: int | None = None
    ) -> Visit:
        """Visit the queue on its broker. If one of several brokers is down, only its queues are unavailable."""
        alias, name = self._place(queue)
        if alias not in self._outages:
            try:
                return self._stores[alias].visit(name, decide, most)
            except OutboxError as error:
                if isinstance(error, DeadLettersUnavailable) or len(self._stores) == 1:
                    raise
                self._outages[alias] = str(error)
        raise DeadLettersUnavailable(f"Could not read {queue!r}: {self._outages[alias]}")

    def _place(self, name: str) -> tuple[str, str]:
        if name in self._places:
            return self._places[name]
        alias, _, queue = name.partition(":")
        if alias and queue and alias in self._stores:
            return alias, queue
        return next(iter(self._stores)), name

    def _named(self, name: str) -> list[str]:
        """Return the dead-letter queues that a name stands for: one on each broker that has such a work queue."""
        if name in self._places:
            return [name]
        alias, queue = self._place(name)
        aliases = list(self._stores) if queue == name else [alias]
        places = {(each, self._stores[each].queues([queue])[0]) for each in aliases}
        found = [shown for shown, place in self._places.items() if place in places]
        return found or [name.removesuffix(queue) + self._stores[alias].queues([queue])[0]]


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
