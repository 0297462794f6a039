"""Validate the retry schedule of a consumer: the list of delays between its attempts.

A schedule is a list and not a formula, because a list can express any delays and shows when the
last attempt happens.
"""

from __future__ import annotations

from collections.abc import Sequence
from datetime import timedelta
from typing import Final

#: The delays between the attempts, each as a number of seconds or as a ``timedelta``.
type Schedule = Sequence[float | timedelta]

MAX_DELAY: Final = timedelta(days=30)
MAX_DELAYS: Final = 1_000


def read_schedule(schedule: object, option: str) -> tuple[timedelta, ...]:
    """Validate a list of retry delays, and return them as ``timedelta`` objects.

    :raises ValueError: If the list is invalid. The error names ``option``.
    """
    if isinstance(schedule, str | bytes | bytearray) or not isinstance(schedule, Sequence):
        raise ValueError(
            f"{option} must be a list of delays, such as [10, 60, timedelta(hours=1)], but its type"
            f" is {type(schedule).__name__}. To set only the number of attempts, use max_attempts."
        )
    if not schedule:
        raise ValueError(f"{option} is empty. To turn retries off, use max_attempts=1 instead.")
    if len(schedule) > MAX_DELAYS:
        raise ValueError(
            f"{option} has more than {MAX_DELAYS:,} delays. Shorten it and set max_attempts, which"
            " repeats the last delay."
        )
    return tuple(_delay(value, f"{option}[{index}]") for index, value in enumerate(schedule))


def _delay(value: object, option: str) -> timedelta:
    seconds = value.total_seconds() if isinstance(value, timedelta) else value
    if isinstance(seconds, bool) or not isinstance(seconds, int | float):
        raise ValueError(
            f"{option} must be a number of seconds or a timedelta, but it is {value!r}."
        )
    if not 0 <= seconds <= MAX_DELAY.total_seconds():
        raise ValueError(
            f"{option} must be between 0 seconds and {MAX_DELAY.days} days, but it is {value!r}."
        )
    return timedelta(seconds=seconds)
