"""Tell the operator in which state the ids are that an action does not apply to."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from typing import Final
from uuid import UUID

from django.core.exceptions import ImproperlyConfigured
from django.db import Error as DatabaseError

from django_outbox.databases import outbox_alias
from django_outbox.deliveries import placeholders
from django_outbox.deliveries.destinations import has_deliveries
from django_outbox.models import Delivery
from django_outbox.operations.messages.outcomes import outcomes_of
from django_outbox.operations.messages.states import MessageState

#: The maximum number of ids that get their own line.
_LISTED: Final = 10


def unmatched_lines(ids: Sequence[UUID], hint: Callable[[MessageState], str]) -> Iterator[str]:
    """Yield a line with the state of each message, followed by the ``hint`` for that state."""
    # A broker's dead letters can be changed without a database.
    with suppress(DatabaseError, ImproperlyConfigured):
        outcomes = outcomes_of(ids[:_LISTED])
        for each in ids[:_LISTED]:
            if outcome := outcomes.get(each):
                yield f"Not selected: {each}, whose state is {outcome.label}. {hint(outcome)}".rstrip()
            else:
                yield f"Not selected: {each}, {_without_message(each)}"
        if len(ids) > _LISTED:
            yield f"Not selected: {len(ids) - _LISTED:,} more."


def placeholder_text(placeholder: Delivery) -> str:
    """Return the end of a sentence that leads from a dead placeholder to its dead letter."""
    return (
        f"only keeps the place of an event: {placeholder.last_error}. Give that id to"
        " outbox_dead_letters --id, with --requeue or --discard."
    )


def _without_message(message_id: UUID) -> str:
    if has_deliveries(outbox_alias()):
        rows = Delivery.objects.using(outbox_alias())
        if placeholder := rows.filter(placeholders.IS_DEAD, message_id=message_id).first():
            return f"which {placeholder_text(placeholder)}"
        ids = (message_id, placeholders.id_for(message_id))
        if rows.filter(placeholders.IS_DISCARDED, message_id__in=ids).exists():
            return (
                "which was discarded before it was stored. To undo that, let its sender replay the"
                " event. Then run outbox_requeue --status discarded with the event's --id."
            )
    return "which is not in this outbox."
