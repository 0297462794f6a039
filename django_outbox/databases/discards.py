"""Store and show the reason that an operator gives for discarding a message or a delivery."""

from __future__ import annotations

from typing import Final

#: The maximum number of characters in ``discard_reason``.
_REASON_LENGTH: Final = 500
#: What precedes the reason wherever it is shown beside an error.
LABEL: Final = "discarded: "


def stored_reason(reason: str) -> str | None:
    """Return the value for ``discard_reason``, which is one line, or None if the reason is blank."""
    return " ".join(reason.split())[:_REASON_LENGTH] or None


def with_reason(error: str, reason: str | None) -> str:
    """Return a row's ``last_error`` for people, followed by its ``discard_reason`` on a line of its own."""
    if not reason:
        return error
    return f"{error}\n{LABEL}{reason}" if error else f"{LABEL}{reason}"
