"""What a replay remembers about long aggregates from one batch to the next, so that it reads them only once.

An older state of the memory is still right. The admin therefore stores it between its requests.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, field
from datetime import datetime
from typing import Any

from django_outbox.databases import set_to

#: An aggregate with fewer messages to read than this is read again for each batch, which takes no memory.
LONG = 20


@dataclass(slots=True)
class Seen:
    """What one pass over the outbox has found for the long aggregates of one destination."""

    after: int = 0
    """The primary key at which the previous batch began."""
    read_at: datetime | None = None
    last: dict[int, dict[str, int]] = field(default_factory=dict)
    """The primary key of the last message that has run, by ordering key and topic."""
    ahead: set[int] = field(default_factory=set)
    """The ordering keys whose replayed events all have their deliveries, and get them without a relay."""


#: What has been seen, by the id of a destination in the current outbox.
type Memory = defaultdict[int, Seen]

_memory: ContextVar[Memory | None] = ContextVar("django_outbox_replay_memory", default=None)


@contextmanager
def remembering(stored: Mapping[str, Any] | None = None) -> Iterator[Memory]:
    """Surround the ascending batches of one replay. ``stored`` is a result of ``as_json()`` to continue from."""
    memory = defaultdict[int, Seen](Seen)
    for destination_id, (after, read_at, last, ahead) in (stored or {}).items():
        memory[int(destination_id)] = Seen(
            after=after,
            read_at=read_at and datetime.fromisoformat(read_at),
            last={int(key): dict(by_topic) for key, by_topic in last.items()},
            ahead=set(ahead),
        )
    with set_to(_memory, memory):
        yield memory


def seen_at(destination_id: int) -> Seen:
    """Return what the earlier batches have found. Outside ``remembering()``, that is nothing."""
    memory = _memory.get()
    return Seen() if memory is None else memory[destination_id]


def as_json(memory: Memory) -> dict[str, Any]:
    """Return the memory as JSON values. The result is empty if no aggregate was long."""
    return {
        str(destination_id): [
            seen.after,
            seen.read_at and seen.read_at.isoformat(),
            {str(key): by_topic for key, by_topic in seen.last.items()},
            sorted(seen.ahead),
        ]
        for destination_id, seen in memory.items()
        if seen.last or seen.ahead
    }
