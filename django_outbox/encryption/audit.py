"""Announce operators' actions on keys and personal data, so that they can be audited.

The encryption app does not write the audit log itself, because it must work without the outbox app.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from dataclasses import dataclass
from typing import TYPE_CHECKING, cast

from django_outbox.encryption.hooks import action_starting

if TYPE_CHECKING:
    from django.http import HttpRequest


@dataclass(slots=True)
class AuditReport:
    """The audit record of an operator's action, whose counts the action fills in as it runs."""

    action: str
    selection: str
    """What the action applies to. This must not identify a person."""
    count: int = 0
    skipped: int = 0


@contextmanager
def audited(
    action: str, selection: str, request: HttpRequest | None = None, *, dry_run: bool = False
) -> Iterator[AuditReport]:
    """Run the block as an audited action, and yield a ``AuditReport`` in which it sets its counts.

    This sends the signal ``action_starting``, except in a dry run. ``action`` is a name such as
    ``"keys.destroy"``, and ``selection`` describes what the action applies to. ``request`` is the
    admin request, or None for a management command.
    """
    report = AuditReport(action, selection)
    with ExitStack() as stack:
        answers = (
            [] if dry_run else action_starting.send(AuditReport, report=report, request=request)
        )
        for _receiver, manager in answers:
            stack.enter_context(cast("AbstractContextManager[object]", manager))
        yield report
