"""Decide which outbox rows and deliveries a selection reaches, and change them together."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from uuid import UUID

from django.db.models import Q

from django_outbox.databases import database_for, outbox_alias
from django_outbox.models import Destination, OutboxMessageQuerySet
from django_outbox.operations.messages.changes import (
    REQUEUE,
    REQUEUE_NAMED,
    RESTORE,
    Action,
    Changed,
    count_reasons,
)
from django_outbox.operations.messages.deliveries import operable_destinations
from django_outbox.operations.messages.selection import Selection
from django_outbox.operations.messages.task_names import destinations_of_tasks, is_call
from django_outbox.operations.selected.audience import Audience
from django_outbox.operations.selected.base import Consent, OnProgress, Preview
from django_outbox.operations.selected.deliveries import SelectedDeliveries
from django_outbox.operations.selected.outbox import SelectedMessages
from django_outbox.operations.selected.warnings import risk_warnings, warnings_about


@dataclass(frozen=True)
class SelectedRows:
    """A requeue, a discard or a restore in the outbox, among the deliveries, or in both."""

    action: Action
    matching: OutboxMessageQuerySet
    """The outbox rows within the scope, including those that the action cannot change."""
    in_outbox: SelectedMessages | None
    destinations: list[Destination]
    deliveries: SelectedDeliveries | None

    def warnings(self) -> Iterator[str]:
        """Yield what an operator should know before a command applies the action."""
        if self.deliveries:
            yield from risk_warnings(self.deliveries)
        yield from warnings_about(self.action, self.matching, self.deliveries)

    def reasons(self) -> Counter[str]:
        """Count the work that a restore brings back by the reason of its discard."""
        reasons = count_reasons(self.matching.filter(self.action.takes))
        if self.deliveries:
            reasons += count_reasons(self.deliveries.changeable())
        return reasons

    def preview(self, audience: Audience) -> Preview:
        """Count what ``apply()`` would change and skip."""
        preview = Preview()
        if self.deliveries:
            with database_for(self.deliveries.rows.db).reading_many():
                preview = self.deliveries.preview(audience)
        return preview + self.in_outbox.preview(audience) if self.in_outbox else preview

    def message_ids(self) -> set[UUID]:
        """Return the ids of the messages that are selected in either table."""
        ids = self.in_outbox.message_ids() if self.in_outbox else set()
        if self.deliveries:
            ids |= self.deliveries.message_ids()
        return ids

    def apply(self, reason: str, progress: OnProgress) -> Changed:
        """Change the outbox first, so that a message which gets its delivery meanwhile is not missed."""
        done = self.in_outbox.apply(reason, progress) if self.in_outbox else Changed()
        if not self.deliveries:
            return done

        def after_outbox(seen: int, changed: int) -> None:
            progress(done.changed + seen, done.changed + changed)

        return done + self.deliveries.apply(reason, after_outbox)


def select_rows(
    action: Action,
    selection: Selection,
    consumer: Destination | None = None,
    on_scanned: Callable[[int], object] | None = None,
) -> SelectedRows:
    """Select the rows that the filters reach. Scripts rely on this scope, so never widen it.

    An id reaches the outbox and all deliveries, and a task its own work in both tables. A
    ``consumer`` limits the action to its deliveries. Any other filter reaches only the outbox.
    """
    if action is REQUEUE and selection.names_ids:
        action = REQUEUE_NAMED
    in_scope: Q | None = Q()
    if consumer:
        # Scripts rely on a consumer's name to leave scheduled and paused calls alone.
        in_scope = is_call(consumer.name) if action is RESTORE and consumer.runs_tasks else None
    matching = selection.messages().none()
    in_outbox = None
    if in_scope is not None:
        matching = selection.messages().filter(in_scope)
        search = selection.search(
            action.takes & in_scope, is_tried=action.is_for_tried, on_progress=on_scanned
        )
        in_outbox = SelectedMessages(action, search, Consent.implied_by(selection))
    destinations = [consumer] if consumer else _destinations(selection)
    deliveries = None
    if destinations:
        deliveries = SelectedDeliveries.matching(action, selection, destinations)
    return SelectedRows(action, matching, in_outbox, destinations, deliveries)


def _destinations(selection: Selection) -> list[Destination]:
    if selection.tasks:
        runners = [each for each in operable_destinations() if each.runs_tasks]
        return runners + destinations_of_tasks(selection.tasks, outbox_alias())
    return list(operable_destinations()) if selection.message_ids else []
