"""The broker-independent interface for reading, requeuing and discarding dead letters.

A dead letter is a message that a consumer could not process and that the broker keeps in a separate
queue. This module does no I/O itself.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager, suppress
from dataclasses import dataclass, field
from datetime import datetime
from enum import Enum, auto
from hashlib import sha256
from typing import Any, Protocol, runtime_checkable
from uuid import UUID

from django_outbox.exceptions import DeadLettersUnavailable, MalformedMessage, OutboxError
from django_outbox.messages import Message, event_identity
from django_outbox.messages.amqp import named_task
from django_outbox.transports.headers import CAUSE, DEAD_AT, QUEUE, REASON
from django_outbox.transports.sizes import abridged


class Decision(Enum):
    """The action to take on one dead letter."""

    KEEP = auto()
    """Leave the message in the dead-letter queue."""
    REQUEUE = auto()
    """Move the message back to its original queue, and reset its attempt count."""
    DISCARD = auto()
    """Delete the message without delivering it."""


@dataclass(frozen=True, slots=True)
class DeadLetter:
    """One message in a dead-letter queue. Its ``repr`` does not show the message's content."""

    id: UUID
    """The message id that consumers use. If the message has no id, one is derived from its body."""
    topic: str
    """The message's topic, or the task name if it is a Celery task message without an event."""
    reason: str
    """Why the message was dead-lettered. The text contains no values from the payload.

    For an event that was sent to a Celery task, it begins with the task's name.
    """
    queue: str
    """The queue from which the message was dead-lettered, or an empty string if it is unknown."""
    given_up_at: datetime | None
    headers: Mapping[str, Any] = field(repr=False)
    body: bytes = field(repr=False)
    decode: Callable[[bytes], Message] = field(repr=False, compare=False)
    """A function that parses the body, or its ``abridged()`` form, or raises ``MalformedMessage``."""
    cause: str = ""
    """The ``Cause`` of the failure. It is empty if none is stored, as when the broker dead-lettered the message."""
    row_id: int = 0
    """The id of its row in the table of dead letters, or 0."""
    is_delivery: bool = False
    """Whether it is a dead delivery, whose message the outbox has accepted."""
    stored_task: str = ""
    """The column ``task`` of its row, which is known even if the headers were not loaded."""

    @property
    def task(self) -> str:
        """Return the name of the Celery task that the message is for, or an empty string."""
        return text_of(named_task(self.headers), self.stored_task)

    @property
    def key(self) -> str:
        """Return a text that distinguishes this dead letter from those of other tasks for the same event.

        The text begins with the message id.
        """
        if self.row_id:
            return f"{self.id}:{self.row_id}"
        if not self.task:
            return str(self.id)
        digest = sha256(self.task.encode(errors="replace")).hexdigest()[:12]
        return f"{self.id}:t{digest}"


@dataclass(slots=True)
class Visit:
    """The result of scanning a dead-letter queue: how many messages were read, requeued and so on."""

    total: int
    """The number of dead letters in the queue when the scan started."""
    seen: int = 0
    requeued: int = 0
    discarded: int = 0
    refused: Counter[str] = field(default_factory=Counter)
    """The number of dead letters that could not be requeued, for each reason."""
    interruption: str = ""
    """Why the scan ended early, if it did. Changes made up to that point are not undone."""
    moved: int = 0
    """The number of dead letters that were moved from the broker to the database."""
    last: int = 0
    """The position at which a scan of dead letters in the database ended.

    Pass it as ``Selection.after`` to continue with the following dead letters.
    """
    requeued_ids: set[UUID] = field(default_factory=set, repr=False, compare=False)
    """The ids of the messages that were requeued from the table of dead letters."""
    forgotten: int = 0
    """The number of old dead letters that a requeue skips, because an inbox may have forgotten them."""
    handled: int = 0
    """The number of dead letters that a requeue only removes, because their consumers have handled them."""


class DeadLetterStore(Protocol):
    """Access to the dead-letter queues of one broker.

    The methods raise ``DeadLettersUnavailable`` if one queue cannot be read safely. They raise
    another ``OutboxError`` if the whole broker is unreachable.
    """

    def queues(self, names: Sequence[str] = ()) -> tuple[str, ...]:
        """Return the names of the dead-letter queues that belong to the consumed queues ``names``.

        If ``names`` is empty, return those of all queues in the broker's settings.
        """
        ...

    def count(self, queues: Sequence[str]) -> dict[str, int | None]:
        """Return the number of dead letters in each queue.

        Messages that another process is currently reading are not counted. The count is None if the
        queue does not exist or may not be read.
        """
        ...

    def visit(
        self, queue: str, decide: Callable[[DeadLetter], Decision], most: int | None = None
    ) -> Visit:
        """Call ``decide`` for each dead letter in ``queue``, oldest first, and apply its decision.

        At most ``most`` dead letters are read, or all if it is None. The returned ``Visit`` counts
        how many were read, requeued and discarded.

        Reading never loses a message. A requeued message is removed only after the broker has
        confirmed its copy, so at worst it is in both queues. Messages that are dead-lettered during
        the scan are left for the next scan.
        """
        ...


#: A dead letter in the broker's own format, as (name, bytes) pairs. It is stored unchanged, and
#: only the code for that broker can parse it.
type RawLetter = Sequence[tuple[str, bytes | None]]


@dataclass(frozen=True, slots=True)
class TakenLetter:
    """A dead letter that was read from a broker, and is about to be stored in the database."""

    letter: DeadLetter
    raw: RawLetter = field(repr=False)
    identity: bytes = field(repr=False)
    """Bytes that identify the dead letter, so that it is stored only once if it is redelivered."""
    may_recur: bool
    """Whether a later dead letter can have the same ``identity``, after a requeue and a new failure."""

    @property
    def size(self) -> int:
        """Return the message's size in bytes."""
        return sum(len(name) + len(value or b"") for name, value in self.raw)


#: A function that stores dead letters in the database and commits. It returns one string for each:
#: empty if the dead letter was stored, or else the reason why it was not.
type Keep = Callable[[Sequence[TakenLetter]], Sequence[str]]
#: A function that publishes stored dead letters to their original queue, and returns the positions
#: of those that the broker has confirmed. It records refusals and outages in its ``Visit``
#: argument.
type SendBack = Callable[[Sequence[RawLetter], Visit], Sequence[int]]


class LetterOrigin(Protocol):
    """Where dead letters in the table have come from: a broker, a user's transport or Celery's workers."""

    def queues(self, names: Sequence[str] = ()) -> tuple[str, ...]:
        """See ``DeadLetterStore.queues()``."""
        ...

    def restore(self, raw: RawLetter) -> DeadLetter:
        """Rebuild a ``DeadLetter`` from its data in the database, without contacting the broker."""
        ...

    def returning(self, queue: str) -> AbstractContextManager[SendBack]:
        """Return a context manager that yields a function for requeueing stored dead letters.

        ``queue`` is the dead-letter queue from which they were moved to the database.
        """
        ...


@runtime_checkable
class MovableStore(DeadLetterStore, LetterOrigin, Protocol):
    """A broker's dead-letter queues, whose messages can be moved to the table."""

    def move(self, queue: str, keep: Keep, is_stopped: Callable[[], bool]) -> Visit:
        """Move dead letters from a queue of the broker to the database, and return the counts.

        ``keep`` stores them in the database. Only those that it has stored are removed from the
        broker. The method ends early once ``is_stopped()`` returns True.

        One call may move only some of them, or none if another process is reading the queue.
        """
        ...


def dead_letter_queue_of(queue: str) -> str:
    """Return the name under which the dead letters of this queue are shown, if only the table has them."""
    return f"{queue}.dead"


def places_of(stores: Mapping[str, DeadLetterStore | LetterOrigin]) -> dict[str, tuple[str, str]]:
    """Map the name that users see for each queue to its publisher's alias and its name on that broker."""
    places: dict[str, tuple[str, str]] = {}
    for alias, store in stores.items():
        for queue in store.queues():
            shown = f"{alias}:{queue}" if queue in places else queue
            places[shown] = (alias, queue)
    return places


class SeveralStores:
    """A ``DeadLetterStore`` that combines the stores of several brokers, given by publisher alias.

    If several brokers have a queue of the same name, the first broker's queue keeps that name and
    the others are listed as ``alias:name``. The methods accept that form for any queue. A name that
    is not in any broker's settings is looked up on the first broker.

    Create an instance for each command or request, because it remembers which brokers were down.
    """

    def __init__(self, stores: Mapping[str, DeadLetterStore]) -> None:
        self._stores = stores
        self._places = places_of(stores)
        self._outages: dict[str, str] = {}

    def queues(self, names: Sequence[str] = ()) -> tuple[str, ...]:
        """Return the names of the dead-letter queues that belong to the consumed queues ``names``.

        If ``names`` is empty, return all dead-letter queues of all brokers.
        """
        if not names:
            return tuple(self._places)
        return tuple(dict.fromkeys(queue for name in names for queue in self._named(name)))

    def count(self, queues: Sequence[str]) -> dict[str, int | None]:
        """Return the number of dead letters in each queue.

        The number is None if the queue does not exist, may not be read, or its broker is down.
        """
        places = {name: self._place(name) for name in queues}
        numbers: dict[str, int | None] = dict.fromkeys(queues)
        for alias, store in self._stores.items():
            own = {name: queue for name, (broker, queue) in places.items() if broker == alias}
            if own:
                with suppress(OutboxError):
                    counted = store.count(list(own.values()))
                    numbers |= {name: counted[queue] for name, queue in own.items()}
        return numbers

    def visit(
        self, queue: str, decide: Callable[[DeadLetter], Decision], most: int | None = None
    ) -> Visit:
        """Call ``DeadLetterStore.visit()`` on the broker that has ``queue``, and return its counts.

        If that broker is down, raise an ``OutboxError``. The other brokers remain usable.
        """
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
        """Return the dead-letter queues for this name, one per broker that has such a queue."""
        if name in self._places:
            return [name]
        alias, queue = self._place(name)
        aliases = list(self._stores) if queue == name else [alias]
        places = {(broker, self._stores[broker].queues([queue])[0]) for broker in aliases}
        found = [shown for shown, place in self._places.items() if place in places]
        if found:
            return found
        prefix = name.removesuffix(queue)
        return [prefix + self._stores[alias].queues([queue])[0]]


# Building a DeadLetter from a received message.


def letter_of(
    headers: Mapping[str, Any],
    body: bytes,
    decode: Callable[[bytes], Message],
    *,
    broker_id: object = None,
    topic: str = "",
    reason: str = "",
    queue: object = None,
    time: object = None,
) -> DeadLetter:
    """Build a ``DeadLetter`` from a message that was read from a dead-letter queue.

    ``decode`` parses a body, which gives its id and topic. If it raises ``MalformedMessage``,
    they are derived from ``broker_id``, ``topic``, the headers and the body instead.

    ``reason``, ``queue`` and ``time`` are the broker's record of why, from which queue and when the
    message was dead-lettered. Headers that a consumer added take precedence over them.
    """
    task = text_of(named_task(headers))
    try:
        message = decode(abridged(headers, body))
        message_id = message.id
        topic = message.topic
    except MalformedMessage:  # It is malformed, compressed, or a task message without an event.
        name = text_of(broker_id, headers.get("id")) or sha256(body).hexdigest()
        message_id = event_identity("", name)
        topic = text_of(task and headers.get("ce-type"), task, topic)
    reason = text_of(headers.get(REASON)) or reason or "no reason was recorded"
    if task and task != topic and "id" in headers:
        # Several tasks can fail on one event, and the topic does not say which.
        reason = f"{task}: {reason}"
    return DeadLetter(
        id=message_id,
        topic=topic,
        reason=reason,
        queue=text_of(headers.get(QUEUE), queue),
        given_up_at=_moment(headers.get(DEAD_AT)) or _moment(time),
        headers=headers,
        body=body,
        decode=decode,
        cause=text_of(headers.get(CAUSE)),
    )


def advice_on_rename(task: str) -> str:
    """Return the end of the reason of a dead letter whose task a worker does not know."""
    return f"If it was renamed and has no consumer_name, give it consumer_name={task!r} and requeue"


def text_of(*values: object) -> str:
    """Return the first value that is a non-empty string, or an empty string if there is none."""
    return next((value for value in values if isinstance(value, str) and value), "")


def _moment(value: object) -> datetime | None:
    if isinstance(value, datetime):
        return value
    try:
        moment = datetime.fromisoformat(text_of(value))
    except ValueError:
        return None
    return moment if moment.tzinfo else None
