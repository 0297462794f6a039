"""How the list and the page of a message show its state."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from django.db.models import TextChoices
from django.utils.html import format_html
from django.utils.safestring import SafeString

from django_outbox.causes import Cause
from django_outbox.databases import outbox_alias
from django_outbox.messages.routing import Kind
from django_outbox.models import OutboxMessage, Status
from django_outbox.operations.messages.states import (
    MessageState,
    state_of,
)


def note_outcomes(messages: Iterable[OutboxMessage]) -> None:
    """Look up what has happened to these messages since they were published, for the functions below."""
    from django_outbox.deliveries.destinations import has_deliveries
    from django_outbox.operations.messages.failed import failures_among
    from django_outbox.operations.messages.outcomes import (
        MessageOutcome,
        has_outcomes,
        held_in_outbox,
        outcomes_of,
    )
    from django_outbox.operations.messages.story import Progress
    from django_outbox.pauses.state import Paused, read_pauses

    listed: list[Any] = list(messages)
    published = [each for each in listed if each.status == Status.PUBLISHED]
    ids, alias = [each.message_id for each in published], outbox_alias()
    paused = read_pauses(alias) if has_outcomes() else Paused()
    held = held_in_outbox(paused)
    for message in listed:
        if message.topic in held and state_of(message) is MessageState.READY:
            message.outcome = MessageState.PAUSED
    delivered = outcomes_of(ids, alias, paused) if ids and has_deliveries(alias) else {}
    on_brokers = failures_among(published)
    succeeded = (MessageOutcome.HANDLED, MessageOutcome.PUBLISHED)
    for message in published:
        own, failed = delivered.get(message.message_id, []), on_brokers.get(message.message_id, [])
        unfinished = [each for each in own if each.outcome not in succeeded]
        message.errors = [(it.name, it.error) for it in unfinished if it.error]
        message.errors += [(it.name, it.error) for it in failed]
        if failed and (not unfinished or any(each.is_in_table for each in failed)):
            message.outcome = failed[0].progress
        elif own:
            outcome, cause = own[0].outcome, own[0].cause
            message.delivery_attempts = own[0].attempts
            has_reason = outcome is MessageOutcome.DISCARDED and cause in (
                Cause.STOPPED,
                Cause.EXPIRED,
            )
            if outcome is MessageOutcome.HANDLED and cause == Cause.EXPECTED:
                has_reason = True
                message.errors.append((own[0].name, own[0].error))
            message.outcome = Progress(cause) if has_reason else outcome
        elif message.kind == Kind.DURABLE_TASK:  # Its delivery has been pruned.
            message.outcome = Progress.UNKNOWN


def errors(message: OutboxMessage) -> list[tuple[str, str]]:
    """Return the name and the last error of each consumer at which the message has not succeeded."""
    return getattr(message, "errors", [])


def shown_state(message: OutboxMessage) -> TextChoices:
    """Return what ``note_outcomes()`` has found, or else the state of the outbox row."""
    return getattr(message, "outcome", None) or state_of(message)


def badge(message: OutboxMessage) -> SafeString:
    """Return the message's state as HTML."""
    return badge_of(shown_state(message))


def badge_of(state: TextChoices) -> SafeString:
    """Return a state as HTML."""
    return format_html('<span class="outbox-state outbox-{}">{}</span>', state, state.label)
