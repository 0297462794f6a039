"""Warn of the selected calls that a requeue or a restore does not make run."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from datetime import datetime
from itertools import islice

from django.db.models import Q, QuerySet
from django.utils.translation import gettext as _

from django_outbox.databases.clock import read_clock
from django_outbox.deliveries.lifecycle import WAS_WAITING
from django_outbox.messages import Message
from django_outbox.messages.deadlines import deadline_of
from django_outbox.messages.routing import DJANGO_TASKS, Kind
from django_outbox.models import Delivery, OutboxMessageQuerySet
from django_outbox.operations.messages.changes import (
    IF_NAMED,
    REQUEUE,
    RESTORE,
    Action,
    id_chunks,
)
from django_outbox.operations.messages.loading import in_parts, read_call
from django_outbox.operations.messages.selection import every_message
from django_outbox.recovery.stages import IS_CALL


def warnings_about(
    action: Action,
    messages: OutboxMessageQuerySet,
    deliveries: QuerySet[Delivery] | None = None,
    *,
    max_chunks: int | None = None,
) -> Iterator[str]:
    """Yield a warning for the revoked calls in the outbox, and one for the expired calls in both tables.

    A call must be decrypted to read its expiry, so a web request sets ``max_chunks``.
    """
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
            chunk, now = rows.model.objects.using(rows.db).filter(id__in=ids), read_clock(rows.db)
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
        return read_call(message, lambda call: call.expires, None)
    with suppress(KeyError, TypeError, ValueError):
        return message.created_at and deadline_of(message.payload, message.created_at)
    return None
