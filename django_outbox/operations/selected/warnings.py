"""What an operator should know before a requeue or a restore, in a command and in the admin alike."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from datetime import datetime
from itertools import islice

from django.db.models import Q, QuerySet
from django.utils.translation import gettext as _

from django_outbox.databases.clock import read_clock
from django_outbox.deliveries.lifecycle import WAS_WAITING
from django_outbox.deliveries.recovery.rules import Rule, Verb, ruled
from django_outbox.deliveries.recovery.stages import IS_CALL, WAS_INTERRUPTED
from django_outbox.messages import Message
from django_outbox.messages.deadlines import deadline_of
from django_outbox.messages.routing import DJANGO_TASKS, DURABLE_CONSUMER, Kind
from django_outbox.messages.task_kinds import task_kind
from django_outbox.models import Delivery, OutboxMessageQuerySet
from django_outbox.operations.messages.changes import (
    DISCARD,
    IF_NAMED,
    REQUEUE,
    RESTORE,
    Action,
    id_chunks,
)
from django_outbox.operations.messages.loading import in_parts
from django_outbox.operations.messages.replay_order import count_passed, passed_text
from django_outbox.operations.messages.selection import every_message
from django_outbox.operations.messages.states import count_overtaken
from django_outbox.operations.selected.deliveries import SelectedDeliveries


def warnings_about(
    action: Action,
    messages: OutboxMessageQuerySet,
    deliveries: SelectedDeliveries | None = None,
    *,
    max_chunks: int | None = None,
) -> Iterator[str]:
    """Yield the warnings for a requeue or a restore of these outbox rows and deliveries.

    A call must be decrypted to read its expiry or its chord, so a web request sets ``max_chunks``.
    """
    if action is DISCARD:
        return
    rows = None
    if deliveries:
        rows = deliveries.changeable()
        yield from task_kind(DURABLE_CONSUMER).requeue_warnings(rows, max_chunks)
    if overtaken := count_out_of_order(action, messages, deliveries):
        yield passed_text(overtaken)
    yield from _calls_that_do_not_run(action, messages, rows, max_chunks)


def count_out_of_order(
    action: Action, messages: OutboxMessageQuerySet, deliveries: SelectedDeliveries | None
) -> int:
    """Count the work that a requeue or a restore would run after a later event of its aggregate."""
    number = count_overtaken(messages.filter(action.takes))
    return number + count_passed(deliveries.changeable()) if deliveries else number


def risk_warnings(deliveries: SelectedDeliveries) -> Iterator[str]:
    """Yield a command's warnings about revoked and interrupted calls. The admin asks instead."""
    verb = deliveries.action.verb
    rows = deliveries.applicable()
    if verb is Verb.DISCARD:
        return
    if revoked := rows.filter(ruled(verb, Delivery, Rule.IF_NAMED)).count():
        outcome = "They are left out. To run one all the same, name it with --id."
        if deliveries.consent.revoked:
            outcome = "They run all the same, because you have named them."
        yield f"Calls in this selection that the application has revoked: {revoked:,}. {outcome}"
    risky = rows.filter(ruled(verb, Delivery, Rule.WARNS, Rule.IF_NAMED), WAS_INTERRUPTED.where)
    if interrupted := risky.exclude(deliveries.consent.leaves_out(verb)).count():
        yield (
            f"Interrupted calls in this selection: {interrupted:,}. They may already have had their"
            " effect, which a requeue repeats. To leave them out, select the others with --error."
        )


def _calls_that_do_not_run(
    action: Action,
    messages: OutboxMessageQuerySet,
    deliveries: QuerySet[Delivery] | None,
    max_chunks: int | None,
) -> Iterator[str]:
    """Yield a warning for the revoked calls in the outbox, and one for the expired calls in both tables."""
    if action is REQUEUE and (revoked := messages.filter(IF_NAMED).count()):
        text = _(
            "Calls that are dead in the outbox, and that the application has revoked: %d. They are"
            " left out. To run one all the same, use outbox_requeue --id."
        )
        yield text % revoked
    sources: list[QuerySet[Delivery] | OutboxMessageQuerySet] = [
        messages.filter(action.takes, IS_CALL.where | Q(kind=Kind.CELERY_TASK))
    ]
    if action is RESTORE and deliveries is not None:
        # A requeue ends the expiry of a durable call, and the first start that of a Django task.
        is_over = Q(requeues__gt=0) | Q(~Q(started_at=None), topic__startswith=f"{DJANGO_TASKS}.")
        sources.append(deliveries.filter(IS_CALL.where, WAS_WAITING, ~is_over))
    expired = 0
    for rows in sources:
        for ids in islice(id_chunks(rows), max_chunks):
            chunk = rows.model.objects.using(rows.db).filter(id__in=ids)
            now = read_clock(rows.db)
            message_ids = list(chunk.values_list("message_id", flat=True))
            for part in in_parts(every_message().filter(message_id__in=message_ids)):
                expired += sum((_expiry_of(each) or now) < now for each in part)
    if expired:
        text = _(
            "Calls in this selection that have expired: at least %d. They are counted, but will"
            " only be reported as expired, and will not run."
        )
        yield text % expired


def _expiry_of(message: Message) -> datetime | None:
    __traceback_hide__ = True
    if not message.topic.startswith(f"{DJANGO_TASKS}."):
        return task_kind(DURABLE_CONSUMER).expiry_of(message)
    with suppress(KeyError, TypeError, ValueError):
        return message.created_at and deadline_of(message.payload, message.created_at)
    return None
