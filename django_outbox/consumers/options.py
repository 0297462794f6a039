"""The options for attempts, retries and time limits, which consumers and Django tasks share."""

from __future__ import annotations

import inspect
from annotationlib import Format
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from datetime import timedelta
from itertools import combinations
from typing import Any, Final, Self

from django.utils.module_loading import import_string

from django_outbox.causes import Cause
from django_outbox.consumers.limits import NO_LIMITS, SharedLimits
from django_outbox.consumers.retry_schedules import read_schedule
from django_outbox.exceptions import CallRefused, HandlerInterrupted
from django_outbox.messages.policies import RetryPolicy

MAX_ATTEMPTS: Final = 32_000

#: One exception class or a list of them. Each can also be given by its import path.
type Exceptions = type[BaseException] | str | Sequence[type[BaseException] | str]
#: The value of ``on_give_up``. It is called with a message or a task's result, and with the cause.
type Reaction = Callable[[Any, Cause], object]


@dataclass(frozen=True, slots=True)
class AttemptOptions:
    """How often a message is tried, after which exceptions and delays, and for how long.

    An option that is None or empty is taken from the settings.
    """

    max_attempts: int | None = None
    retry: tuple[timedelta, ...] = ()
    timeout: timedelta | None = None
    retry_on: tuple[type[BaseException], ...] = ()
    fail_on: tuple[type[BaseException], ...] = ()
    outage_on: tuple[type[BaseException], ...] = ()
    on_give_up: Reaction | None = None
    limits: SharedLimits = NO_LIMITS

    @classmethod
    def read(
        cls,
        max_attempts: object = None,
        retry: object = None,
        timeout: object = None,
        retry_on: object = None,
        fail_on: object = None,
        outage_on: object = None,
        on_give_up: object = None,
        max_concurrency: object = None,
        max_rate: object = None,
    ) -> Self:
        """Validate the options as a user has written them.

        :raises ValueError: An option is invalid. The error names it.
        """
        delays = () if retry is None else read_schedule(retry, "retry")
        written = {"retry_on": retry_on, "fail_on": fail_on, "outage_on": outage_on}
        named = {option: _exceptions(value, option) for option, value in written.items()}
        for one, other in combinations(named, 2):
            in_both = set(named[one]) & set(named[other])
            if in_both:
                kind = next(iter(in_both))
                raise ValueError(f"{kind.__name__} is in {one} and in {other}. Remove it from one.")
        attempts = _attempts(max_attempts, len(delays))
        limits = SharedLimits.read(max_concurrency, max_rate)
        reaction = _reaction(on_give_up)
        return cls(attempts, delays, _timeout(timeout), on_give_up=reaction, limits=limits, **named)

    @property
    def attempts(self) -> int | None:
        """The number of attempts, which a list of delays implies if ``max_attempts`` is not set."""
        if self.max_attempts:
            return self.max_attempts
        return len(self.retry) + 1 if self.retry else None

    def over(self, other: AttemptOptions) -> AttemptOptions:
        """Return these options, with the values of ``other`` for those that are not set."""
        # An exception that these options name is not inherited under another option.
        fail_on = self.fail_on
        if not fail_on:
            fail_on = tuple(kind for kind in other.fail_on if kind not in self.retry_on)
        outage_on = self.outage_on
        if not outage_on:
            named = (*self.retry_on, *self.fail_on)
            outage_on = tuple(kind for kind in other.outage_on if kind not in named)
        return AttemptOptions(
            self.max_attempts or other.max_attempts,
            self.retry or other.retry,
            self.timeout or other.timeout,
            self.retry_on or other.retry_on,
            fail_on,
            outage_on,
            self.on_give_up or other.on_give_up,
            self.limits.over(other.limits),
        )

    def means_outage(
        self,
        exception: type[BaseException] | None,
        refused_because: type[BaseException] | None = None,
    ) -> bool:
        """Return whether ``outage_on`` names a nearer base class than ``retry_on`` and ``fail_on`` do.

        A ``CallRefused`` is also an outage if its cause is one, unless ``fail_on`` names the refusal.
        """
        if not exception or not self.outage_on:
            return False
        if refused_because and self.means_outage(refused_because):
            refusals = tuple(kind for kind in self.fail_on if issubclass(kind, CallRefused))
            return not issubclass(exception, refusals)
        for kind in exception.__mro__:
            if kind in self.outage_on:
                return True
            if kind in self.retry_on or kind in self.fail_on:
                return False
        return False

    def attempt_limit(self, default: RetryPolicy) -> int:
        """Return the maximum number of attempts, which is that of ``default`` unless these options have one."""
        return self.attempts or default.max_attempts

    def applied_to(self, default: RetryPolicy) -> RetryPolicy:
        """Return the retry policy ``default`` with these attempts, delays and exceptions."""
        return replace(
            default,
            max_attempts=self.attempt_limit(default),
            delays=self.retry if self.attempts else default.delays,
            retry_on=self.retry_on,
            fail_on=self.fail_on,
        )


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


def _exceptions(value: object, option: str) -> tuple[type[BaseException], ...]:
    if value is None:
        return ()
    given = value if isinstance(value, list | tuple | set | frozenset) else [value]
    if not given and option == "retry_on":
        raise ValueError("retry_on is empty. To turn retries off, use max_attempts=1 instead.")
    return tuple(_exception(entry, option) for entry in given)


def _exception(value: object, option: str) -> type[BaseException]:
    found = value
    if isinstance(value, str):
        path = value if "." in value else f"builtins.{value}"
        try:
            found = import_string(path)
        except ImportError, TypeError, ValueError:
            raise ValueError(
                f"{option} names {value!r}, which cannot be imported. Use the import path of an"
                " exception class, such as 'smtplib.SMTPException'."
            ) from None
    if found is HandlerInterrupted:
        raise ValueError(
            f"{option} names HandlerInterrupted, which is raised only inside the handler. For a time"
            " limit, name django_outbox.exceptions.TimeLimitExceeded instead."
        )
    if not isinstance(found, type) or not issubclass(found, BaseException):
        raise ValueError(
            f"{option} must be an exception class or a list of them, but it has {value!r}."
        )
    return found


def _reaction(value: Any) -> Reaction | None:
    if value is None:
        return None
    if isinstance(value, str):
        try:
            value = import_string(value)
        except ImportError, ValueError:
            raise ValueError(
                f"on_give_up names {value!r}, which cannot be imported. Pass the function itself, or"
                " its import path."
            ) from None
    tests = (inspect.iscoroutinefunction, inspect.isasyncgenfunction, inspect.isgeneratorfunction)
    if not takes_arguments(value, 2) or any(test(value) for test in tests):
        raise ValueError(
            "on_give_up must be a regular function with two arguments, as in"
            " def mark_failed(message, cause). It cannot be async, a generator or a task."
        )
    reaction: Reaction = value
    return reaction


def takes_arguments(function: Any, number: int) -> bool:
    """Return whether the object can be called with this many positional arguments."""
    try:
        inspect.signature(function, annotation_format=Format.FORWARDREF).bind(*[None] * number)
    except TypeError, ValueError:
        return False
    return True


def _timeout(value: object) -> timedelta | None:
    if value is None:
        return None
    seconds = value.total_seconds() if isinstance(value, timedelta) else value
    if isinstance(seconds, bool) or not isinstance(seconds, int | float) or not 0 < seconds < 10**9:
        raise ValueError(
            f"timeout must be a number of seconds above 0 or a timedelta, but it is {value!r}."
        )
    return timedelta(seconds=seconds)
