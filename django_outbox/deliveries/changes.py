"""Requeue, discard, cancel and delete deliveries, while keeping each aggregate's messages in order.

Each of these functions takes a queryset of deliveries, skips those that are not in a state that it
applies to, and returns how many it has changed. Inside a transaction the change is part of it.
Otherwise the changes are committed 1,000 deliveries at a time. Bind the queryset to the outbox's
database with ``using()``.
"""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial
from typing import Any, Final

from django.db.models import Case, Q, QuerySet, TextField, Value, When
from django.db.models.functions import Concat

from django_outbox.databases.base import ROWS_PER_STATEMENT
from django_outbox.databases.clock import DatabaseNow
from django_outbox.deliveries.vendors import store_for
from django_outbox.models import Delivery, DeliveryStatus

__all__ = ["cancel", "delete", "discard", "requeue", "reset"]

_OPEN_STATUSES: Final = (DeliveryStatus.PENDING, DeliveryStatus.BLOCKED)
_OPEN: Final = Q(status__in=_OPEN_STATUSES)
_BLOCKING: Final = Q(status=DeliveryStatus.DEAD, blocks_when_dead=True)
_NOT_RUNNING: Final = Q(is_running=False) | Q(lease_expires_at__lte=DatabaseNow())
#: The column values that every change sets. Without the lease token, a worker that has already
#: claimed the delivery can no longer update it.
_COMMON: Final[dict[str, Any]] = {
    "may_unblock": Case(When(ordering_key=None, then=False), default=True),
    "lease_token": None,
    "lease_expires_at": None,
    "is_running": False,
    "was_interrupted": False,
}
_REOPENED: Final[dict[str, Any]] = {
    "status": Case(
        When(ordering_key=None, then=Value(DeliveryStatus.PENDING.value)),
        default=Value(DeliveryStatus.BLOCKED.value),
    ),
    "attempts": 0,
    "available_at": DatabaseNow(),
    "finished_at": None,
    "unroutable_since": None,
}
_DISCARDED: Final[dict[str, Any]] = {
    "status": DeliveryStatus.DISCARDED,
    "finished_at": DatabaseNow(),
}


def requeue(deliveries: QuerySet[Delivery]) -> int:
    """Requeue the dead and discarded deliveries in the queryset, and return their number.

    Their attempts are reset to 0. An ordered delivery is handled before the blocked deliveries of
    its aggregate, but after one that is already pending.
    """
    return _update(
        deliveries, Q(status__in=[DeliveryStatus.DEAD, DeliveryStatus.DISCARDED]), _REOPENED
    )


def reset(deliveries: QuerySet[Delivery]) -> int:
    """Requeue the done, dead and discarded deliveries in the queryset, and return their number.

    This is used for a replay. Their attempts are reset to 0, but a consumer still skips a message
    that is in its inbox.
    """
    return _update(deliveries, ~_OPEN, _REOPENED)


def discard(deliveries: QuerySet[Delivery], note: str = "") -> int:
    """Discard the deliveries in the queryset, and return how many were discarded.

    This applies to dead deliveries, and to pending or blocked ones whose handler is not running.
    Later deliveries of the same aggregates can then proceed.

    ``note`` is added to ``last_error`` on a line of its own, so it must not contain personal data.
    """
    values = dict(_DISCARDED)
    if note:
        values["last_error"] = Concat("last_error", Value(f"\n{note}"), output_field=TextField())
    return _update(deliveries, Q(status=DeliveryStatus.DEAD) | (_OPEN & _NOT_RUNNING), values)


def cancel(deliveries: QuerySet[Delivery], reason: str = "cancelled") -> int:
    """Discard the deliveries in the queryset that were never attempted, and return their number.

    This includes deliveries that a worker has claimed but not started. ``reason`` is stored in
    ``last_error``.
    """
    return _update(deliveries, _OPEN & Q(started_at=None), {**_DISCARDED, "last_error": reason})


def delete(deliveries: QuerySet[Delivery]) -> int:
    """Delete the done, dead and discarded deliveries in the queryset, and return their number.

    Deliveries that were blocked by a deleted dead delivery can then proceed.

    Do not delete a delivery while its message is still pending in the outbox. The relay could
    publish the message again, and would then create the delivery a second time.
    """
    count = 0
    for chunk in _chunks(deliveries.filter(~_OPEN)):
        deleted, has_rest = _delete_unless_awaited(chunk)
        if has_rest:
            discard(chunk.filter(_BLOCKING))
            unblock(chunk)
            deleted += _delete_unless_awaited(chunk)[0]
        count += deleted
    return count


def _delete_unless_awaited(chunk: QuerySet[Delivery]) -> tuple[int, bool]:
    """Delete the finished deliveries, except those for which a later delivery may still be waiting.

    Return the number of deleted rows, and whether any finished delivery was kept.
    """
    database = store_for(chunk.db).database
    is_awaited = Case(When(_BLOCKING | Q(may_unblock=True), then=True), default=False)
    locked = chunk.select_for_update().order_by("id").values_list("id", "status", is_awaited)

    def delete_rows() -> tuple[int, bool]:
        with database.transaction():
            finished = [row for row in locked.all() if row[1] not in _OPEN_STATUSES]
            ids = [row_id for row_id, _, awaited in finished if not awaited]
            Delivery.objects.using(database.alias).filter(id__in=ids).only("id").delete()
        return len(ids), len(ids) < len(finished)

    return database.retrying(delete_rows)


def _update(deliveries: QuerySet[Delivery], applies: Q, values: dict[str, Any]) -> int:
    store, count = store_for(deliveries.db), 0
    for chunk in _chunks(deliveries.filter(applies)):
        update = partial(chunk.filter(applies).update, **values, **_COMMON)
        count += store.database.retrying(update)
        # In the caller's transaction this would lock the destination until the commit, so a worker does it.
        if not store.database.is_in_transaction:
            unblock(chunk)
    if count:
        store.wake()
    return count


def unblock(chunk: QuerySet[Delivery]) -> None:
    """Make blocked deliveries pending if the previous delivery of their aggregate has finished.

    Call this after a change to the deliveries in ``chunk``, such as discarding them, has been
    committed. It covers their aggregates, and may unblock other aggregates of the same destinations
    too.
    """
    store = store_for(chunk.db)
    for destination_id in sorted(
        set(chunk.filter(may_unblock=True).values_list("destination_id", flat=True))
    ):
        while store.unblock(destination_id):
            pass


def _chunks(deliveries: QuerySet[Delivery]) -> Iterator[QuerySet[Delivery]]:
    """Yield querysets that select the deliveries by id, a limited number at a time."""
    ids = deliveries.order_by("id").values_list("id", flat=True)
    last = 0
    while chunk := list(ids.filter(id__gt=last)[:ROWS_PER_STATEMENT]):
        yield Delivery.objects.using(deliveries.db).filter(id__in=chunk)
        if len(chunk) < ROWS_PER_STATEMENT:
            return
        last = chunk[-1]
