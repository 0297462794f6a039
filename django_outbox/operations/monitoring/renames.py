"""Recognise a consumer that was probably renamed, for example because its Celery task was moved.

Both names are then stored and get every event, and each has its own inbox. A rename cannot be told with
certainty from a consumer that has replaced another, so nothing is changed automatically.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from datetime import timedelta
from difflib import SequenceMatcher
from itertools import product
from operator import attrgetter
from typing import TYPE_CHECKING, Final

from django_outbox.consumers.registry import REACTION_SUFFIX, Consumer, is_registered
from django_outbox.databases.clock import DatabaseNow
from django_outbox.deliveries.destinations import routed_consumers, stored_consumers
from django_outbox.foundation.orm.tables import has_table
from django_outbox.messages.routing import TASK_CONSUMERS, overlap
from django_outbox.models import Delivery, Destination, ProcessedMessage

if TYPE_CHECKING:
    from django_outbox.operations.monitoring.flow import ConsumerSeen

#: A consumer that was stored longer ago than this is not taken for the new name of another.
_RECENT: Final = timedelta(days=7)


@dataclass(frozen=True, slots=True)
class Rename:
    """Two stored consumers that are probably the same handler. The code declares only one of them."""

    old: str
    new: str
    option: str
    """The argument that sets the consumer's name in the code."""
    is_undone: bool
    """Whether the code declares the old name, for example after a rollback."""
    has_started: bool
    """Whether the new name may have handled events."""
    others: tuple[str, ...] = ()
    """Further new consumers of the old one's topics, into which it may have been split."""


def likely_renames(alias: str, names: Sequence[str]) -> tuple[Rename, ...]:
    """Return the likely renames among these stored consumers. If all are declared, no query is made."""
    names = [each for each in names if each not in TASK_CONSUMERS]
    gone = [it for it in names if not it.endswith(REACTION_SUFFIX) and not is_registered(it)]
    if not gone:
        return ()
    # Every migrate calls this function, and most runs end above.
    from django_outbox.consumers.inbox import inbox_alias
    from django_outbox.operations.monitoring.flow import consumer_processes

    rows, processes = stored_consumers(alias), consumer_processes(alias)
    stored = {each.name: each for each in rows}
    recent = set(rows.filter(created_at__gt=DatabaseNow() - _RECENT))
    pairs = product(
        [stored[name] for name in gone if name in stored],
        [each for each in routed_consumers() if each.name in stored and each.name in names],
    )
    found, paired = [], set[str]()
    for undeclared, consumer in sorted(pairs, key=lambda pair: _likeness(*pair), reverse=True):
        old, new = sorted([undeclared, stored[consumer.name]], key=attrgetter("created_at"))
        # To the old code, a consumer that a deployment adds looks like a rename that was undone.
        if new is undeclared and not _is_namesake(undeclared, consumer):
            continue
        if new not in recent or paired & {old.name, new.name} or _are_distinct(old, new, processes):
            continue
        paired |= {old.name, new.name}
        option = "consumer_name" if consumer.is_celery_task else "name"
        has_started = _has_started(new, inbox_alias(consumer), processes)
        found.append(Rename(old.name, new.name, option, new is undeclared, has_started))
    added = [each for each in recent if each.name not in paired and is_registered(each.name)]
    return tuple(_with_others(each, stored[each.old], added, processes) for each in found)


def _with_others(
    rename: Rename,
    old: Destination,
    added: Sequence[Destination],
    processes: Sequence[ConsumerSeen],
) -> Rename:
    """Add those of the recently added consumers that may have taken over a part of the old one's work."""
    if rename.is_undone:
        return rename
    later = [each for each in added if each.created_at > old.created_at]
    others = sorted(each.name for each in later if not _are_distinct(old, each, processes))
    return replace(rename, others=tuple(others))


def _is_namesake(undeclared: Destination, consumer: Consumer) -> bool:
    """Return whether the stored name ends like the name of the consumer or of its function."""
    endings = consumer.name.rpartition(".")[2], getattr(consumer.handler, "__name__", "")
    return undeclared.name.rpartition(".")[2] in endings


def _likeness(undeclared: Destination, consumer: Consumer) -> tuple[bool, bool, float]:
    return (
        _is_namesake(undeclared, consumer),
        set(undeclared.patterns) == set(consumer.patterns),
        SequenceMatcher(None, undeclared.name, consumer.name).ratio(),
    )


def _are_distinct(old: Destination, new: Destination, processes: Sequence[ConsumerSeen]) -> bool:
    """Return whether the consumers share no topic, or one version of the code has declared both."""
    return (
        not any(overlap(*pair) for pair in product(old.patterns, new.patterns))
        or old.created_at == new.created_at
        or any({old.name, new.name} <= set(each.consumes) for each in processes)
    )


def _has_started(new: Destination, inbox: str, processes: Sequence[ConsumerSeen]) -> bool:
    for process in processes:
        for report in process.reports:
            if report.consumer == new.name and (
                process.is_alive or report.handled or report.failed
            ):
                return True
    # Either of these may have been pruned, and the inbox may be in a cache or in the tenants' schemas.
    done = Delivery.objects.using(new._state.db).done().filter(finished_at__gte=new.created_at)
    return done.filter(destination=new).exists() or (
        has_table(ProcessedMessage, inbox)
        and ProcessedMessage.objects.using(inbox).filter(consumer=new.name).exists()
    )
