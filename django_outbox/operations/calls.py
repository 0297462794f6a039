"""Calls to other systems (``once_outside``) whose outcome nobody knows, and what people say became of them."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from django.db import router

from django_outbox.consumers.inbox import inbox_alias
from django_outbox.consumers.registry import all_consumers
from django_outbox.databases.clock import DatabaseNow
from django_outbox.idempotency.calls import to_stored
from django_outbox.models import CallState, ExternalCall, ExternalCallQuerySet


def unresolved_calls() -> Iterator[ExternalCallQuerySet]:
    """The unresolved calls of each database that this project's consumers are known to write to."""
    aliases = {router.db_for_write(ExternalCall), *map(inbox_alias, all_consumers())}
    for alias in sorted(aliases):
        if router.allow_migrate_model(alias, ExternalCall):
            # The redundant condition on the state lets the planner use the index.
            states = (CallState.RESERVED, CallState.UNKNOWN)
            yield ExternalCall.objects.using(alias).unresolved().filter(state__in=states)


def resolve(
    calls: ExternalCallQuerySet, *, took_effect: bool, outcome: Any = None, reason: str = ""
) -> int:
    """Say what became of the unresolved ones of these calls; returns how many there were.

    A call that took effect is never made again: later deliveries of its message get the outcome, None where
    nobody knows it. One that had no effect is made again at the next delivery. The reason is kept in
    ``last_error``: write no personal data into it.
    """
    said = "said to have taken effect" if took_effect else "said to have had no effect"
    note = f"{said}: {' '.join(reason.split())}" if reason.strip() else said
    # A worker that was presumed dead can still overwrite a call that is resolved as failed.
    return calls.unresolved().update(
        state=CallState.SUCCEEDED if took_effect else CallState.FAILED,
        outcome=to_stored(outcome) if took_effect else None,
        last_error=note[:255],
        lease_token=None,
        lease_expires_at=None,
        updated_at=DatabaseNow(),
    )
