"""Remember what this process has logged about a task's calls, so that it logs each thing once."""

from __future__ import annotations

from typing import Final

#: Beyond this many entries, each event is logged for only one further task, because ``send_task()``
#: accepts any name.
_MOST: Final = 10_000
_logged: set[tuple[str, str | None, str]] = set()


def was_logged(event: str, task: str, detail: str = "") -> bool:
    """Return whether the event has been logged for this task, so that nobody needs to look for it."""
    return (event, task, detail) in _logged or (event, None, detail) in _logged


def is_first(event: str, task: str, detail: str = "") -> bool:
    """Return whether the caller should log the event, and remember that it has."""
    if was_logged(event, task, detail):
        return False
    _logged.add((event, task if len(_logged) < _MOST else None, detail))
    return True
