"""SQL expressions for the time since which work has waited.

A delivery's ``available_at`` is not that time. It begins when a relay creates the delivery, and again
after an outage, because workers search only from the last due time that they have seen.
"""

from __future__ import annotations

from datetime import timedelta
from typing import Final

from django.db.models import Case, Exists, F, OuterRef, Q, Subquery, When
from django.db.models.functions import Coalesce, Greatest, Least

from django_outbox.causes import Cause
from django_outbox.conf import outbox_settings
from django_outbox.databases.clock import DatabaseNow
from django_outbox.deliveries import grace
from django_outbox.models import Outage, OutboxMessage

#: A delivery that was created this long after its message was published comes from a replay.
_SETTLING: Final = timedelta(seconds=10)


def due_in_outbox() -> Greatest:
    """Return an expression for the time since which an outbox message has been due, and not paused."""
    return Greatest("available_at", Coalesce("requeued_at", "available_at"))


def in_grace_period() -> When:
    """Return the case of a running delivery whose lease has just ended. It does not wait for a worker yet."""
    # The grace period begins when a worker sees the ended lease, which can take a tick.
    period = timedelta(seconds=grace.GRACE) + outbox_settings().celery.tick
    has_just_ended = Q(
        lease_expires_at__lte=DatabaseNow(), lease_expires_at__gt=DatabaseNow() - period
    )
    return When(has_just_ended, is_running=True, then=DatabaseNow())


def due_since() -> Case:
    """Return an expression for the time since which a delivery has waited for its next attempt.

    The first wait began in the outbox. It continues through the outage of a service, and while no
    worker knows the message. A retry, a requeue and a handler's postponement each begin a new wait.
    """
    is_not_replayed = Q(published_at=None) | Q(published_at__gte=OuterRef("created_at") - _SETTLING)
    message = OutboxMessage.objects.filter(is_not_replayed, message_id=OuterRef("message_id"))
    in_outbox = Subquery(message.values_list(due_in_outbox())[:1])
    # While the outage lasts, it is the problem. Its probes must not make the workers look slow.
    outage = Outage.objects.filter(
        Q(topic="") | Q(topic=OuterRef("topic")),
        destination_id=OuterRef("destination_id"),
        since__isnull=False,
    )
    is_first = (
        Q(requeues=None, available_at__lte=F("created_at"))
        | Q(attempts=0, unroutable_since__isnull=False, available_at__gt=DatabaseNow())
        | (Q(attempts=0, last_cause=Cause.SERVICE_DOWN.value) & ~Exists(outage))
    )
    first = Least("available_at", Coalesce("requeued_at", in_outbox, "created_at"))
    return Case(in_grace_period(), When(is_first, then=first), default="available_at")
