"""Refuse code in which a consumer gains topics that another stored consumer has lost.

That happens when a consumer is renamed, split or folded into another. Both names would get every event, and each has
its own inbox, so effects would repeat. Unrelated changes can look the same, so the user must say which it is.

Tests are exempt, because they declare consumers of their own and keep their databases while the code changes.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from itertools import combinations, product

from django_outbox.consumers.registry import consumer_named, is_registered
from django_outbox.exceptions import ImproperlyConfiguredOutbox
from django_outbox.foundation.startup.test_runs import is_running_tests
from django_outbox.messages.routing import (
    TASK_CONSUMERS,
    covers,
    intersection,
    may_subscribe,
    subscribes,
)
from django_outbox.models import Delivery, Destination, DestinationKind


@dataclass(frozen=True, slots=True)
class Move:
    """Topics that the consumer ``old`` has only in the database, and ``new`` only in the code."""

    old: str
    new: str
    patterns: Sequence[str]
    """They match all of these topics. A wildcard may also match some that have not moved."""
    is_new_stored: bool


class ConsumerMayBeRenamed(ImproperlyConfiguredOutbox):
    """A consumer gains topics that the code no longer declares for a stored one. Nothing was stored."""

    def __init__(self, alias: str, moves: Sequence[Move]) -> None:
        lines = [line for move in moves for line in _advice(move, alias)]
        if any(_compete(one, other) for one, other in combinations(moves, 2)):
            lines.append(
                "If the work for one topic was divided among several consumers, or joined from several,"
                " follow 'Split a consumer' in the manual instead."
            )
        super().__init__("\n".join(lines))


def _advice(move: Move, alias: str) -> list[str]:
    old, new, command = move.old, move.new, "manage.py outbox_consumers"
    is_gone = not is_registered(old)
    lines = [
        (
            f"The consumer {new!r} gains topics ({', '.join(move.patterns)}) that {old!r} has in the database"
            f" {alias!r}, but this code does not declare {'it' if is_gone else 'them for it'}."
        ),
        "If the work has moved, events would take effect under both names. Do one of these:",
    ]
    if is_gone and not move.is_new_stored:
        is_task = is_registered(new) and consumer_named(new).is_celery_task
        option = "consumer_name" if is_task else "name"
        lines.append(f'  - To keep the stored name, give the consumer {option}="{old}".')
    lines += [
        (
            "  - To move the work with its waiting events, stop the workers and relays, and run:"
            f" {command} --merge {old} --into {new}"
        ),
        f"  - If they do different work, run: {command} --add {new}",
    ]
    if is_gone:
        lines.append(
            "  - If the old one and its waiting events are obsolete, run:"
            f" {command} --remove {old} --delete-deliveries"
        )
    return lines


def _compete(one: Move, other: Move) -> bool:
    is_related = one.old == other.old or one.new == other.new
    return is_related and have_common_topic(one.patterns, other.patterns)


def refuse_renamed(patterns: Mapping[str, Sequence[str]], alias: str) -> None:
    """Raise ``ConsumerMayBeRenamed`` if one of these consumers gains topics that a stored one has lost.

    ``patterns`` has the topic patterns of the consumers by their names.
    """
    if not is_running_tests() and (moves := find_moves(patterns, alias)):
        raise ConsumerMayBeRenamed(alias, moves)


def find_moves(patterns: Mapping[str, Sequence[str]], alias: str) -> list[Move]:
    """Return the topics that these consumers, which are given with their patterns, take from stored ones."""
    rows = Destination.objects.using(alias).filter(kind=DestinationKind.CONSUMER)
    stored = dict(rows.order_by("name").values_list("name", "patterns"))
    changed = [name for name in patterns if set(patterns[name]) - set(stored.get(name, ()))]
    moves = []
    for old, new in product(stored, changed):
        if old == new or old in TASK_CONSUMERS or new in TASK_CONSUMERS:
            continue
        kept, had = declared_patterns(old), stored.get(new, ())
        dropped = [each for each in stored[old] if each not in kept]
        moved = not_covered(common_patterns(dropped, patterns[new]), [*kept, *had])
        if moved and not _is_leftover(old, stored[old], moved, alias):
            # A name that only a received message has mentioned is stored without patterns.
            moves.append(Move(old, new, moved, is_new_stored=bool(had)))
    return moves


def _is_leftover(name: str, stored: Sequence[str], lost: Sequence[str], alias: str) -> bool:
    """Return whether an earlier deployment has narrowed the consumer, and it gets no events of the lost topics.

    The narrower pattern is then stored beside the wider one. A pattern that was only deleted leaves no such trace.
    """
    kept = declared_patterns(name)
    dropped = [each for each in stored if each not in kept and have_common_topic([each], lost)]
    if set(kept) - set(stored) or not all(have_common_topic([each], kept) for each in dropped):
        return False
    deliveries = Delivery.objects.using(alias).filter(
        destination__kind=DestinationKind.CONSUMER, destination__name=name
    )
    topics = deliveries.values_list("topic", flat=True).distinct()
    return not any(has_topic(lost, topic) and not has_topic(kept, topic) for topic in topics)


def declared_patterns(name: str) -> Sequence[str]:
    """Return the consumer's patterns in the code, or none if it has left the code."""
    return consumer_named(name).patterns if is_registered(name) else ()


def has_topic(patterns: Sequence[str], topic: str) -> bool:
    """Return whether a consumer with these patterns gets the topic."""
    return any(subscribes(pattern, topic) for pattern in patterns)


def have_common_topic(patterns: Sequence[str], others: Sequence[str]) -> bool:
    """Return whether two consumers with these patterns can get the same event."""
    return bool(common_patterns(patterns, others))


def common_patterns(patterns: Sequence[str], others: Sequence[str]) -> list[str]:
    """Return patterns for the topics that two consumers with these patterns both get."""
    parts = (
        intersection(one, other)
        for one, other in product(patterns, others)
        if may_subscribe(one, other) and may_subscribe(other, one)
    )
    return sorted({pattern for part in parts for pattern in part})


def not_covered(patterns: Sequence[str], others: Sequence[str]) -> list[str]:
    """Return those of the patterns that have a topic which a consumer with the others does not get."""
    return [
        pattern
        for pattern in patterns
        if not covers([other for other in others if may_subscribe(other, pattern)], pattern)
    ]
