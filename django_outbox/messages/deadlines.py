"""Read the deadline from the payload of a Django task.

The key ``expires`` holds a timestamp in ISO 8601 format, or a number of seconds. The seconds count
from when the task is due, so that storing them needs no look at the database's clock.
"""

from __future__ import annotations

from datetime import UTC, datetime, timedelta
from typing import Any


def deadline_of(payload: Any, enqueued_at: datetime) -> datetime | None:
    """Return the time by which the task must have started, or None if it has no deadline."""
    expires = payload.get("expires") if isinstance(payload, dict) else None
    if expires is None:
        return None
    if isinstance(expires, str):
        return datetime.fromisoformat(expires)
    return _due_at(payload, enqueued_at) + timedelta(seconds=expires)


def expires_before(waiting: Any, enqueued_at: datetime, new: Any, now: datetime) -> bool:
    """Return whether a waiting task expires before a new one does, or before it is due itself.

    ``waiting`` and ``new`` are their payloads, and ``enqueued_at`` belongs to the waiting task.
    """
    deadline = deadline_of(waiting, enqueued_at)
    if deadline is None:
        return False
    limit = deadline_of(new, now)
    return limit is None or deadline < limit or deadline <= _due_at(waiting, enqueued_at)


def _due_at(payload: Any, enqueued_at: datetime) -> datetime:
    run_after = payload.get("run_after")
    if not run_after:
        return enqueued_at
    return max(datetime.fromisoformat(run_after).astimezone(UTC), enqueued_at)
