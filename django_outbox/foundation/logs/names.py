"""What sentences call the consumer of durable tasks. Its stored name belongs in command lines and data."""

from __future__ import annotations

from typing import Final

_SHOWN: Final = dict.fromkeys(("celery-tasks", "consumer:celery-tasks"), "durable tasks")


def shown_name(name: str) -> str:
    """Return the name of a consumer or of its dead-letter queue, for people to read."""
    return _SHOWN.get(name, name)


def with_kind(kind: str, name: str, *, quoted: bool = False) -> str:
    """Return a text such as ``consumer ledger`` or ``consumer of durable tasks``."""
    if name in _SHOWN:
        return f"{kind} of {_SHOWN[name]}"
    return f"{kind} {name!r}" if quoted else f"{kind} {name}"
