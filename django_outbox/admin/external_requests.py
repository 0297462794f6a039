"""Prepare the requests that consumers have made with ``once_outside()`` for the page of their message.

No schema says which parts of an outcome are personal, so all of it is masked until it is revealed.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from datetime import datetime

from django_outbox.admin.calls import keys_of, outcome_of
from django_outbox.admin.links import Links
from django_outbox.admin.payload import pretty
from django_outbox.databases import alias_for
from django_outbox.encryption.exceptions import EncryptionError
from django_outbox.models import CallState, ExternalCall, OutboxMessage
from django_outbox.operations.diagnoses import Button
from django_outbox.operations.messages.story import Story, requests_of


@dataclass(frozen=True, slots=True)
class ShownRequest:
    """One external request as a message's page shows it."""

    consumer: str
    name: str
    key: str
    earlier_keys: list[str]
    """The keys with which the request had succeeded before forced replays repeated it."""
    state: CallState
    at: datetime
    attempts: int
    error: str
    url: str
    """The URL of the request's own page, or an empty string if the user cannot open it."""
    has_outcome: bool
    outcome: str = field(repr=False)
    """The outcome as JSON if the user has revealed it, or else an empty string."""
    problem: str
    """Why the outcome cannot be decrypted, or an empty string."""


def shown_requests(
    links: Links, message: OutboxMessage, story: Story, *, revealed: bool
) -> list[ShownRequest]:
    """Return the external requests for a message. The caller must check the permission to reveal."""
    return [_shown(links, each, revealed=revealed) for each in requests_of(message, story)]


def _shown(links: Links, call: ExternalCall, *, revealed: bool) -> ShownRequest:
    __traceback_hide__ = True
    has_outcome = call.state == CallState.SUCCEEDED and call.outcome is not None
    outcome = ""
    problem = ""
    if revealed and has_outcome:
        try:
            outcome = pretty(outcome_of(call))
        except EncryptionError as error:
            # The error is safe to show: it names the keyring and the key.
            problem = str(error)
    url = ""
    if call._state.db == alias_for(ExternalCall):  # The admin lists only these.
        url = links.button(Button("", "django_outbox.externalcall", "change", (call.pk,)))
    keys = keys_of(call)
    is_abandoned = call.is_abandoned  # type: ignore[attr-defined]  # annotated
    return ShownRequest(
        consumer=call.consumer,
        name=call.name,
        key=keys[-1],
        earlier_keys=keys[:-1],
        state=CallState.UNKNOWN if is_abandoned else CallState(call.state),
        at=call.updated_at,
        attempts=call.attempts,
        error=call.last_error,
        url=url,
        has_outcome=has_outcome,
        outcome=outcome,
        problem=problem,
    )
