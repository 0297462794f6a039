"""What the periodic tasks do for the listed outboxes, in a project whose consumers Celery does not wake."""

from __future__ import annotations

from collections.abc import Callable
from typing import TypeVar

from django_outbox.databases.outboxes import OutboxTable, listed_aliases
from django_outbox.runtime.visiting import PATIENCE, take_turns

T = TypeVar("T")


def in_each_listed(purpose: str, work: Callable[[float], T], max_seconds: float) -> list[T]:
    """Call ``work`` in each outbox with its share of the seconds, and return the results."""
    aliases, results = listed_aliases(), []
    if not aliases:
        return [work(max_seconds)]
    share = max_seconds / len(aliases)

    def visit(outbox: OutboxTable) -> None:
        with outbox.served():
            results.append(work(share))

    take_turns(purpose, [OutboxTable(alias) for alias in aliases], visit, share + PATIENCE)
    return list(results)
