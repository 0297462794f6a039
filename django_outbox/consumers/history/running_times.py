"""The running times of a task or consumer, as a histogram that several processes can add up."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass, field
from datetime import timedelta
from math import log2
from typing import Any, Final

#: The buckets are logarithmic. With this many for each doubling, a quantile is wrong by up to 9%.
#: The numbers of the buckets are stored, so neither constant may change.
_PER_DOUBLING: Final = 4
_SHORTEST: Final = 0.001


@dataclass(slots=True)
class RunningTimes:
    """How long the calls of one handler took."""

    counts: Counter[int] = field(default_factory=Counter)
    """The number of calls in each bucket."""
    longest: float = 0.0

    @classmethod
    def from_json(cls, stored: Mapping[str, Any]) -> RunningTimes:
        """Build the histogram from the result of ``as_json()``."""
        return cls(Counter(dict(stored["counts"])), stored["longest"])

    def as_json(self) -> dict[str, Any]:
        """Return the form that is stored."""
        return {"counts": sorted(map(list, self.counts.items())), "longest": round(self.longest, 4)}

    def add(self, seconds: float) -> None:
        """Count one call."""
        doublings = log2(max(seconds, _SHORTEST) / _SHORTEST)
        self.counts[round(_PER_DOUBLING * doublings)] += 1
        self.longest = max(self.longest, seconds)

    def __add__(self, other: RunningTimes) -> RunningTimes:
        return RunningTimes(self.counts + other.counts, max(self.longest, other.longest))

    @property
    def calls(self) -> int:
        """Return the number of calls."""
        return self.counts.total()

    @property
    def median(self) -> timedelta:
        """Return about the time within which half of the calls ended."""
        return self._quantile(0.5)

    @property
    def p95(self) -> timedelta:
        """Return about the time within which 95% of the calls ended."""
        return self._quantile(0.95)

    @property
    def worst(self) -> timedelta:
        """Return the time of the longest call."""
        return timedelta(seconds=max(self.longest, _SHORTEST))

    def _quantile(self, share: float) -> timedelta:
        left = share * self.calls
        for bucket, count in sorted(self.counts.items()):
            left -= count
            if left <= 0 and self.calls > 1:
                seconds = _SHORTEST * 2 ** (bucket / _PER_DOUBLING)
                return min(timedelta(seconds=float(f"{seconds:.2g}")), self.worst)
        return self.worst
