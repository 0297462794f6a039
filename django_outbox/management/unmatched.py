"""Tell the operator which of the given ids an action does not apply to, and in which state they are."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from typing import Final
from uuid import UUID

from django.core.exceptions import ImproperlyConfigured
from django.db import Error as DatabaseError

from django_outbox.exceptions import DeadLettersUnavailable
from django_outbox.operations.messages.outcomes import outcomes_of
from django_outbox.operations.selected.base import Selected

#: The maximum number of ids that get their own line.
_LISTED: Final = 10


def unmatched_among(ids: Sequence[UUID], selected: Iterable[Selected]) -> list[UUID]:
    """Return the ids that are in none of the selections, or none if a broker cannot be read."""
    missing = list(dict.fromkeys(ids))
    for each in selected:
        if not missing:
            break
        try:
            found = each.message_ids()
        except DeadLettersUnavailable:
            return []
        missing = [it for it in missing if it not in found]
    return missing


def unmatched_lines(ids: Sequence[UUID]) -> Iterator[str]:
    """Yield a line with the state of each message."""
    # A broker's dead letters can be changed without a database.
    with suppress(DatabaseError, ImproperlyConfigured):
        outcomes = outcomes_of(ids[:_LISTED])
        for each in ids[:_LISTED]:
            if each in outcomes:
                yield f"Left unchanged: {each}, whose state is {outcomes[each].label}."
            else:
                yield f"Left unchanged: {each}, which is not in this outbox."
        if len(ids) > _LISTED:
            yield f"Left unchanged: {len(ids) - _LISTED:,} more."
