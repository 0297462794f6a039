"""Make Celery's ``revoke()`` reach the calls that wait in the database.

A revoked call is marked and becomes due at once. The worker that gets it stores the result ``REVOKED``,
sends Celery's signal and tells its chord, as it would for a message.
"""

from __future__ import annotations

from collections.abc import Collection
from contextlib import nullcontext
from functools import partial
from typing import Any

from celery.worker import control
from django.db import Error as DatabaseError

from django_outbox.brokers.celery.durable.rows import CallRow
from django_outbox.brokers.celery.durable.storing import outside_event_loop
from django_outbox.brokers.celery.durable.worker import recently_revoked
from django_outbox.databases import database_for, lifecycle, outbox_alias
from django_outbox.deliveries.vendors import store_for
from django_outbox.logs import class_name
from django_outbox.logs.safety import get_logger
from django_outbox.messages.routing import Kind
from django_outbox.models import Delivery, OutboxMessage, Status
from django_outbox.runtime.threads import start_thread

logger = get_logger("django_outbox.contrib.celery")


def revoke_stored(task_ids: Any, *, terminate: bool) -> None:
    """Revoke the unfinished calls with this id or these ids. With ``terminate``, stop running ones."""
    try:
        outside_event_loop(partial(_revoke, _as_list(task_ids), terminate=terminate))
    except DatabaseError as error:
        if database_for(outbox_alias()).is_in_transaction:
            raise
        logger.warning(
            "Stored calls could not be revoked (%s), so only the running workers will skip them.",
            class_name(error),
            extra={"event": "revoke_failed", "error": class_name(error)},
        )


def _as_list(task_ids: Any) -> list[str]:
    is_many = isinstance(task_ids, Collection) and not isinstance(task_ids, str)
    return [str(each) for each in (task_ids if is_many else [task_ids])]


def _revoke(task_ids: list[str], *, terminate: bool) -> None:
    database = database_for(outbox_alias())
    messages = OutboxMessage.objects.using(database.alias)
    calls = messages.filter(kind=Kind.DURABLE_TASK, correlation_id__in=task_ids)
    # Pending and settled rows are in different indexes.
    pending = set(calls.filter(status=Status.PENDING).values_list("message_id", flat=True))
    published = calls.filter(status=Status.PUBLISHED).values_list("message_id", flat=True)
    deliveries, store = Delivery.objects.using(database.alias), store_for(database.alias)
    unfinished = deliveries.filter(message_id__in=list(published)).open()
    for message_id in sorted({*pending, *unfinished.values_list("message_id", flat=True)}):
        own = deliveries.filter(message_id=message_id)
        with nullcontext() if database.is_in_transaction else database.atomic():
            CallRow(database, message_id).revoke()
            lifecycle.make_due(messages.filter(message_id=message_id, status=Status.PENDING))
            store.hurry(own)
            if terminate:
                store.request_stop(own.running())


def hear_revokes(**kwargs: Any) -> None:
    """Make this worker revoke stored calls too, when Flower or ``celery control`` asks it to revoke."""
    untyped: Any = control
    known = untyped.Panel.meta["revoke"]

    def revoke(state: Any, task_id: Any, terminate: bool = False, **kwargs: Any) -> Any:
        recently_revoked.extend(_as_list(task_id))
        start_thread(partial(revoke_stored, task_id, terminate=terminate), "outbox revoke")
        return untyped.revoke(state, task_id, terminate=terminate, **kwargs)

    untyped.control_command(variadic=known.variadic, signature=known.signature, help=known.help)(
        revoke
    )
