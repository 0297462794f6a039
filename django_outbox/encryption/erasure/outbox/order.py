"""Keep a received event about a returned person from being erased by the erasure that it follows.

A sender orders a person's erasures and returns as one aggregate. Its other events go to other consumers,
which may be faster. So such an event waits for that aggregate, and an erasure leaves it unchanged.
"""

from __future__ import annotations

from datetime import timedelta
from typing import Final
from uuid import UUID

from django.db.models import QuerySet

from django_outbox.context import current_context
from django_outbox.databases import outbox_alias
from django_outbox.deliveries.fan_out import ordering_key
from django_outbox.encryption.erasure.outbox.announcements import AGGREGATE_TYPE
from django_outbox.encryption.subjects import Subject
from django_outbox.exceptions import PostponeMessage
from django_outbox.messages import Message
from django_outbox.messages.routing import Kind
from django_outbox.models import Delivery, Destination, OutboxMessage, Status
from django_outbox.operations.messages.story import as_received
from django_outbox.tenants import TENANT_HEADER, scoped_name, tenant_of

_UNFINISHED: Final = (Status.PENDING, Status.BLOCKED, Status.DEAD)
_WAIT: Final = timedelta(seconds=30)


def wait_for_announcements(event: Message, subject: Subject) -> None:
    """Raise ``PostponeMessage`` until the sender's earlier erasures and returns of the person are handled."""
    if event.aggregate_type == AGGREGATE_TYPE:
        return
    using = outbox_alias()
    names = {AGGREGATE_TYPE}
    if TENANT_HEADER in event.headers:
        names.add(scoped_name(AGGREGATE_TYPE, str(event.headers[TENANT_HEADER])))
    keys = [ordering_key(it, subject.digest(None), event.source, tenant_of(event)) for it in names]
    # The index of ordering keys begins with the destination.
    unfinished = Delivery.objects.using(using).filter(
        destination__in=Destination.objects.using(using).all(),
        ordering_key__in=keys,
        status__in=_UNFINISHED,
    )
    ids = list(unfinished.values_list("message_id", flat=True))
    if any(_follows(event, as_received(row)) for row in _received().filter(message_id__in=ids)):
        raise PostponeMessage(
            _WAIT, "an earlier erasure or return of its person is not handled yet"
        )


def handled_announcement(subject: Subject) -> Message | None:
    """Return the received event that the running handler has got, if it announces this person's erasure."""
    try:
        cause = UUID(current_context().causation_id)
    except ValueError:
        return None
    row = _received().filter(message_id=cause, aggregate_id=subject.digest(None)).first()
    return None if row is None else as_received(row)


def is_after(row: OutboxMessage, announcement: Message) -> bool:
    """Return whether the row is an event that the same sender has enqueued after the announcement."""
    return row.kind == Kind.RECEIVED and _follows(as_received(row), announcement)


def _follows(event: Message, announcement: Message) -> bool:
    if event.source != announcement.source or not (event.created_at and announcement.created_at):
        return False
    return event.created_at > announcement.created_at


def _received() -> QuerySet[OutboxMessage]:
    return OutboxMessage.objects.using(outbox_alias()).filter(kind=Kind.RECEIVED)
