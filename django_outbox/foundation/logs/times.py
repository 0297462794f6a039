"""Format times and durations for display, and parse them from command-line arguments."""

from __future__ import annotations

import re
import sys
from argparse import ArgumentTypeError
from datetime import datetime, timedelta
from typing import Any

from django import forms
from django.core.exceptions import ValidationError
from django.utils import formats, timezone
from django.utils.dateparse import parse_date, parse_datetime
from django.utils.html import format_html
from django.utils.safestring import SafeString
from django.utils.translation import gettext as _
from django.utils.translation import gettext_lazy

# Formatting, in the current time zone.

_SECONDS_OF = (
    (gettext_lazy("%(number)s d"), 86_400),
    (gettext_lazy("%(number)s h"), 3_600),
    (gettext_lazy("%(number)s min"), 60),
    (gettext_lazy("%(number)s s"), 1),
)


def local(moment: datetime) -> datetime:
    """Convert an aware datetime to the current time zone. Return a naive one unchanged."""
    return timezone.localtime(moment) if timezone.is_aware(moment) else moment


def shown(moment: datetime) -> str:
    """Format a datetime as the current language's short date, followed by the time with seconds."""
    return f"{formats.date_format(local(moment), 'SHORT_DATE_FORMAT')} {local(moment):%H:%M:%S}"


def with_zone(moment: datetime) -> str:
    """Format a datetime with its time zone, such as "2026-12-01 08:30:00 CET".

    The format does not depend on the active language.
    """
    return f"{local(moment):%Y-%m-%d %H:%M:%S %Z}".rstrip()


def as_element(moment: datetime | None) -> SafeString | str:
    """Return an HTML ``<time>`` element with the exact timestamp, or a dash for None."""
    if moment is None:
        return "-"
    return format_html('<time datetime="{}">{}</time>', moment.isoformat(), with_zone(moment))


def in_words(duration: timedelta) -> str:
    """Format a duration in at most two units, such as "3 min 5 s", "2 d 4 h" or "12 ms".

    The sign of a negative duration is ignored.
    """
    seconds = abs(duration.total_seconds())
    if 0 < (milliseconds := round(seconds * 1000)) < 1000:
        return _("%(number)s ms") % {"number": milliseconds}
    if seconds < 10:
        exact = round(seconds, 2)
        number = formats.number_format(int(exact) if exact.is_integer() else exact)
        return _("%(number)s s") % {"number": number}
    left, words = round(seconds), list[str]()
    for text, size in _SECONDS_OF:
        count, left = divmod(left, size)
        if count:
            words.append(text % {"number": count})
        if len(words) == 2 or (words and not count):
            break
    return " ".join(words)


def in_one_unit(duration: timedelta) -> str:
    """Format a duration in its largest unit, such as "42 min". Its sign is ignored."""
    seconds = abs(duration.total_seconds())
    unit = next((size for _text, size in _SECONDS_OF if seconds >= size), 1)
    return in_words(timedelta(seconds=round(seconds / unit) * unit))


# Parsing.

_UNITS = {"s": "seconds", "m": "minutes", "h": "hours", "d": "days", "w": "weeks"}
_DURATION = re.compile(r"(\d+(?:\.\d+)?) ?([smhdw]?)", re.IGNORECASE)
_MONTH = "(0[1-9]|1[0-2])"
_DAY = r"(0[1-9]|[12]\d|3[01])"
_DAY_AND_MONTH = f"({_DAY}{_MONTH}|{_MONTH}{_DAY})"
_COMPACT_DATE = re.compile(rf"(19|20)\d\d{_MONTH}{_DAY}")
#: The numbers that are more likely a date or a timestamp than an age in seconds.
_LIKE_DATE = re.compile(
    rf"""( (19|20)\d{{6}}(?<!00)          # 20261231, or a mistyped 20261232
         | {_DAY_AND_MONTH}20\d\d(?<!00)  # 31122026
         | [12]\d{{9}} | \d{{11,}}        # a Unix time, or 202612310830
         )(\.\d+)?
         | 20[1-3]\d(\.?{_MONTH}|\d{{3}}(?<!00))?          # 2026, 202612, 2026365
         | ({_DAY}|[1-9])\.{_MONTH} | {_MONTH}\.{_DAY}     # 31.12, 12.31
         | [23]\d{_MONTH}{_DAY} | {_DAY_AND_MONTH}[23]\d  # 261231, 311226""",
    re.VERBOSE,
)
#: Python reads "08.30" and "08:30.15" after a date as a fraction of a second, which nobody means.
_MISREAD_TIME = re.compile(r"\s*\d{4}[-W\d]{3,6}[^\d.,]\s*\d\d(:?\d\d)?[.,]\d", re.IGNORECASE)


def duration(text: str) -> timedelta:
    """Parse a duration such as ``90s``, ``15m``, ``2h``, ``3d`` or ``1w`` for argparse.

    Raise ``ArgumentTypeError`` if the text is invalid or has no unit.
    """
    found = _DURATION.fullmatch(text.strip())
    if found is not None and not found[2]:
        raise ArgumentTypeError(
            f"{text!r} has no unit. Write {found[1]}s for seconds, or a duration such as 15m, 2h or 3d."
        )
    try:
        if found is not None:
            return timedelta(**{_UNITS[found[2].lower()]: float(found[1])})
    except OverflowError:
        pass
    raise ArgumentTypeError(
        f"{text!r} is not a valid duration. Use a value such as 90s, 15m, 2h, 3d or 1w."
    )


def moment_or_age(text: str) -> datetime | timedelta:
    """Parse an ISO 8601 date or timestamp to a datetime, or an age such as ``2h`` to a timedelta.

    A value without a UTC offset is interpreted in the current time zone. Raise argparse's
    ``ArgumentTypeError`` if the text is invalid, or if a clock change skips or repeats that time.

    A number such as ``20261231`` is a date. Any other number that looks like a date or a Unix time is
    refused, and the remaining ones are seconds.
    """
    typed = text.strip().upper()  # "t" and "z" are what they mean
    if (age := _DURATION.fullmatch(typed)) and not _COMPACT_DATE.fullmatch(typed):
        if _LIKE_DATE.fullmatch(typed):
            raise ArgumentTypeError(
                f"{text!r} looks like a date or a Unix time. Write a date as 2026-12-01, and a"
                f" timestamp as 2026-12-01T08:30+01:00. If you mean seconds, write {typed}s."
            )
        if text.strip().endswith("M"):
            sys.stderr.write(f"Warning: {typed} means minutes. For months, give days, as in 30d.\n")
        return duration(text if age[2] else f"{typed}s")
    if _MISREAD_TIME.match(typed):
        raise ArgumentTypeError(f"{text!r} is not a valid time. Write it with colons, as in 08:30.")
    try:
        day = parse_date(typed)
        found = datetime(day.year, day.month, day.day) if day else parse_datetime(typed)  # noqa: DTZ001 - it is given one below
    except ValueError:
        day = found = None
    if found is None:
        raise ArgumentTypeError(
            f"{text!r} is not a valid time. Use a date such as 2026-12-01, a timestamp such"
            " as 2026-12-01T08:30+01:00, or an age such as 2h or 3d."
        )
    if timezone.is_aware(found):
        return found
    first, second = (timezone.make_aware(found.replace(fold=fold)) for fold in (0, 1))
    # A plain date is always accepted, even if a clock change skips or repeats midnight on that day.
    if day is None and first.utcoffset() != second.utcoffset():
        raise ArgumentTypeError(
            f"{text!r} does not exist or is ambiguous because of a daylight saving time"
            f" change. Add the UTC offset, for example {first.isoformat()} or"
            f" {second.isoformat()}."
        )
    return first


class TimeField(forms.DateTimeField):
    """A field for a date and time that refuses "08.30", which Python would read as 08:00."""

    def to_python(self, value: Any) -> Any:
        """Return the time, or raise ``ValidationError``."""
        if isinstance(value, str) and _MISREAD_TIME.match(value):
            raise ValidationError(_("Write the time with a colon, as in 08:30."), "invalid")
        return super().to_python(value)
