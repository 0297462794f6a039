"""Make Celery's ``revoke()`` reach the calls that wait in the database.

A revoked call is marked and becomes due at once. The worker that gets it stores the result ``REVOKED``,
sends Celery's signal and tells its chord, as it would for a message.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from contextvars import ContextVar
from functools import partial
from typing import Any

from celery.worker import control
from django.db import Error as DatabaseError
from django.db.transaction import TransactionManagementError

from django_outbox.brokers.celery.calls.side_connection import (
    cannot_connect,
    on_side_connection,
)
from django_outbox.brokers.celery.calls.writing import (
    LOCK_TIMEOUT,
    can_write_beside,
    has_transaction,
)
from django_outbox.brokers.celery.durable.rows import CallRow
from django_outbox.databases import Database, database_for, lifecycle, outbox_alias, set_to
from django_outbox.databases.clock import DatabaseNow
from django_outbox.databases.outboxes import Outbox
from django_outbox.deliveries.vendors import store_for
from django_outbox.encryption.tenancy import UnknownTenant
from django_outbox.exceptions import MessageInProgress
from django_outbox.logs import class_name
from django_outbox.logs.safety import get_logger
from django_outbox.messages.routing import Kind
from django_outbox.models import Delivery, OutboxMessage, Status
from django_outbox.producer.cancelling import cancel_message

logger = get_logger("django_outbox.contrib.celery")

#: Whether the worker is handling a revoke that names no signal. A stored call then gets an exception.
is_without_signal: ContextVar[bool] = ContextVar("django_outbox_without_signal", default=False)


def revoke_stored(task_ids: Any, *, terminate: bool) -> None:
    """Revoke the unfinished calls with this id or these ids. With ``terminate``, stop running ones."""
    database = database_for(outbox_alias())
    revoke = partial(_revoke, _as_list(task_ids), terminate=terminate)
    is_beside = has_transaction(database)
    if is_beside and not database.must_roll_back and database.try_writing(revoke):
        return
    try:
        if is_beside and not can_write_beside(database):
            _report(TransactionManagementError())
        elif is_beside or cannot_connect():
            on_side_connection(partial(revoke, block=_unless_locked))
        else:
            revoke()
    except (DatabaseError, UnknownTenant) as error:
        _report(error)


def _report(error: Exception) -> None:
    logger.warning(
        "Stored calls could not be revoked (%s), so only the running workers will skip them.",
        class_name(error),
        extra={"event": "revoke_failed", "error": class_name(error)},
    )


def _as_list(task_ids: Any) -> list[str]:
    is_many = isinstance(task_ids, Collection) and not isinstance(task_ids, str)
    return [str(each) for each in (task_ids if is_many else [task_ids]) if each != ""]


def _in_transaction(database: Database) -> AbstractContextManager[object]:
    return nullcontext() if database.is_in_transaction else database.atomic()


@contextmanager
def _unless_locked(database: Database) -> Iterator[None]:
    """Skip a call whose row stays locked. The waiting caller may hold the lock itself."""
    try:
        with database.atomic(), database.waiting_at_most(LOCK_TIMEOUT):
            yield
    except MessageInProgress as error:
        _report(error)


def _revoke(
    task_ids: list[str],
    *,
    terminate: bool,
    block: Callable[[Database], AbstractContextManager[object]] = _in_transaction,
) -> None:
    database = database_for(outbox_alias())
    messages = OutboxMessage.objects.using(database.alias)
    calls = messages.filter(kind=Kind.DURABLE_TASK, correlation_id__in=task_ids)
    # Pending and settled rows are in different indexes.
    pending = set(calls.filter(status=Status.PENDING).values_list("message_id", flat=True))
    settled = dict(calls.exclude(status=Status.PENDING).values_list("message_id", "status"))
    deliveries, store = Delivery.objects.using(database.alias), store_for(database.alias)
    published = deliveries.filter(message_id__in=list(settled))
    # An operator could otherwise restore these calls.
    store.make_discard_final(published)
    for message_id, status in settled.items():
        if status == Status.DISCARDED:
            with block(database):
                cancel_message(database, message_id)
    unfinished = published.open()
    for message_id in sorted({*pending, *unfinished.values_list("message_id", flat=True)}):
        own = deliveries.filter(message_id=message_id)
        with block(database):
            row, requeues = CallRow(database, message_id), own.values_list("requeues", flat=True)
            later = messages.filter(message_id=message_id, available_at__gt=DatabaseNow())
            was_later = lifecycle.make_due(later.filter(status=Status.PENDING)) > 0
            row.revoke(next(iter(requeues), None) or 0, needs_envelope=was_later)
            store.hurry(own)
            if terminate:
                store.request_stop(own.running())


def hear_revokes(**kwargs: Any) -> None:
    """Make this worker revoke stored calls too, when Flower or ``celery control`` asks it to revoke."""
    untyped: Any = control
    known = untyped.Panel.meta["revoke"]

    def revoke(
        state: Any, task_id: Any, terminate: bool = False, signal: Any = None, **kwargs: Any
    ) -> Any:
        if main := getattr(state.consumer.controller, "outbox_main", None):
            job = partial(_revoke, _as_list(task_id), terminate=terminate and not signal)
            main.keeper.do(Outbox(outbox_alias()), job)
        with set_to(is_without_signal, not signal):
            return untyped.revoke(state, task_id, terminate=terminate, signal=signal, **kwargs)

    untyped.control_command(variadic=known.variadic, signature=known.signature, help=known.help)(
        revoke
    )
