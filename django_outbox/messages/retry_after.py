"""Read HTTP's ``Retry-After`` header, for webhooks and for handlers."""

from __future__ import annotations

from datetime import UTC, timedelta
from email.utils import parsedate_to_datetime


def read_retry_after(header: str, now: float, most: timedelta) -> float:
    """Convert a ``Retry-After`` header to seconds between 0 and ``most``. An invalid header gives 0.

    If the header is a date, the seconds are counted from the Unix time ``now``.
    """
    header = header.strip()
    try:
        if header.isascii() and header.replace(".", "", 1).isdigit():  # Some send "2.0".
            wait = float(header)
        else:
            date = parsedate_to_datetime(header)
            wait = date.replace(tzinfo=date.tzinfo or UTC).timestamp() - now
    except ValueError, OverflowError:
        return 0.0
    return min(max(wait, 0.0), most.total_seconds())
