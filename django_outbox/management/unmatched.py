"""Tell the operator in which state the ids are that an action does not apply to."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from typing import Final
from uuid import UUID

from django.core.exceptions import ImproperlyConfigured
from django.db import Error as DatabaseError

from django_outbox.operations.messages.outcomes import MessageOutcome, outcomes_of

#: The maximum number of ids that get their own line.
_LISTED: Final = 10


def unmatched_lines(ids: Sequence[UUID], hint: Callable[[MessageOutcome], str]) -> Iterator[str]:
    """Yield a line with the state of each message, followed by the ``hint`` for that state."""
    # A broker's dead letters can be changed without a database.
    with suppress(DatabaseError, ImproperlyConfigured):
        outcomes = outcomes_of(ids[:_LISTED])
        for each in ids[:_LISTED]:
            if outcome := outcomes.get(each):
                yield f"Not selected: {each}, whose state is {outcome.label}. {hint(outcome)}".rstrip()
            else:
                yield f"Not selected: {each}, which is not in this outbox."
        if len(ids) > _LISTED:
            yield f"Not selected: {len(ids) - _LISTED:,} more."
