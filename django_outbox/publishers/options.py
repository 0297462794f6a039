"""Options of publishers and of queues, read as the settings are (conf.py)."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from datetime import timedelta
from typing import Any, TypedDict

from django_outbox.conf import Problem, WrongValue, flag, pattern_list, text
from django_outbox.conf import SettingsReader as OptionReader
from django_outbox.conf import WrongValue as WrongOption
from django_outbox.consumers.registry import Consumer, consumer_named
from django_outbox.exceptions import OutboxError

__all__ = ["OptionReader", "Problem", "WrongOption", "flag", "seconds", "text"]


def seconds(value: Any) -> float:
    """An option that is a time: a timedelta or a number of seconds, above zero."""
    if isinstance(value, timedelta):
        value = value.total_seconds()
    if isinstance(value, bool) or not isinstance(value, (int, float)):
        raise WrongValue("must be a timedelta or a number of seconds.")
    if not 0 < value <= 86_400:
        raise WrongValue("must be more than 0 seconds and at most a day.")
    return float(value)


# What the settings say of a queue that consumers read, whichever broker has it.


class QueueOptions(TypedDict):
    """The fields of ``ConsumedQueue``."""

    name: str
    patterns: tuple[str, ...]
    consumers: tuple[str, ...]
    acknowledges_unwanted: bool
    retry_delays: tuple[int, ...]


def read_queue(name: str, reader: OptionReader, retry_delays: tuple[int, ...]) -> QueueOptions:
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
            raise WrongOption('must be a dict of dicts: {"ledger": {"BINDINGS": ["invoice.*"]}}.')
        return {name(key): options for key, options in value.items()}

    return convert


def whole(least: int) -> Callable[[Any], int]:
    """Converts a whole number that is not below ``least``."""

    def convert(value: Any) -> int:
        if isinstance(value, bool) or not isinstance(value, int) or not least <= value <= 10_000:
            raise WrongOption(f"must be a whole number from {least} to 10,000.")
        return value

    return convert


def _patterns(value: Any) -> tuple[str, ...]:
    return pattern_list(value, 'topic patterns: ["invoice.*"]')


def _consumers(value: Any) -> tuple[Consumer, ...]:
    if isinstance(value, str) or not isinstance(value, Sequence) or not value:
        raise WrongOption('must be a list of names of consumers: ["ledger"].')
    try:
        return tuple(consumer_named(text(name)) for name in value)
    except OutboxError as error:
        raise WrongOption(f"is wrong: {error}") from None


def _acknowledges(value: Any) -> bool:
    if value not in ("dead-letter", "acknowledge"):
        raise WrongOption("must be 'dead-letter' or 'acknowledge'.")
    return bool(value == "acknowledge")


def _delays(value: Any) -> tuple[int, ...]:
    if isinstance(value, str) or not isinstance(value, Sequence) or not value:
        raise WrongOption("must be a list of whole seconds: [1, 10, 60, 300].")
    for delay in value:
        if isinstance(delay, bool) or not isinstance(delay, int) or not 1 <= delay <= 86_400:
            raise WrongOption("must hold whole seconds from 1 to 86,400.")
    if list(value) != sorted(set(value)):
        raise WrongOption("must be ascending, each delay once.")
    return tuple(value)
