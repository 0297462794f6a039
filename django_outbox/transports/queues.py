"""The broker-independent description of a consumed queue, and the parsing of its settings."""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from datetime import timedelta
from typing import Any, NamedTuple, TypedDict

from django_outbox.conf import SettingsReader, WrongValue, pattern_list, text
from django_outbox.consumers.registry import Consumer, all_consumers, consumer_named
from django_outbox.exceptions import ImproperlyConfiguredOutbox, OutboxError
from django_outbox.messages.routing import matches, overlap


class Wait(NamedTuple):
    """The broker queue in which a message waits for its retry, and how long it waits there."""

    queue: str
    time: int
    """How many milliseconds the message waits in this queue."""
    left: int = 0
    """How many milliseconds of the retry delay remain after the message has left this queue."""


@dataclass(frozen=True, slots=True)
class ConsumedQueue:
    """A broker queue that consumers read, together with its wait queues and its dead-letter queue.

    A wait queue holds failed messages until their retry is due.
    """

    name: str
    patterns: tuple[str, ...] = ()
    """The patterns of the topics that the queue receives."""
    consumers: tuple[str, ...] = ()
    """The names of the consumers that read the queue. If empty, all consumers read it."""
    acknowledges_unwanted: bool = False
    """Whether a message that no consumer handles is acknowledged instead of dead-lettered."""
    retry_delays: tuple[int, ...] = ()
    """The retry delays in seconds, in ascending order. Each delay has its own wait queue."""

    @property
    @abstractmethod
    def is_ordered(self) -> bool:
        """Return whether a failed message blocks later ones until its retry.

        Otherwise, it waits in a separate queue while later messages are handled.
        """

    @property
    def promises_order(self) -> bool:
        """Return whether its consumers may rely on the order of each aggregate's events."""
        return self.is_ordered

    @property
    def has_delivery_limit(self) -> bool:
        """Return whether the broker itself dead-letters a message that it has delivered too often."""
        return False

    @property
    def waits_unacknowledged(self) -> bool:
        """Return whether a message that waits for a retry counts against the broker's ack timeout."""
        return False

    @property
    def dead_letter_queue(self) -> str:
        """Return the name of this queue's dead-letter queue."""
        return f"{self.name}.dead"

    @property
    def wait_queues(self) -> tuple[tuple[int, str], ...]:
        """Return the delay in seconds and the name of each queue in which messages wait for a retry.

        The result is empty if this queue is ordered.
        """
        if self.is_ordered:
            return ()
        return tuple((delay, f"{self.name}.retry.{delay}s") for delay in self.retry_delays)

    def wait_for(self, delay: timedelta) -> Wait:
        """Choose the broker queue in which a message waits ``delay`` for its retry.

        This is the wait queue with the shortest delay that is long enough. If none is long enough,
        it is the one with the longest delay, and the result's ``left`` is the rest of ``delay``. Do
        not call this on an ordered queue, which has no wait queues.

        A message cannot leave a wait queue before earlier messages do. It may therefore be
        redelivered late, but by no more than the wait queue's own delay.
        """
        time = max(round(delay.total_seconds() * 1000), 1)
        for limit, name in self.wait_queues:
            if time <= limit * 1000:
                return Wait(name, time)
        return Wait(name, limit * 1000, time - limit * 1000)

    def readers(self, consumers: Iterable[Consumer]) -> tuple[Consumer, ...]:
        """Return the consumers, out of those given, that read this queue."""
        if not self.consumers:
            return tuple(consumers)
        return tuple(consumer for consumer in consumers if consumer.name in self.consumers)

    def receivers(self, consumers: Iterable[Consumer]) -> tuple[Consumer, ...]:
        """Return the consumers, out of those given, that can receive messages from this queue.

        Such a consumer reads the queue, and handles at least one topic that is routed to the queue.
        """
        readers = self.readers(consumers)
        if not self.patterns:
            return readers
        return tuple(
            reader
            for reader in readers
            if any(overlap(key, pattern) for key in self.patterns for pattern in reader.patterns)
        )


def named_consumers(names: Sequence[str], tasks: Sequence[Consumer] = ()) -> tuple[Consumer, ...]:
    """Return the consumers with these names, or else all that are no Celery tasks, and these ``tasks``.

    Raise ``UnknownConsumer`` for an unknown name, and ``ImproperlyConfiguredOutbox`` if the project
    has no consumer.
    """
    if names:
        consumers = [consumer_named(name) for name in dict.fromkeys(names)]
    else:
        consumers = [consumer for consumer in all_consumers() if not consumer.is_celery_task]
        consumers += tasks
    if not consumers:
        raise ImproperlyConfiguredOutbox(
            "No consumer is declared. Use @consumer in the consumers.py module of an installed app."
        )
    return tuple(consumers)


def consumers_of(
    queues: Sequence[ConsumedQueue], names: Sequence[str], where: str
) -> tuple[Consumer, ...]:
    """Return the consumers that read any of the queues, limited to ``names`` if it is not empty.

    ``where`` names the setting that defines the queues. Raise ``ImproperlyConfiguredOutbox`` if
    there is no queue or a queue has no consumer, and ``UnknownConsumer`` for an unknown name.
    """
    if not queues:
        raise ImproperlyConfiguredOutbox(
            f"No queue was given. Use --queue to name one of the queues in {where}['QUEUES']."
        )
    listed = [consumer_named(name) for queue in queues for name in queue.consumers]
    # A Celery task reads a queue only if the queue or the command names it.
    tasks = [] if names else [consumer for consumer in listed if consumer.is_celery_task]
    consumers = named_consumers(names, tasks)
    readers: dict[str, Consumer] = {}
    for queue in queues:
        found = queue.readers(consumers)
        if not found:
            raise ImproperlyConfiguredOutbox(
                f"None of the selected consumers reads the queue {queue.name!r}. Select one of those"
                f" that {where} lists for it: {', '.join(queue.consumers)}."
            )
        readers |= {consumer.name: consumer for consumer in found}
    return tuple(readers.values())


def binding_matches(key: str, topic: str) -> bool:
    """Return whether ``key``, the topic pattern of a queue's binding, matches the topic.

    Other applications can bind keys that are not valid patterns. These are compared literally.
    """
    try:
        return matches(key, topic)
    except ValueError:
        return key == topic


# Parsing the settings of a queue.


class QueueOptions(TypedDict):
    """The parsed settings of a queue, as keyword arguments for ``ConsumedQueue``."""

    name: str
    patterns: tuple[str, ...]
    consumers: tuple[str, ...]
    acknowledges_unwanted: bool
    retry_delays: tuple[int, ...]


def read_queue(name: str, reader: SettingsReader, retry_delays: tuple[int, ...]) -> QueueOptions:
    """Read the options that all brokers share from the settings of the queue ``name``.

    Invalid options are recorded in ``reader`` instead of raised. ``retry_delays`` is the default
    for the ``RETRY_DELAYS`` option.
    """
    none: tuple[Consumer, ...] = ()
    consumers = reader.read("CONSUMERS", _consumers, none)
    if consumers and "BINDINGS" in reader.options:
        reader.add(
            f"{reader.where} has both 'CONSUMERS' and 'BINDINGS'.",
            "Remove BINDINGS. A queue with CONSUMERS is bound to their topics automatically.",
        )
    of_consumers = dict.fromkeys(pattern for consumer in consumers for pattern in consumer.patterns)
    return QueueOptions(
        name=name,
        patterns=reader.read("BINDINGS", _patterns, tuple(of_consumers)),
        consumers=tuple(consumer.name for consumer in consumers),
        acknowledges_unwanted=reader.read("WITHOUT_CONSUMER", _acknowledges, False),
        retry_delays=reader.read("RETRY_DELAYS", _delays, retry_delays),
    )


def queues_by_name(name: Callable[[Any], str]) -> Callable[[Any], Mapping[str, Mapping[str, Any]]]:
    """Return a function that validates a setting which maps queue names to dicts of options.

    That function returns the mapping or raises ``WrongValue``. It validates each key with ``name``.
    """

    def convert(value: Any) -> Mapping[str, Mapping[str, Any]]:
        is_dict = isinstance(value, Mapping)
        if not is_dict or not all(isinstance(options, Mapping) for options in value.values()):
            raise WrongValue(
                'must map queue names to dicts, such as {"ledger": {"BINDINGS": ["invoice.*"]}}.'
            )
        return {name(key): options for key, options in value.items()}

    return convert


def _patterns(value: Any) -> tuple[str, ...]:
    return pattern_list(value, 'topic patterns: ["invoice.*"]')


def _consumers(value: Any) -> tuple[Consumer, ...]:
    if isinstance(value, str) or not isinstance(value, Sequence) or not value:
        raise WrongValue('must be a list of consumer names, such as ["ledger"].')
    try:
        return tuple(consumer_named(text(name)) for name in value)
    except OutboxError as error:
        raise WrongValue(f"is wrong: {error}") from None


def _acknowledges(value: Any) -> bool:
    if value not in ("dead-letter", "acknowledge"):
        raise WrongValue("must be 'dead-letter' or 'acknowledge'.")
    return bool(value == "acknowledge")


def _delays(value: Any) -> tuple[int, ...]:
    if isinstance(value, str) or not isinstance(value, Sequence) or not value:
        raise WrongValue("must be a list of whole seconds, such as [1, 10, 60, 300].")
    for delay in value:
        if isinstance(delay, bool) or not isinstance(delay, int) or not 1 <= delay <= 86_400:
            raise WrongValue("must contain only whole seconds from 1 to 86,400.")
    if list(value) != sorted(set(value)):
        raise WrongValue("must be in ascending order, without duplicates.")
    return tuple(value)
