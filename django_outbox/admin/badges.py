"""How the list and the page of a message show its state."""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING

from django.db.models import TextChoices
from django.utils.html import format_html
from django.utils.safestring import SafeString

from django_outbox.models import OutboxMessage
from django_outbox.operations.messages.states import (
    is_postponed,
    state_of,
)

if TYPE_CHECKING:
    from django_outbox.operations.messages.failed import Failure


def note_failures(messages: Iterable[OutboxMessage]) -> None:
    """Look up where these messages have failed after they were published, for ``failures()``."""
    from django_outbox.operations.messages.failed import failures_among

    messages = list(messages)
    found = failures_among(messages)
    for each in messages:
        each.failures = found.get(each.message_id, [])  # type: ignore[attr-defined]  # annotated


def failures(message: OutboxMessage) -> list[Failure]:
    """Return what ``note_failures()`` has found for the message, the worst first."""
    return getattr(message, "failures", [])


def badge(message: OutboxMessage) -> SafeString:
    """Return the message's state as HTML. A consumer's failure takes the place of "published"."""
    from django_outbox.operations.messages.story import Progress

    if failed := failures(message):
        return badge_of(failed[0].progress)
    return badge_of(Progress.POSTPONED if is_postponed(message) else state_of(message))


def badge_of(state: TextChoices) -> SafeString:
    """Return a state as HTML."""
    return format_html('<span class="outbox-state outbox-{}">{}</span>', state, state.label)
