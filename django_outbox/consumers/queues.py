"""A queue as consumers see it, and its options in the settings, whichever broker has it."""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from datetime import timedelta
from typing import Any, NamedTuple, TypedDict

from django_outbox.conf import SettingsReader, WrongValue, pattern_list, text
from django_outbox.consumers.registry import Consumer, consumer_named
from django_outbox.exceptions import OutboxError
from django_outbox.routing import matches


class Wait(NamedTuple):
    """One stay in a wait queue. Times in milliseconds."""

    queue: str
    time: int
    left: int = 0
    """What is still to be waited after it."""


@dataclass(frozen=True, slots=True)
class ConsumedQueue:
    """What consumers receive from, with the queues around it."""

    name: str
    patterns: tuple[str, ...] = ()
    """The topics that it brings."""
    consumers: tuple[str, ...] = ()
    """Names of the consumers that read it; empty: all that the project has."""
    acknowledges_unwanted: bool = False
    """Whether a message whose topic none of them takes is acknowledged instead of dead-lettered."""
    retry_delays: tuple[int, ...] = ()
    """Seconds, ascending: one wait queue each."""

    @property
    @abstractmethod
    def is_ordered(self) -> bool:
        """Whether a message that fails holds back the ones behind it instead of going to a wait queue."""

    @property
    def dead_letter_queue(self) -> str:
        """Where rejected messages are kept."""
        return f"{self.name}.dead"

    @property
    def wait_queues(self) -> tuple[tuple[int, str], ...]:
        """The wait queues by their delay in seconds; none where order is kept."""
        if self.is_ordered:
            return ()
        return tuple((delay, f"{self.name}.retry.{delay}s") for delay in self.retry_delays)

    def wait_for(self, delay: timedelta) -> Wait:
        """Where to wait for a delay: in the shortest queue that lasts long enough, else first in the longest.

        A message waits behind those that came before it, so it may come back later than asked for,
        by no more than the queue's delay.
        """
        time = max(round(delay.total_seconds() * 1000), 1)
        for limit, name in self.wait_queues:
            if time <= limit * 1000:
                return Wait(name, time)
        return Wait(name, limit * 1000, time - limit * 1000)

    def readers(self, consumers: Iterable[Consumer]) -> tuple[Consumer, ...]:
        """Those of the consumers that get what is in the queue."""
        if not self.consumers:
            return tuple(consumers)
        return tuple(each for each in consumers if each.name in self.consumers)


def binding_matches(key: str, topic: str) -> bool:
    """Whether the binding's key covers the topic. Others may have bound what is no pattern of ours."""
    try:
        return matches(key, topic)
    except ValueError:
        return key == topic


# The settings.


class QueueOptions(TypedDict):
    """The fields of ``ConsumedQueue``."""

    name: str
    patterns: tuple[str, ...]
    consumers: tuple[str, ...]
    acknowledges_unwanted: bool
    retry_delays: tuple[int, ...]


def read_queue(name: str, reader: SettingsReader, retry_delays: tuple[int, ...]) -> QueueOptions:
    """The options that the queues of every broker have. ``retry_delays``: where the settings name none."""
    none: tuple[Consumer, ...] = ()
    consumers = reader.read("CONSUMERS", _consumers, none)
    if consumers and "BINDINGS" in reader.options:
        reader.add(
            f"{reader.where} has both 'CONSUMERS' and 'BINDINGS'.",
            "A queue that names its consumers is bound to their topics: leave BINDINGS out.",
        )
    of_consumers = dict.fromkeys(pattern for each in consumers for pattern in each.patterns)
    return QueueOptions(
        name=name,
        patterns=reader.read("BINDINGS", _patterns, tuple(of_consumers)),
        consumers=tuple(each.name for each in consumers),
        acknowledges_unwanted=reader.read("WITHOUT_CONSUMER", _acknowledges, False),
        retry_delays=reader.read("RETRY_DELAYS", _delays, retry_delays),
    )


def queues_by_name(name: Callable[[Any], str]) -> Callable[[Any], Mapping[str, Mapping[str, Any]]]:
    """Converts a dict of queues. ``name`` says which names the broker takes."""

    def convert(value: Any) -> Mapping[str, Mapping[str, Any]]:
        is_dict = isinstance(value, Mapping)
        if not is_dict or not all(isinstance(each, Mapping) for each in value.values()):
            raise WrongValue('must be a dict of dicts: {"ledger": {"BINDINGS": ["invoice.*"]}}.')
        return {name(key): options for key, options in value.items()}

    return convert


def _patterns(value: Any) -> tuple[str, ...]:
    return pattern_list(value, 'topic patterns: ["invoice.*"]')


def _consumers(value: Any) -> tuple[Consumer, ...]:
    if isinstance(value, str) or not isinstance(value, Sequence) or not value:
        raise WrongValue('must be a list of names of consumers: ["ledger"].')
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
        raise WrongValue("must be a list of whole seconds: [1, 10, 60, 300].")
    for delay in value:
        if isinstance(delay, bool) or not isinstance(delay, int) or not 1 <= delay <= 86_400:
            raise WrongValue("must hold whole seconds from 1 to 86,400.")
    if list(value) != sorted(set(value)):
        raise WrongValue("must be ascending, each delay once.")
    return tuple(value)
