"""What the lists and the page of a message show of its progress: state, queue, time and errors."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterable
from dataclasses import dataclass, field
from datetime import datetime
from functools import cache
from typing import Any, Final
from uuid import UUID

from django.db.models import Case, QuerySet, When
from django.db.models.fields.json import KT
from django.utils.html import format_html
from django.utils.safestring import SafeString
from django.utils.translation import gettext_lazy as _

from django_outbox.conf import outbox_settings
from django_outbox.databases import outbox_alias
from django_outbox.deliveries.destinations import has_deliveries
from django_outbox.deliveries.fan_out import stored_queue
from django_outbox.deliveries.recovery.stages import is_revoked_call
from django_outbox.messages.routing import Kind
from django_outbox.models import DestinationKind, OutboxMessage, Status
from django_outbox.models.paused import Paused, read_pauses
from django_outbox.operations.messages.failed import Failure, failures_among
from django_outbox.operations.messages.outcomes import (
    has_outcomes,
    held_in_outbox,
    listed_among,
)
from django_outbox.operations.messages.selection import Selection
from django_outbox.operations.messages.states import SUCCEEDED, MessageState, listed_state, state_of
from django_outbox.operations.messages.story import reason_of
from django_outbox.operations.messages.task_names import queue_in_topic, task_of
from django_outbox.operations.monitoring.waits import due_since

#: The name of the time that matters for each state, and the attribute of a delivery that has it.
TIMES: Final = {
    MessageState.READY: (_("Due since"), "due_since"),
    MessageState.IN_FLIGHT: (_("Started"), "last_attempted_at"),
    MessageState.RETRYING: (_("Next attempt"), "available_at"),
    MessageState.SCHEDULED: (_("Due"), "available_at"),
    MessageState.BLOCKED: (_("Waiting since"), "created_at"),
    MessageState.PAUSED: (_("Waiting since"), "created_at"),
    MessageState.DEAD: (_("Dead since"), "finished_at"),
    MessageState.HANDLED: (_("Handled"), "finished_at"),
    MessageState.PUBLISHED: (_("Published"), "finished_at"),
    MessageState.DISCARDED: (_("Discarded"), "finished_at"),
}


@dataclass(slots=True)
class Summary:
    """The progress of one message, or of one delivery."""

    state: MessageState
    time_label: object
    at: datetime | None
    queue: str = ""
    attempts: int = 0
    errors: list[str] = field(default_factory=list)
    is_of_delivery: bool = False
    """Whether the state is that of a delivery, and not of the outbox row or a failure behind a broker."""


def note_outcomes(messages: Iterable[OutboxMessage], listed: Selection | None = None) -> None:
    """Give each message its ``summary``. The number of queries does not depend on their number.

    The messages must have been loaded through ``with_state()``. In a list, ``listed`` has the filters,
    and a summary describes only the consumers that match them.
    """
    listed = listed or Selection()
    tab = None if listed.outcome in SUCCEEDED else listed.outcome
    rows: list[Any] = list(messages)
    paused = read_pauses(outbox_alias()) if rows and has_outcomes() else Paused()
    published = [each.message_id for each in rows if each.status == Status.PUBLISHED]
    deliveries = _deliveries(listed, published, paused)
    held = held_in_outbox(paused)
    on_brokers, queue_of = failures_among(rows), cache(queue_of_destination)
    calls = _durable_calls([each.pk for each in rows if each.kind == Kind.DURABLE_TASK])
    for message in rows:
        own = listed_among(deliveries.get(message.message_id, []), tab)
        failed = on_brokers.get(message.message_id, [])
        if tab:  # Other failures behind a broker do not put a message into a tab.
            failed = [each for each in failed if each.is_in_table and tab is MessageState.DEAD]
        queue, is_revoked = calls.get(message.pk, (queue_in_topic(message.topic), False))
        summary = _in_outbox(message)
        has_succeeded = all(listed_state(each) in SUCCEEDED for each in own)
        if failed and (has_succeeded or any(each.is_in_table for each in failed)):
            summary.state = failed[0].state
            summary.queue = failed[0].name if failed[0].is_in_table else ""
        elif own:
            own.sort(key=lambda each: (each.rank, not each.last_error))
            summary = summary_of_delivery(own[0])
            queue = queue or queue_of(own[0].destination.kind, own[0].destination.name)
        elif is_revoked:
            summary.state = MessageState.REVOKED
        elif summary.state is MessageState.READY and message.topic in held:
            summary.state = MessageState.PAUSED
        elif message.kind == Kind.DURABLE_TASK and message.status == Status.PUBLISHED:
            summary.state = MessageState.UNKNOWN  # Its delivery has been pruned.
        summary.queue = summary.queue or queue
        summary.errors = _errors(message, summary.state, own, failed)
        summary.attempts = (own[0] if own else message).attempts
        message.summary = summary


def for_summary(deliveries: QuerySet[Any]) -> QuerySet[Any]:
    """Add the annotations that ``summary_of_delivery()`` needs."""
    annotated: QuerySet[Any] = _with_revokes(deliveries).annotate(due_since=due_since())
    return annotated


def summary_of_delivery(delivery: Any) -> Summary:
    """Return the state, the time and the task queue of a delivery that ``state_of()`` accepts."""
    label, column = TIMES[listed_state(delivery)]
    state = MessageState.REVOKED if delivery.is_revoked else state_of(delivery)
    at = getattr(delivery, column)
    # An event that waits for a consumer has its topic in that column.
    queue = delivery.queue if delivery.queue != stored_queue(delivery.topic) else ""
    return Summary(state, label, at, queue, is_of_delivery=True)


def queue_of_destination(kind: str, name: str) -> str:
    """Return the Celery queue in which a consumer's events wait. Any other destination is its own queue."""
    if kind == DestinationKind.CONSUMER and outbox_settings().celery.app:
        from django_outbox.brokers.celery.wakeups.routes import queue_names

        return ", ".join(queue_names(name)) or name
    return name


def _with_revokes(rows: QuerySet[Any]) -> QuerySet[Any]:
    is_revoked = Case(When(is_revoked_call(rows.model), then=True), default=False)
    annotated: QuerySet[Any] = rows.annotate(is_revoked=is_revoked)
    return annotated


def _deliveries(listed: Selection, ids: Collection[UUID], paused: Paused) -> dict[UUID, list[Any]]:
    found = defaultdict(list)
    if ids and has_deliveries(outbox_alias()):
        rows = for_summary(listed.listed_deliveries(ids, paused))
        for each in rows.select_related("destination"):
            found[each.message_id].append(each)
    return found


def _durable_calls(keys: Collection[int]) -> dict[int, tuple[str, bool]]:
    """Return the queue of each call, and whether it was revoked in the outbox, without loading arguments."""
    if not keys:
        return {}
    rows = _with_revokes(OutboxMessage.objects.using(outbox_alias()).filter(pk__in=keys))
    found = rows.annotate(queue=KT("payload__queue_name")).values_list("pk", "queue", "is_revoked")
    return {pk: (str(queue or ""), is_revoked) for pk, queue, is_revoked in found}


def _in_outbox(message: OutboxMessage) -> Summary:
    if message.kind == Kind.RECEIVED:
        return Summary(MessageState.RECEIVED, _("Received"), message.created_at)
    match state := state_of(message):
        case MessageState.PUBLISHED:
            at = message.published_at
        case MessageState.READY | MessageState.SCHEDULED | MessageState.RETRYING:
            at = max(message.available_at, message.requeued_at or message.available_at)
        case _:
            return Summary(state, _("Enqueued"), message.created_at)
    return Summary(state, TIMES[state][0], at)


def _errors(
    message: OutboxMessage, state: MessageState, own: list[Any], failed: list[Failure]
) -> list[str]:
    """Return the last error of each consumer that has the row's state, or else that of the relay."""
    found = []
    for each in own:
        its_state = summary_of_delivery(each).state
        reason = reason_of(each, is_retrying=its_state is MessageState.RETRYING)
        if reason and its_state not in SUCCEEDED and its_state is state:
            found.append((each.destination.name, reason))
    found += [(each.name, each.error) for each in failed if each.state == state]
    if found or (own and state not in SUCCEEDED):
        return [error if task_of(message.topic) else f"{name}: {error}" for name, error in found]
    is_discarded = message.status == Status.DISCARDED
    return [message.error_and_reason if is_discarded else message.last_error]


def shown_state(message: OutboxMessage) -> MessageState:
    """Return what ``note_outcomes()`` has found, or else the state of the outbox row."""
    summary: Summary | None = getattr(message, "summary", None)
    return summary.state if summary else state_of(message)


def badge(message: OutboxMessage) -> SafeString:
    """Return the message's state as HTML."""
    return badge_of(shown_state(message))


def badge_of(state: MessageState) -> SafeString:
    """Return a state as HTML."""
    return format_html('<span class="outbox-state outbox-{}">{}</span>', state, state.label)
