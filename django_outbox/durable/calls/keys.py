"""Deduplication keys and cancellation for Celery tasks that are sent through the outbox.

A key is a ``Replace`` or a ``Unique``, and is unrelated to encryption keys. This module can be
imported before Django has its settings.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final

from celery.canvas import Signature

from django_outbox.durable.calls.task_classes import is_for_outbox
from django_outbox.exceptions import ImproperlyConfiguredOutbox
from django_outbox.keys import Cancellation, Key, KeyedResult, KeyOutcome
from django_outbox.messages.routing import CALL_KINDS

if TYPE_CHECKING:
    from celery.result import AsyncResult

    from django_outbox.databases import Database

#: The option of ``apply_async`` that carries a ``KeyedCall`` to the code that stores the message.
KEY_OPTION: Final = "outbox_keyed_call"


@dataclass(slots=True)
class KeyedCall:
    """Passes a ``Replace`` or ``Unique`` key to the code that stores a task message.

    ``send_with_key`` gives this object to ``apply_async`` as an option, and reads ``outcome``
    afterwards. If the new message was dropped as a duplicate of an existing one, ``task_id`` is the
    id of the existing task.
    """

    key: Key
    outcome: KeyOutcome = KeyOutcome.NEW
    task_id: str = ""


def send_with_key(signature: Signature[Any], key: Key) -> KeyedResult[AsyncResult[Any]]:
    """Send a Celery task through the outbox with a ``Replace`` or ``Unique`` key.

    The message is stored in the current transaction, or in a new one if none is open. If no
    transaction is open and the database is down, the task is sent directly and the key is ignored,
    unless the task is durable.

    If a ``Unique`` call would be dropped in favour of one that ``expires`` earlier, it replaces that
    call instead.

    :param signature: The signature of one task, such as ``reindex.s(7).set(countdown=30)``.
    :param key: A ``Replace`` or a ``Unique``.
    :returns: A ``KeyedResult`` with the task's ``AsyncResult`` and a ``KeyOutcome``. If the call
        was dropped as a duplicate, the ``AsyncResult`` is that of the existing task.
    :raises TypeError: The signature is a group, a chain or a chord, or is not a signature.
    :raises ImproperlyConfiguredOutbox: The task is not durable, and its app does not use the outbox.
    :raises CallNotStored: The task is durable, and the database cannot store the call.
    :raises InvalidKey: The key cannot be used, for example because the task is excluded.
    """
    __traceback_hide__ = True
    if not isinstance(signature, Signature) or signature.get("subtask_type"):
        raise TypeError(
            "send_with_key() takes the signature of a single task, such as add.s(1, 2)."
        )
    app = signature.type.app
    if not is_for_outbox(app, str(signature.task)):
        raise ImproperlyConfiguredOutbox(
            f"The task {signature.task!r} cannot have a key, because its calls are not stored in the"
            " outbox. List it in OUTBOX['CELERY']['DURABLE'], or create the app with OutboxCelery."
        )
    call = KeyedCall(key)
    options: dict[str, Any] = {KEY_OPTION: call}
    result = signature.apply_async(**options)
    if call.outcome is KeyOutcome.DROPPED:
        result = app.AsyncResult(call.task_id)
    return KeyedResult(result, call.outcome)


def cancel_task(task_id: str) -> Cancellation:
    """Cancel a Celery task whose message no relay has attempted to send, or a durable one that has not started.

    The cancellation commits or rolls back with the current transaction.

    On PostgreSQL, cancelling a call that is not durable reads through all pending messages. If you have
    very many, give the call a key and use ``cancel(key=…)``.

    :param task_id: The ``id`` of the task's ``AsyncResult``.
    :returns: ``Cancellation.CANCELLED``, ``TOO_LATE`` if a relay has already attempted to send the
        message or the durable task has started, or ``NOT_FOUND`` if the outbox has no message for this task.
    :raises TypeError: The id is empty or is not a string.
    :raises django.db.NotSupportedError: The outbox is on MongoDB.
    """
    from django_outbox.models import OutboxMessage, Status
    from django_outbox.producer.cancelling import cancel_message, in_transaction

    if not isinstance(task_id, str) or not task_id:
        raise TypeError("cancel_task() takes the id of a task as a string. Pass result.id.")

    def cancel_all(database: Database) -> Cancellation:
        rows = OutboxMessage.objects.using(database.alias)
        rows = rows.filter(kind__in=CALL_KINDS, correlation_id=task_id)
        # Pending and settled rows are in different indexes. A project may reuse a task id.
        parts = (rows.filter(status=Status.PENDING), rows.exclude(status=Status.PENDING))
        similar = [
            row for part in parts for row in part.values_list("message_id", "correlation_id")
        ]
        ids = {key for key, own in similar if own == task_id}  # MySQL ignores case and accents.
        results = [cancel_message(database, each) for each in sorted(ids)]
        if not results:
            return Cancellation.NOT_FOUND
        return Cancellation.CANCELLED if all(results) else Cancellation.TOO_LATE

    return in_transaction(cancel_all)
