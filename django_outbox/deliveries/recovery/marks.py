"""The stored marks of withdrawn work, and the note that an operator's discard leaves.

These values are stored, so they must not change.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping
from typing import Any, Final

from django.db.models import QuerySet

#: The start of a line in ``last_error`` that is not an error.
NOTE: Final = "discarded: "
#: The start of ``last_error`` in a message that the application has cancelled, and in its deliveries.
CANCELLED: Final = f"{NOTE}cancelled by the application"
#: The same for a replaced message. The id of the new message follows.
REPLACED: Final = f"{NOTE}replaced by message "
#: The field of a durable call's payload which says that it is revoked. It is one more than
#: ``Delivery.requeues`` was at that time, so that a requeue ends the revoke.
REVOKED: Final = "revoked"
#: The field that replaces ``REVOKED`` if an operator requeues a call that is dead in the outbox.
REVOKE_LIFTED: Final = "revoke_lifted"
#: The maximum number of characters of an operator's reason that are stored in ``last_error``.
REASON_LENGTH: Final = 500


def is_revoked(payload: Mapping[str, Any], requeues: int | None) -> bool:
    """Return whether a durable call has been revoked since it was last requeued."""
    return int(payload.get(REVOKED, 0)) > (requeues or 0)


def note_for(reason: str) -> str:
    """Return the line for ``last_error`` that shows a discard's reason, or "" if the reason is blank."""
    text = " ".join(reason.split())[:REASON_LENGTH]
    if f"{NOTE}{text}".lower().startswith((CANCELLED, REPLACED)):
        text = f'"{text}"'  # No release may take a note for a mark.
    return f"{NOTE}{text}" if text else ""


def without_notes(error: str) -> str:
    """Return a ``last_error`` without the lines from ``note_for()``."""
    return "\n".join(line for line in error.split("\n") if not line.startswith(NOTE))


def note_in(error: str) -> str:
    """Return the note of the latest discard in a ``last_error``, or "" if it has left none."""
    line = error.rpartition("\n")[2]
    return line if line.startswith(NOTE) else ""


def remove_notes(rows: QuerySet[Any]) -> None:
    """Remove the notes from at most one chunk of messages or deliveries, which are about to run again."""
    ids_by_error: dict[str, list[int]] = defaultdict(list)
    for pk, error in rows.filter(last_error__contains=NOTE).values_list("pk", "last_error"):
        ids_by_error[without_notes(error)].append(pk)
    for error, ids in ids_by_error.items():
        rows.filter(pk__in=ids).update(last_error=error)
