"""The options ``max_attempts``, ``retry`` and ``timeout``, which consumers and Django tasks share."""

from __future__ import annotations

from dataclasses import dataclass, replace
from datetime import timedelta
from typing import Final, Self

from django_outbox.consumers.retry_schedules import read_schedule
from django_outbox.messages.policies import RetryPolicy

MAX_ATTEMPTS: Final = 32_000


@dataclass(frozen=True, slots=True)
class AttemptOptions:
    """How often a message is tried, after which delays, and for how long.

    An option that is None or empty is taken from the settings.
    """

    max_attempts: int | None = None
    retry: tuple[timedelta, ...] = ()
    timeout: timedelta | None = None

    @classmethod
    def read(
        cls, max_attempts: object = None, retry: object = None, timeout: object = None
    ) -> Self:
        """Validate the options as a user has written them.

        :raises ValueError: An option is invalid. The error names it.
        """
        delays = () if retry is None else read_schedule(retry, "retry")
        return cls(_attempts(max_attempts, len(delays)), delays, _timeout(timeout))

    @property
    def attempts(self) -> int | None:
        """The number of attempts, which a list of delays implies if ``max_attempts`` is not set."""
        return self.max_attempts or (len(self.retry) + 1 if self.retry else None)

    def over(self, other: AttemptOptions) -> AttemptOptions:
        """Return these options, with the values of ``other`` for those that are not set."""
        return AttemptOptions(
            self.max_attempts or other.max_attempts,
            self.retry or other.retry,
            self.timeout or other.timeout,
        )

    def applied_to(self, default: RetryPolicy) -> RetryPolicy:
        """Return the retry policy ``default`` with these attempts and delays."""
        if (attempts := self.attempts) is None:
            return default
        return replace(default, max_attempts=attempts, delays=self.retry)


def _attempts(value: object, delays: int) -> int | None:
    if value is None:
        return None
    is_whole = isinstance(value, int) or (isinstance(value, float) and value.is_integer())
    if not isinstance(value, int | float) or not is_whole or not 1 <= value <= MAX_ATTEMPTS:
        raise ValueError(
            f"max_attempts must be between 1 and {MAX_ATTEMPTS:,}, but it is {value!r}."
        )
    if value <= delays:
        raise ValueError(
            f"max_attempts={value} is too low to use all delays of the retry schedule. Remove"
            f" max_attempts, or set it to at least {delays + 1}."
        )
    return int(value)


def _timeout(value: object) -> timedelta | None:
    if value is None:
        return None
    seconds = value.total_seconds() if isinstance(value, timedelta) else value
    if isinstance(seconds, bool) or not isinstance(seconds, int | float) or not 0 < seconds < 10**9:
        raise ValueError(
            f"timeout must be a number of seconds above 0 or a timedelta, but it is {value!r}."
        )
    return timedelta(seconds=seconds)
