"""Insert finished rows into the outbox, in the caller's transaction, and send ``message_enqueued``."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, Literal, NoReturn, cast

from django.db import DatabaseError
from django.utils.asyncio import async_unsafe

from django_outbox.conf import outbox_settings
from django_outbox.context import current_context
from django_outbox.databases import Database, compat
from django_outbox.databases.guarding import refuse_other_thread
from django_outbox.databases.rows import NewMessage
from django_outbox.exceptions import (
    ConflictingEvent,
    DuplicateMessageId,
    EffectUndone,
    NotInTransaction,
)
from django_outbox.keys import Key
from django_outbox.messages import HeaderValue, read_json
from django_outbox.messages.routing import Kind
from django_outbox.models import OutboxMessage, Status
from django_outbox.producer.cancelling import write_with_key
from django_outbox.producer.placement import database_for_event, runs_commit_hooks
from django_outbox.signals import message_enqueued

OnConflict = Literal["raise", "ignore"]
type Prepared = tuple[NewMessage, OutboxMessage]
"""A message that is ready to be stored: the row to insert, and the instance that the caller receives."""

_PENDING = Status.PENDING.value
_PUBLISHED = Status.PUBLISHED.value
_DEBEZIUM = Kind.DEBEZIUM.value


def require_transaction(topic: str) -> Database:
    """Return the outbox's database, or raise ``NotInTransaction`` if it has no open transaction.

    ``topic`` is used only in the error message. In async code, which never has a transaction, the
    error is Django's ``SynchronousOnlyOperation`` instead.
    """
    database = database_for_event()
    refuse_other_thread(database)
    if not database.is_in_transaction:
        _refuse(database, topic)
    return database


@async_unsafe(
    "enqueue cannot be called from async code, because Django's transactions are synchronous. Use"
    " sync_to_async to call the function that opens transaction.atomic()."
)
def _refuse(database: Database, topic: str) -> NoReturn:
    in_on_commit = runs_commit_hooks(database.connection)
    atomic = database.atomic_name
    if outbox_settings().databases:
        atomic = f"transaction.atomic(using={database.alias!r})"
    raise NotInTransaction(topic, database.alias, in_on_commit=in_on_commit, atomic=atomic)


def instance_of(
    row: NewMessage, payload: Any, headers: dict[str, HeaderValue], alias: str
) -> OutboxMessage:
    """Build the model instance for a row, without the values that the database generates.

    ``Model.__init__`` is bypassed, because it would take longer than everything else here. The
    attributes are assigned one by one, so that Python shares their names between instances. That
    needs a third of the memory of a separate dict for each instance.
    """
    message = OutboxMessage.__new__(OutboxMessage)
    message._state = compat.loaded_state(alias)
    message.message_id = row.message_id
    message.topic = row.topic
    message.schema_version = row.schema_version
    message.aggregate_type = row.aggregate_type
    message.aggregate_id = row.aggregate_id
    message.sequence = row.sequence
    message.payload = payload
    message.headers = headers
    message.correlation_id = row.correlation_id
    message.causation_id = row.causation_id
    message.size = row.size
    message.status = _PUBLISHED if row.kind == _DEBEZIUM else _PENDING
    message.is_paused = False
    message.attempts = 0
    message.lease_token = None
    message.lease_expires_at = None
    message.leased_by = ""
    message.published_at = None
    message.last_attempt = None
    message.last_error = ""
    message.last_cause = ""
    message.requeued_at = None
    message.replayed_at = None
    message.discarded_at = None
    message.discard_reason = None
    message.revoked_at = None
    message.unroutable_since = None
    message.index_tag = row.index_tag
    message.kind = row.kind
    message.niceness = row.niceness
    message.routed_to = row.routed_to or None
    message.source = None
    message.event_id = None
    message.event_time = None
    message.named_consumer = None
    return message


def insert(
    database: Database,
    row: NewMessage,
    payload: Any,
    headers: dict[str, HeaderValue],
    key: Key | None = None,
    expires_first: Callable[[OutboxMessage], bool] | None = None,
) -> OutboxMessage:
    """Write a row that is not an event, such as a Celery task, without validating it.

    A transaction must be open. ``payload`` and ``headers`` are the decoded values of the row's JSON
    texts, which receivers of ``message_enqueued`` need. If ``key`` is a ``Unique`` and a message
    with that key is waiting, no row is written and the waiting message is returned. The waiting
    message is replaced instead if ``expires_first`` returns True for it.
    """
    prepared = row, instance_of(row, payload, headers, database.alias)
    return cast("OutboxMessage", store(database, prepared, "raise", key, expires_first))


def store(
    database: Database,
    prepared: Prepared,
    on_conflict: OnConflict,
    key: Key | None,
    expires_first: Callable[[OutboxMessage], bool] | None = None,
) -> OutboxMessage | None:
    """Write one message, send the ``message_enqueued`` signal, and return the saved message.

    Nothing is written or sent in two cases. If a ``Unique`` key drops the message, return the
    message that is waiting under that key. If ``on_conflict`` is ``"ignore"`` and the message id
    exists, return None.
    """
    __traceback_hide__ = True
    row, instance = prepared

    def write(row: NewMessage) -> OutboxMessage | None:
        written = store_many(database, [(row, instance)], on_conflict)
        return instance if written else None

    if key is None:
        message = write(row)
    else:
        message = write_with_key(database, row, key, write, expires_first)
    if message is instance:
        send_enqueued(database, [instance])
    return message


def store_many(
    database: Database, prepared: Sequence[Prepared], on_conflict: OnConflict
) -> list[OutboxMessage]:
    """Write the messages without sending the signal, and return those that were not duplicates."""
    inserted = database.insert_messages([row for row, _ in prepared])
    written = []
    captured = []
    duplicates = []
    for row, message in prepared:
        # If an id occurs twice, only its first event was written, so the id is removed here.
        generated = inserted.pop(row.message_id, None)
        if generated is not None:
            message.id, message.available_at, message.created_at = generated
            written.append(message)
            if row.kind == _DEBEZIUM:
                message.published_at = message.created_at
                captured.append(message.id)
        else:
            duplicates.append(row)
    if duplicates:
        _refuse_received_ids(database, duplicates)
    if duplicates and on_conflict == "raise":
        raise DuplicateMessageId(duplicates[0].topic, duplicates[0].message_id)
    if duplicates and current_context().consumer:
        _refuse_other_content(database, duplicates)
    if on_conflict == "ignore":
        from django_outbox.consumers.replies import note_replies

        note_replies(database, [row for row, _ in prepared], duplicates)
    if captured:
        database.capture(captured)
    return written


def _refuse_received_ids(database: Database, duplicates: Sequence[NewMessage]) -> None:
    """Raise ``DuplicateMessageId`` if a received event has one of the ids, because that is another event."""
    if not outbox_settings().celery.app:
        return
    topics = {row.message_id: row.topic for row in duplicates}
    received = OutboxMessage.objects.using(database.alias).filter(kind=Kind.RECEIVED)
    taken = received.filter(message_id__in=topics).order_by().values_list("message_id", flat=True)
    message_id = next(iter(taken[:1]), None)
    if message_id is not None:
        raise DuplicateMessageId(topics[message_id], message_id, is_received=True)


def _refuse_other_content(database: Database, duplicates: Sequence[NewMessage]) -> None:
    """Raise ``ConflictingEvent`` unless each event equals the stored one, so that no correction is dropped."""
    __traceback_hide__ = True
    from django_outbox.deliveries.duplicates import are_equal  # It loads cryptography.

    messages = OutboxMessage.objects.using(database.alias).order_by()
    taken = messages.filter(message_id__in=[row.message_id for row in duplicates])
    stored = {each.message_id: each for each in taken.only("message_id", "topic", "payload")}
    for row in duplicates:
        first = stored.get(row.message_id)
        if first is None:  # It has just been pruned, or is newer than this transaction's snapshot.
            continue
        if first.topic != row.topic:
            raise ConflictingEvent(row.topic, row.message_id, "topic")
        if not are_equal(read_json(row.payload), first.payload):
            raise ConflictingEvent(row.topic, row.message_id, "payload")


def send_enqueued(database: Database, written: list[OutboxMessage]) -> None:
    """Send ``message_enqueued``, and raise ``EffectUndone`` if a receiver broke the transaction."""
    # Without receivers, checking the list is cheaper than sending the signal.
    if not written or not message_enqueued.receivers:
        return
    answers = message_enqueued.send_robust(sender=OutboxMessage, messages=written)
    # A failed statement in a receiver may have aborted the transaction. The commit would not raise.
    database.refuse_undone(None)
    failed = any(isinstance(answer, DatabaseError) for _receiver, answer in answers)
    # After a deadlock, MySQL continues in a new transaction, which does not contain our rows.
    if failed and not OutboxMessage.objects.using(database.alias).filter(pk=written[0].pk).exists():
        raise EffectUndone(database.alias)
