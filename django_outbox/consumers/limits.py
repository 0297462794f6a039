"""The options ``max_concurrency`` and ``max_rate``. deliveries/limits.py enforces them."""

from __future__ import annotations

import re
from dataclasses import dataclass
from typing import Final, Self

_MAX_CONCURRENCY: Final = 1_000
_RATE: Final = re.compile(r"([0-9]*\.?[0-9]+)(?:/([smh]))?")
_SECONDS: Final = {"s": 1, "m": 60, "h": 3600}
#: Starts are this much further apart than the rate demands. Requests take different times to arrive,
#: so the other service would otherwise often count one too many.
_MARGIN: Final = 1.05
_LONGEST_INTERVAL: Final = 366 * 86_400


@dataclass(frozen=True, slots=True)
class SharedLimits:
    """How many handlers all workers together may run at once, and how often they may start one.

    An instance is false if it limits nothing.
    """

    max_concurrency: int | None = None
    max_rate: str | None = None

    @classmethod
    def read(cls, max_concurrency: object = None, max_rate: object = None) -> Self:
        """Validate the options as a user has written them.

        :raises ValueError: An option is invalid. The error names it.
        """
        return cls(_concurrency(max_concurrency), _rate(max_rate))

    def __bool__(self) -> bool:
        return bool(self.max_concurrency or self.max_rate)

    @property
    def interval(self) -> float:
        """The seconds between two starts, or 0 without ``max_rate``."""
        return _interval(self.max_rate or "")

    def over(self, other: SharedLimits) -> SharedLimits:
        """Return these limits, with the values of ``other`` for those that are not set."""
        return SharedLimits(
            self.max_concurrency or other.max_concurrency, self.max_rate or other.max_rate
        )


def _concurrency(value: object) -> int | None:
    if value is None or (type(value) is int and 1 <= value <= _MAX_CONCURRENCY):
        return value
    raise ValueError(
        f"max_concurrency must be a whole number from 1 to {_MAX_CONCURRENCY:,}, or None for no"
        f" limit, but it is {value!r}."
    )


def _rate(value: object) -> str | None:
    if value is None:
        return None
    if not 0 < _interval(str(value)) < _LONGEST_INTERVAL:
        raise ValueError(
            "max_rate must be a rate above 0, such as '5/s', '100/m' or '1000/h', or None for no"
            f" limit, but it is {value!r}."
        )
    number, _, unit = str(value).partition("/")
    return f"{number[:30]}/{unit or 's'}"


def _interval(rate: str) -> float:
    found = _RATE.fullmatch(rate)
    if not found:
        return 0.0
    starts = float(found[1])
    unit = found[2] or "s"
    if not starts:
        return 0.0
    return _MARGIN * _SECONDS[unit] / starts


NO_LIMITS: Final = SharedLimits()
