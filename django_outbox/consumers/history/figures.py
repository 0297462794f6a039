"""The figures of one interval of the history, and how those of several processes are combined."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from hashlib import sha256
from operator import add
from typing import Any, Final, NamedTuple

from django_outbox.consumers.history.running_times import RunningTimes


class Series(NamedTuple):
    """What a set of figures describes, such as one consumer."""

    kind: str
    name: str = ""

    @property
    def key(self) -> str:
        """Return the stored key. It is a hash, because databases restrict the keys in JSON paths."""
        text = f"{self.kind} {self.name}".encode(errors="backslashreplace")
        return f"k{sha256(text).hexdigest()[:12]}"


#: The backlog and the waiting time of everything, and the attempts of all consumers.
TOTAL: Final = Series("total")
#: The attempts of the relays to publish.
RELAYS: Final = Series("relays")
#: What is known about every task, including those that have no figures of their own.
ANY_TASK: Final = Series("task")
#: The durable calls that reached a worker, but were not in the database.
MISSING_CALLS: Final = Series("missing calls")


class Figures(NamedTuple):
    """What is known about one series in one interval. None means unknown, and never zero.

    They are stored as a JSON list, so new fields must be added at the end.
    """

    handled: int | None = None
    failed: int | None = None
    backlog: int | None = None
    """The largest number of waiting messages that was measured."""
    wait: float | None = None
    """The longest time, in seconds, for which the oldest message had been waiting."""
    is_lower_bound: bool = False
    """Whether a part of the backlog was not counted."""
    times: dict[str, Any] | None = None
    """The JSON of the handler's ``RunningTimes``, and under the key ``of``, its series."""
    tasks: dict[str, int] | None = None
    """For ``MISSING_CALLS``, the number of calls by the name of their task."""

    def merged(self, other: Figures) -> Figures:
        """Return the sums of the attempts, and the maximums of the measurements.

        Each attempt is counted by one process, but several processes may measure the same backlog.
        """
        return Figures(
            _combined(add, self.handled, other.handled),
            _combined(add, self.failed, other.failed),
            _combined(max, self.backlog, other.backlog),
            _combined(max, self.wait, other.wait),
            self.is_lower_bound or other.is_lower_bound,
            _combined(_added_times, self.times, other.times),
            _combined(_added_counts, self.tasks, other.tasks),
        )


#: Nothing has happened, and nothing is waiting.
IDLE: Final = Figures(0, 0, 0, 0)
UNKNOWN: Final = Figures()


def _added_times(first: dict[str, Any], second: dict[str, Any]) -> dict[str, Any]:
    return first | (RunningTimes.from_json(first) + RunningTimes.from_json(second)).as_json()


def _added_counts(first: dict[str, int], second: dict[str, int]) -> dict[str, int]:
    return dict(Counter(first) + Counter(second))


def _combined[N](combine: Callable[[N, N], N], first: N | None, second: N | None) -> N | None:
    if first is None:
        return second
    if second is None:
        return first
    return combine(first, second)
