"""The inbox, which records processed messages so that duplicates can be skipped.

By default, an attempt (see attempt.py) calls ``record()`` in the handler's transaction. With
``mode="seen"``, the message is recorded after the handler has returned.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from datetime import timedelta
from uuid import NAMESPACE_URL, UUID, uuid5

from django.core.cache import BaseCache, caches
from django.db import Error as DatabaseError
from django.db import connections

from django_outbox.causes import Cause
from django_outbox.conf import outbox_settings
from django_outbox.consumers.cursors import advance, advance_all, rewind
from django_outbox.consumers.cut_statements import is_pools_time_limit
from django_outbox.consumers.failures import report_of
from django_outbox.consumers.lost_connections import IDLED_OUT, is_outage
from django_outbox.consumers.policy import MAX_REASON, Failed, Failure, Processed
from django_outbox.consumers.registry import MAX_NAME, Consumer, Mode
from django_outbox.context import fitted
from django_outbox.databases import Database, alias_for, compat, database_for
from django_outbox.databases.errors import (
    describe_error,
    failure_to_connect,
    idled_out,
    is_disk_full,
    is_locked_file,
    is_retryable,
    is_write_conflict,
)
from django_outbox.encryption.exceptions import (
    EncryptionSettingsError,
    JournalError,
    KeyDisabled,
    KeyringError,
    UnknownKey,
    WrongKey,
    is_about_erased,
    provider_outage,
)
from django_outbox.exceptions import (
    HandlerStopped,
    InvalidReceivedPayload,
    MalformedMessage,
    PartlyCommitted,
    PostponeConsumer,
    PostponeMessage,
    RejectMessage,
    RetryMessage,
    TimeLimitExceeded,
    TransactionMisused,
    UnknownSchemaVersion,
    UnknownTask,
    UnsafeWrite,
    UnstorableReturnValue,
    is_interrupt,
    postponement,
    reason_text,
    refused_because,
)
from django_outbox.foundation.logs import class_name
from django_outbox.foundation.logs.error_details import error_message
from django_outbox.foundation.logs.text import printable, shortened
from django_outbox.messages import Message
from django_outbox.models import ProcessedMessage
from django_outbox.runtime.limits import process
from django_outbox.tenants import (
    TenantRefused,
    UnknownTenant,
    current_tenant,
    in_tenant_of,
    scope_of,
    scoped_id,
    scoped_name,
    sharing_tenant,
    tenant_of,
    unscoped,
)

#: The lengths of the inbox's text columns. A message with a longer value is refused, because the
#: value could not be stored in full.
_BOUNDS = {"topic": 255, "aggregate_type": 100, "aggregate_id": 255}


class IdClash(RejectMessage):
    """The consumer has processed another event with this message's id. Its handler was not called."""

    outbox_cause = Cause.ID_CLASH


def record(
    database: Database,
    consumer: Consumer,
    messages: Sequence[Message],
    known: Collection[UUID],
    max_wait: float,
) -> list[Processed]:
    """Insert the messages' inbox rows in the caller's transaction, and return an outcome for each.

    It is ``DUPLICATE`` or ``STALE`` for a message to skip, and ``HANDLED`` for one to handle.
    ``known`` is the result of ``processed_unbound()``.

    :raises MessageInProgress: Another worker has held a row for more than ``max_wait`` seconds.
    """
    name = inbox_name(consumer)
    # The position of the first message with each id. As keys, integers are faster than UUIDs.
    positions: dict[int, int] = {}
    for position, message in enumerate(messages):
        if not known or message.id not in known:
            positions.setdefault(message.id.int, position)
    # Always insert in sorted order, so that two batches with common messages cannot deadlock.
    rows = [inbox_row(messages[positions[number]]) for number in sorted(positions)]
    inserted = database.insert_new(name, rows, max_wait)
    new = sorted([positions[message_id.int] for message_id in inserted])
    are_fresh = [True] * len(new)
    if consumer.drop_stale and new:
        with database.lock_timeout(max_wait):
            if len(messages) == 1:
                are_fresh = [advance(database.alias, name, messages[0])]
            else:
                new_messages = [messages[position] for position in new]
                are_fresh = advance_all(database.alias, name, new_messages)
    outcomes = [Processed.DUPLICATE] * len(messages)
    for position, is_fresh in zip(new, are_fresh, strict=True):
        outcomes[position] = Processed.HANDLED if is_fresh else Processed.STALE
    return outcomes


def unrecord(database: Database, consumer: Consumer, messages: Sequence[Message]) -> None:
    """Undo a ``record()`` that was committed. ``messages`` are those whose outcome was ``HANDLED``."""
    name = inbox_name(consumer)
    with database.atomic():
        if consumer.drop_stale:
            rewind(database.alias, name, messages)
        InboxTable(database.alias).remove(name, [message.id for message in messages])


def refuse_clashes(consumer: Consumer, duplicates: Sequence[Message]) -> None:
    """Raise ``IdClash`` if the inbox has the id of one of these messages with another topic."""
    if not duplicates:
        return
    inbox = inbox_for(inbox_alias(consumer), consumer.mode)
    topics = inbox.topics_of(inbox_name(consumer), [message.id for message in duplicates])
    for message in duplicates:
        topic = topics.get(message.id, "")
        if _is_other_event(message, topic):
            raise IdClash(
                f"its id {message.id} clashes with that of an event {topic!r}, which this consumer has"
                " already processed. Send it again with an id of its own."
            )


def _is_other_event(message: Message, recorded_topic: str) -> bool:
    # An imported row, or an entry in a cache, may have no topic.
    return recorded_topic not in ("", message.topic)


def inbox_alias(consumer: Consumer) -> str:
    """Return the alias of the database that stores the consumer's inbox rows."""
    return consumer.database or alias_for(ProcessedMessage)


def inbox_name(consumer: Consumer) -> str:
    """Return the consumer name to store in inbox rows and in ``AggregateCursor`` rows.

    If tenants share the inbox, the name is ``consumer@tenant``, so that two tenants can process
    messages with the same id.
    """
    tenant = current_tenant() if consumer.database else sharing_tenant(ProcessedMessage)
    return inbox_name_in(consumer, tenant)


def inbox_name_in(consumer: Consumer, tenant: str | None) -> str:
    """Return the consumer's name in an inbox that this tenant shares with others."""
    if tenant is None:
        return consumer.name
    return fitted(scoped_name(consumer.name, tenant), MAX_NAME)


def refuse_unrecordable(message: Message) -> None:
    """Raise ``MalformedMessage`` if the id is the nil UUID or a value is too long for the inbox."""
    if message.id.int == 0:
        raise MalformedMessage(
            "message id", "is the nil UUID, which cannot be used to detect duplicates"
        )
    for name, bound in _BOUNDS.items():
        if len(getattr(message, name)) > bound:
            raise MalformedMessage(name, f"is longer than {bound} characters")


def inbox_row(message: Message) -> Mapping[str, object]:
    """Return the column values of the message's inbox row."""
    return {
        "message_id": message.id,
        "topic": message.topic,
        "aggregate_type": message.aggregate_type,
        "aggregate_id": message.aggregate_id,
        "sequence": message.sequence,
    }


# Storage for mode="seen": the inbox table or Django's cache.
#
# A message is recorded after the handler has returned. The handler therefore runs again after a
# crash, and it may run for two simultaneous deliveries. This suits idempotent handlers.


@dataclass(frozen=True, slots=True)
class InboxTable:
    """Records processed messages in the inbox table, which is durable and shared by all workers."""

    alias: str

    def contains(self, consumer: str, message: Message) -> bool:
        """Return whether the inbox records that the consumer has processed the message."""
        is_known = database_for(self.alias).is_in_inbox(consumer, message.id)
        return is_known or bool(processed_unbound(self.alias, consumer, [message]))

    def topics_of(self, consumer: str, message_ids: Collection[UUID]) -> dict[UUID, str]:
        """Return the recorded topic of each of the message ids that has an inbox row."""
        rows = ProcessedMessage.objects.using(self.alias)
        found = rows.filter(consumer=consumer, message_id__in=list(message_ids))
        return dict(found.values_list("message_id", "topic"))

    def of_several(self, ids: Mapping[str, Collection[UUID]]) -> list[tuple[str, UUID]]:
        """Return the pairs of a consumer and one of its message ids that have an inbox row."""
        all_ids = {message_id for own in ids.values() for message_id in own}
        rows = ProcessedMessage.objects.using(self.alias)
        found = rows.filter(consumer__in=list(ids), message_id__in=list(all_ids))
        pairs = found.values_list("consumer", "message_id")
        return [(name, message_id) for name, message_id in pairs if message_id in ids.get(name, ())]

    def add(self, consumer: str, row: Mapping[str, object]) -> None:
        """Insert the inbox row, in the caller's transaction if one is open. Skip it if it exists."""
        database = database_for(self.alias)
        with database.atomic():
            database.insert_new(consumer, (row,))

    def remove(self, consumer: str, message_ids: Collection[UUID]) -> None:
        """Delete the inbox rows of these messages."""
        rows = ProcessedMessage.objects.using(self.alias)
        rows.filter(consumer=consumer, message_id__in=message_ids).delete()


@dataclass(frozen=True, slots=True)
class InboxCache:
    """Records processed messages in Django's cache instead of the database.

    If the cache evicts an entry, a duplicate of that message is processed again.
    """

    cache: BaseCache
    keep: timedelta | None

    def contains(self, consumer: str, message: Message) -> bool:
        """Return whether the cache records that the consumer has processed the message.

        Raise ``PostponeMessage`` if the cache is down.
        """
        ids = {message.id, message.unbound_id} - {None}
        try:
            keys = [self._key(consumer, message_id) for message_id in ids]
            return bool(self.cache.get_many(keys))
        except Exception as error:  # Each cache backend raises its own errors.
            reason = f"the cache of OUTBOX['CONSUMERS']['SEEN_IN'] raised {class_name(error)}"
            raise PostponeMessage(timedelta(seconds=5), reason) from error

    def topics_of(self, consumer: str, message_ids: Collection[UUID]) -> dict[UUID, str]:
        """Return the recorded topic of each of the message ids that is in the cache."""
        ids_by_key = {self._key(consumer, message_id): message_id for message_id in message_ids}
        topics = {}
        for key, value in self.cache.get_many(list(ids_by_key)).items():
            topics[ids_by_key[key]] = value if isinstance(value, str) else ""
        return topics

    def of_several(self, ids: Mapping[str, Collection[UUID]]) -> list[tuple[str, UUID]]:
        """Return the pairs of a consumer and one of its message ids that are in the cache."""
        return [
            (name, message_id)
            for name, own in ids.items()
            for message_id in self.topics_of(name, own)
        ]

    def add(self, consumer: str, row: Mapping[str, object]) -> None:
        """Record in the cache, for the inbox's retention period, that the consumer has processed a
        message.

        ``row`` is the result of ``inbox_row()``. Only its message id and topic are used.
        """
        timeout = self.keep.total_seconds() if self.keep else None
        self.cache.set(self._key(consumer, row["message_id"]), row["topic"], timeout)

    def remove(self, consumer: str, message_ids: Collection[UUID]) -> None:
        """Delete these message ids from the cache."""
        self.cache.delete_many([self._key(consumer, message_id) for message_id in message_ids])

    @staticmethod
    def _key(consumer: str, message_id: object) -> str:
        # Hash the consumer name, because it may contain characters that memcached rejects in a key.
        name = scoped_id(uuid5(NAMESPACE_URL, consumer), scope_of(current_tenant()))
        return f"django_outbox:seen:{name.hex}:{message_id}"


def inbox_for(alias: str, mode: Mode) -> InboxTable | InboxCache:
    """Return the object through which a consumer with this mode records processed messages.

    It is an ``InboxCache`` if the mode is ``"seen"`` and ``OUTBOX["CONSUMERS"]["SEEN_IN"]`` is
    ``"cache"``. Otherwise it is the ``InboxTable`` of the database ``alias``.
    """
    settings = outbox_settings()
    if mode is Mode.SEEN and settings.consumers.seen_in == "cache":
        return InboxCache(caches[settings.consumers.cache], settings.retention.processed)
    return InboxTable(alias)


def forget(consumer: Consumer, messages: Sequence[Message]) -> None:
    """Remove the messages from the consumer's inbox, so that it handles them again if redelivered.

    A consumer with ``drop_stale`` still skips a message as stale if it has seen a higher sequence
    for the same aggregate.
    """
    for group in _by_tenant(messages):
        # The worker reports an unknown tenant when it gets the message.
        with suppress(UnknownTenant), in_tenant_of(group[0]):
            alias = inbox_alias(consumer)
            name = inbox_name(consumer)
            received = [unscoped(message.identified()) for message in group]
            ids: set[UUID] = set()
            for message in received:
                if consumer.drop_stale:
                    rewind(alias, name, [message])
                ids.add(message.id)
                if message.unbound_id:
                    ids.add(message.unbound_id)
            inbox_for(alias, consumer.mode).remove(name, ids)


def remember(consumer: Consumer, messages: Sequence[Message]) -> None:
    """Undo ``forget()`` for messages that the consumer has handled."""
    for group in _by_tenant(messages):
        with suppress(UnknownTenant), in_tenant_of(group[0]):
            inbox = inbox_for(inbox_alias(consumer), consumer.mode)
            for message in group:
                inbox.add(inbox_name(consumer), inbox_row(unscoped(message.identified())))


def remembered(consumer: Consumer, messages: Sequence[Message]) -> set[UUID]:
    """Return the ids of those messages from the outbox that the consumer's inbox records."""
    found: set[UUID] = set()
    for group in _by_tenant(messages):
        with suppress(UnknownTenant), in_tenant_of(group[0]):
            ids = {message.id: message.identified().id for message in group}
            inbox = inbox_for(inbox_alias(consumer), consumer.mode)
            topics = inbox.topics_of(inbox_name(consumer), ids.values())
            for message in group:
                topic = topics.get(ids[message.id])
                # Two stored events can have the same identity. A broker's dead letter goes by its id.
                is_stored = message.is_received or not message.event_id
                if topic is not None and not (is_stored and _is_other_event(message, topic)):
                    found.add(message.id)
    return found


def _by_tenant(messages: Sequence[Message]) -> Iterable[list[Message]]:
    groups: dict[str | None, list[Message]] = defaultdict(list)
    for message in messages:
        groups[tenant_of(message)].append(message)
    return groups.values()


def processed_unbound(alias: str, consumer: str, messages: Sequence[Message]) -> set[UUID]:
    """Return the ids of the messages whose inbox row has their ``Message.unbound_id``.

    That id does not depend on the event's source. Until it is pruned, such a row marks any message with the
    same ``unbound_id`` and topic as processed. No query is made if none of the messages has an ``unbound_id``.
    """
    unbound = {
        message.id: (message.unbound_id, message.topic)
        for message in messages
        if message.unbound_id
    }
    if not unbound:
        return set()
    rows = ProcessedMessage.objects.using(alias).filter(
        consumer=consumer, message_id__in={former for former, _ in unbound.values()}
    )
    stored = set(rows.values_list("message_id", "topic"))
    return {message_id for message_id, row in unbound.items() if row in stored}


# Classifying the exceptions that occur while a message is processed.

#: How long a message waits after write conflicts on MongoDB, where other databases would wait for a lock.
_CONFLICT_DELAY = timedelta(seconds=2)

#: The errors, besides ``UnknownKey``, that mean that this process has no usable key.
_KEY_ERRORS = (EncryptionSettingsError, KeyDisabled, KeyringError, WrongKey)
_ERASED = (
    "SubjectErased: the handler used an erased value, or stored data for an erased person. Let it test"
    " isinstance(value, Erased) or is_erased(), and pass None for personal fields. Then requeue the message"
)


def failure_of(error: BaseException, alias: str) -> Failed:
    """Classify an exception as a ``Failed`` result. ``alias`` is the consumer's database.

    For ``RejectMessage`` and ``PostponeMessage``, the result has the reason that the handler gave,
    which can contain anything. Otherwise, the reason is the exception's class name or a text from
    this package, and contains no payload values.

    A lost connection to any database counts as an outage, even if the database is back immediately
    or the handler wrapped the error. So do a full disk and an unreachable key provider.

    Whatever the exception is, every transport can store the result. An exception that cannot be
    examined is an ordinary failure.
    """
    try:
        failed = _classified(error, alias)
    except BaseException as broken:
        if is_interrupt(broken):
            raise
        failed = Failed(Failure.RAISED, class_name(error))
    reason = shortened(printable(failed.reason), MAX_REASON)
    if failed.failure in (Failure.POSTPONED, Failure.UNAVAILABLE):
        return replace(failed, reason=reason, report=None)
    return replace(failed, reason=reason, report=report_of(error))


def _classified(error: BaseException, alias: str) -> Failed:
    match error:
        case _ if process.is_shutdown(error):
            return Failed(Failure.POSTPONED, "its worker was shut down", timedelta(seconds=1))
        case UnknownSchemaVersion():
            return Failed(Failure.UNKNOWN_VERSION, str(error))
        case UnknownTask():
            return Failed(Failure.UNKNOWN_TOPIC, str(error))
        case InvalidReceivedPayload():
            return Failed(Failure.INVALID, str(error))
        case MalformedMessage():
            return Failed(Failure.MALFORMED, str(error))
        case RejectMessage():  # A subclass may have set the attributes itself.
            is_permanent = isinstance(error, UnstorableReturnValue | PartlyCommitted | UnsafeWrite)
            return Failed(
                Failure.REJECTED,
                reason_text(error.reason),
                specific_cause=error.outbox_cause,
                is_permanent=is_permanent,
            )
        case PostponeMessage():
            return Failed(
                Failure.POSTPONED,
                reason_text(error.reason),
                postponement(error.delay),
                holds_consumer=isinstance(error, PostponeConsumer),
            )
        case TenantRefused():
            return Failed(Failure.REJECTED, str(error), specific_cause=error.cause)
        case HandlerStopped():
            return Failed(Failure.REJECTED, str(error), specific_cause=Cause.STOPPED)
        case TimeLimitExceeded():
            reason = f"TimeLimitExceeded: {error}"
            return Failed(
                Failure.RAISED, reason, specific_cause=Cause.TIMED_OUT, exception=type(error)
            )
        case _ if is_pools_time_limit(error):
            return Failed(
                Failure.RAISED,
                class_name(error),
                specific_cause=Cause.TIMED_OUT,
                exception=type(error),
            )
        case _ if isinstance(error, TransactionMisused) or idled_out(error):
            _close_broken()
            reason = str(error) if isinstance(error, TransactionMisused) else IDLED_OUT
            return Failed(Failure.RAISED, f"TransactionMisused: {reason}")
        case UnknownTenant():
            # It is retried, because this process may not know of a new tenant yet.
            return Failed(Failure.RAISED, f"UnknownTenant: {error}")
        case UnknownKey() if not provider_outage(error):
            reason = f"{class_name(error)}: key {error.kid!r} {error.reason}"
            return Failed(Failure.RAISED, reason, specific_cause=Cause.MISSING_KEY)
        case _ if unreachable := provider_outage(error):
            reason = f"the keys of {unreachable.place!r} are unreachable"
            return Failed(Failure.UNAVAILABLE, reason, specific_cause=Cause.KEYS_UNREACHABLE)
        case JournalError():
            return Failed(Failure.UNAVAILABLE, str(error), specific_cause=Cause.KEYS_UNREACHABLE)
        case _ if is_outage(error, alias):
            _close_broken()
            reason = "the connection to a database was lost"
            if failure_to_connect(error):
                reason = f"the connection to a database failed ({describe_error(error)})"
            return Failed(Failure.UNAVAILABLE, reason)
        case _ if is_disk_full(error):
            return Failed(Failure.UNAVAILABLE, "the disk of a database is full")
        case _ if is_write_conflict(error):
            reason = "the handler had a write conflict with another transaction"
            return Failed(Failure.POSTPONED, reason, _CONFLICT_DELAY)
        case _ if is_locked_file(error):
            return Failed(Failure.UNAVAILABLE, f"the database {alias!r} is locked")
        case RetryMessage():  # After the outages, which count no attempt even if they are wrapped.
            delay = None if error.delay is None else postponement(error.delay)
            return Failed(Failure.RAISED, reason_text(error.reason), delay)
        case _ if is_about_erased(error):
            return Failed(Failure.REJECTED, _ERASED, specific_cause=Cause.ERASED, is_permanent=True)
        case _:
            return _ordinary_failure(error)


def _ordinary_failure(error: BaseException) -> Failed:
    cause = None
    exception_class = None
    # A missing key or a deadlock is not the handler's own error. Its class is left out, so that it
    # is retried whatever retry_on and fail_on say.
    if isinstance(error, _KEY_ERRORS):
        cause = Cause.MISSING_KEY
    elif not is_retryable(error):
        exception_class = type(error)
    return Failed(
        Failure.RAISED,
        class_name(error),
        details=error_message(error),
        specific_cause=cause,
        exception=exception_class,
        refused_because=refused_because(error),
    )


def _close_broken() -> None:
    """Close the database connections that had errors, unless they are inside ``atomic()``."""
    for connection in connections.all(initialized_only=True):
        if compat.had_errors(connection) and not compat.in_atomic_block(connection):
            connection.close()


def database_answers(alias: str) -> bool:
    """Reconnect to the database, and return whether that succeeded."""
    return not reconnect(alias)


def reconnect(alias: str) -> str:
    """Reconnect to the database, and return why that has failed, or an empty string.

    Inside a transaction, nothing is tried, because reconnecting would abort it.
    """
    connection = connections[alias]
    if compat.in_atomic_block(connection):
        return ""
    try:
        connection.close()
        connection.ensure_connection()
    except DatabaseError as error:
        return describe_error(error)
    return ""
