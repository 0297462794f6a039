"""Compute when a schedule occurs. All times are whole seconds since the Unix epoch."""

from __future__ import annotations

from abc import ABC, abstractmethod
from datetime import UTC, datetime, timedelta
from typing import Final
from zoneinfo import ZoneInfo, ZoneInfoNotFoundError

_CRON_FIELDS: Final = 5
_NICKNAMES: Final = {
    "@hourly": "0 * * * *",
    "@daily": "0 0 * * *",
    "@midnight": "0 0 * * *",
    "@weekly": "0 0 * * 0",
    "@monthly": "0 0 1 * *",
    "@yearly": "0 0 1 1 *",
    "@annually": "0 0 1 1 *",
}
_LONGEST_INTERVAL: Final = timedelta(days=366)


def as_datetime(second: int) -> datetime:
    """Convert seconds since the Unix epoch to a datetime in UTC."""
    return datetime.fromtimestamp(second, UTC)


class Timing(ABC):
    """A rule that gives every process the same occurrences, without any stored state."""

    text: str
    """Identifies the rule. It is stored, and another text means that the schedule has changed."""

    @abstractmethod
    def after(self, second: int) -> int:
        """Return the first occurrence that is later than ``second``."""

    def latest(self, count: int, first: int, last: int) -> list[int]:
        """Return the latest ``count`` occurrences from ``first`` to ``last``, or all if there are fewer."""
        # The period is doubled until it has enough, because a long one can have millions.
        period = count
        while True:
            start = max(first, last - period)
            found = []
            second = self.after(start - 1)
            while second <= last:
                found.append(second)
                second = self.after(second)
            if len(found) >= count or start == first:
                return found[-count:]
            period *= 2


class Interval(Timing):
    """Occurs at each multiple of an interval since the Unix epoch."""

    def __init__(self, every: object) -> None:
        """Raise ``ValueError`` unless ``every`` is a timedelta or a number of whole seconds."""
        seconds = every.total_seconds() if isinstance(every, timedelta) else every
        if (
            isinstance(seconds, bool)
            or not isinstance(seconds, int | float)
            or not 1 <= seconds <= _LONGEST_INTERVAL.total_seconds()
            or seconds % 1
        ):
            raise ValueError(
                "'every' must be a timedelta or a number of whole seconds, from 1 second to"
                f" {_LONGEST_INTERVAL.days} days."
            )
        self.seconds = int(seconds)
        self.text = f"every {self.seconds} s"

    def after(self, second: int) -> int:
        return (second // self.seconds + 1) * self.seconds


class Cron(Timing):
    """Occurs when a cron expression matches the clocks of a time zone, as in Debian's cron."""

    def __init__(self, expression: object, zone: object) -> None:
        """Raise ``ValueError`` if the expression or the time zone is invalid."""
        from cronsim import CronSimError  # Projects without a cron expression do not load it.

        if isinstance(expression, str):
            expression = _NICKNAMES.get(expression.strip().lower(), expression)
        if not isinstance(expression, str) or len(expression.split()) != _CRON_FIELDS:
            raise ValueError(
                "'cron' must be a text with five fields (minute, hour, day of month, month and"
                f" day of week), such as '30 2 * * *', or one of {', '.join(_NICKNAMES)}. For"
                " seconds, use 'every'."
            )
        try:
            self._zone = ZoneInfo(str(zone))
        except ZoneInfoNotFoundError, ValueError, OSError:
            raise ValueError(
                f"The time zone {str(zone)!r} is unknown. Use a name such as 'Europe/Berlin'."
            ) from None
        self._expression = " ".join(expression.upper().split())
        self.text = f"{self._expression} {self._zone.key}"
        try:
            self.after(0)
        except CronSimError as error:
            raise ValueError(f"The cron expression {expression!r} is invalid: {error}.") from None

    @property
    def has_two_kinds_of_day(self) -> bool:
        """Whether a day matches by its day of the month *or* by its day of the week."""
        _, _, of_month, _, of_week = self._expression.split()
        return not of_month.startswith("*") and not of_week.startswith("*")

    def after(self, second: int) -> int:
        from cronsim import CronSim

        # In the hour that is repeated in autumn, cronsim can first return times that have passed.
        for found in CronSim(self._expression, datetime.fromtimestamp(second, self._zone)):
            if (later := int(found.timestamp())) > second:
                return later
        raise ValueError(f"The cron expression {self._expression!r} matches no date.")
