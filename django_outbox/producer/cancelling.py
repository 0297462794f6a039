"""Cancel waiting messages, and apply the ``Replace`` and ``Unique`` keys of ``enqueue``.

A message is *waiting* if it was never attempted. It is either pending in the outbox, or the
database transport has created deliveries for it and none of them has started.

All decisions are made under row locks that last until the caller's transaction ends. Relays,
workers and webhook senders cannot start a locked message. Locks are always taken in the same order: first the
``MessageKey`` row, then the message, and then its deliveries.

Keys have their own table, because a unique index in the outbox table would slow down projects
without keys, and could not span partitions. The table stores a keyed hash, because a plain hash of
an e-mail address can be reversed by guessing.

A key's row names its latest message. An earlier one can still wait, for example because it has another
topic or is overdue. It then gets a further row, whose digest begins like the key's, and which the lock
on the key's row covers.

A claimed message cannot be cancelled. After an outage, a relay can release a message without
knowing whether the broker received it, and ``CANCELLED`` must never be reported for one that was
sent.
"""

from __future__ import annotations

import hmac
import json
from collections.abc import Callable
from contextlib import nullcontext, suppress
from datetime import timedelta
from functools import lru_cache, partial
from typing import Any, Final, NamedTuple
from uuid import UUID

from django.db import NotSupportedError
from django.db.models import Exists, F, OuterRef, QuerySet

from django_outbox.conf import outbox_settings
from django_outbox.databases import Database
from django_outbox.databases.clock import DatabaseNow, as_moment
from django_outbox.databases.features import uses_sql
from django_outbox.databases.rows import NewMessage
from django_outbox.deliveries.destinations import misses_a_subscriber
from django_outbox.deliveries.recovery.rules import Verb, allows
from django_outbox.deliveries.recovery.stages import HAS_NO_ERROR, Stage, Work, stage_of
from django_outbox.exceptions import InvalidKey
from django_outbox.foundation.logs.safety import get_logger
from django_outbox.foundation.orm.inserting import insert_missing
from django_outbox.keys import (
    Cancellation,
    Key,
    KeyOutcome,
    Replace,
    Unique,
    check_key_name,
)
from django_outbox.messages.deadlines import expires_before
from django_outbox.messages.routing import DJANGO_TASKS, Kind, Ordering
from django_outbox.models import Delivery, MessageKey, OutboxMessage, Status
from django_outbox.producer.placement import database_to_change, named
from django_outbox.producer.withdrawing import withdraw
from django_outbox.tenants import TENANT_HEADER, current_tenant, own_id, scope_of, sharing_tenant
lazy from django_outbox.producer.key_secret import key_secrets

__all__ = ["cancel"]

logger = get_logger(__name__)

#: In the row of an earlier message, this many decimal digits replace the end of the key's digest.
_OWN_DIGITS: Final = 12
_NOT_ON_MONGODB = (
    "An outbox on MongoDB supports neither cancel() nor keys, because MongoDB has no row locks. Let"
    " the consumer check whether the message still applies."
)


class _Found(NamedTuple):
    """A stored message, and the work that decides what may be done with it."""

    message: OutboxMessage
    parts: list[Work]
    """Its deliveries if publishing it has only created deliveries, and otherwise the message itself."""

    def allows(self, verb: Verb) -> bool:
        return all(allows(verb, part) for part in self.parts)

    def has(self, stage: Stage) -> bool:
        return any(stage_of(part) == stage for part in self.parts)

    @property
    def needs_withdrawing(self) -> bool:
        """Whether it can be cancelled, and could otherwise still run."""
        return self.allows(Verb.CANCEL) and not self.has(Stage.WITHDRAWN)


def cancel(
    message: OutboxMessage | UUID | str | None = None,
    *,
    key: Key | str | None = None,
    using: str | None = None,
) -> Cancellation:
    """Cancel a message or a Django task that has never been attempted.

    The cancellation commits or rolls back with the current transaction. If no transaction is open,
    it is committed at once. Cancelling a message twice returns ``CANCELLED`` both times.

    :param message: The row that ``enqueue`` returned, its ``message_id``, or the ``id`` of a Django
        task's result.
    :param key: Instead of ``message``, the ``Replace`` or ``Unique`` object that was passed to
        ``enqueue`` as ``key``, or that object's name. All messages that wait under this name are
        cancelled, and the result is that of the latest.
    :param using: The alias of the outbox's database, which is one of ``OUTBOX["DATABASES"]``. For an
        ``OutboxMessage``, the default is the listed database that it is in.
    :returns: ``Cancellation.CANCELLED``, which is true, or ``TOO_LATE`` or ``NOT_FOUND``, which are
        false.
    :raises WrongDatabase: ``using`` has no outbox, or the business change is in another database.
    :raises TypeError: Both arguments or neither were given, or one has the wrong type.
    :raises ValueError: The id is not a UUID, or the key is empty.
    :raises django.db.NotSupportedError: The outbox is on MongoDB.
    """
    __traceback_hide__ = True
    if (message is None) == (key is None):
        raise TypeError("Pass either a message or key=… to cancel(), but not both.")
    if key is None:
        message_id = _message_id_of(message)
        if isinstance(message, OutboxMessage) and message._state.db in outbox_settings().databases:
            using = using or message._state.db
        with named(using):
            return in_transaction(lambda database: _cancel_own(database, message_id))
    name = key.name if isinstance(key, Replace | Unique) else key
    check_key_name(name)
    with named(using):
        return in_transaction(lambda database: _cancel_by_key(database, name))


def in_transaction(work: Callable[[Database], Cancellation]) -> Cancellation:
    """Call ``work`` with the outbox's database, and return its result.

    It runs in the caller's transaction, or in a new one if none is open. Raise
    ``NotSupportedError`` on MongoDB, where messages cannot be cancelled.
    """
    database = database_to_change()
    if not uses_sql(database.connection):
        raise NotSupportedError(_NOT_ON_MONGODB)
    transaction = nullcontext() if database.is_in_transaction else database.atomic()
    with transaction:
        _lock_sqlite(database)
        return work(database)


def _lock_sqlite(database: Database) -> None:
    """Write before the first read, because SQLite waits for its lock only then. No row changes."""
    if not database.connection.features.has_select_for_update:
        _keys(database).filter(pk="").update(used_at=F("used_at"))


def _message_id_of(message: object) -> UUID:
    if isinstance(message, OutboxMessage):
        return message.message_id
    if not isinstance(message, UUID | str):
        raise TypeError(
            f"cancel() takes an OutboxMessage or a message id, not {type(message).__name__}. For a"
            " Django task, pass result.id. For a Celery task, use cancel_task()."
        )
    with suppress(ValueError):
        return UUID(str(message))
    raise ValueError("The message id is not a UUID. To cancel by key, call cancel(key=…).")


def _cancel_own(database: Database, message_id: UUID) -> Cancellation:
    """Cancel by id. In a shared outbox, a tenant can only cancel its own messages."""
    tenant = sharing_tenant(OutboxMessage)
    if tenant is None:
        return cancel_message(database, message_id)
    # The caller may know the stored id, or only the id that it passed to enqueue().
    candidates = _messages(database).filter(message_id__in=[message_id, own_id(message_id, tenant)])
    for stored_id, headers in candidates.values_list("message_id", "headers"):
        if headers.get(TENANT_HEADER) == tenant:
            return cancel_message(database, stored_id)
    return Cancellation.NOT_FOUND


def _cancel_by_key(database: Database, name: str) -> Cancellation:
    __traceback_hide__ = True
    digests = _digests(database, name)
    stored = _find_key(database, digests)
    if stored is None or stored.message_id is None:
        return Cancellation.NOT_FOUND
    for earlier in filter(None, _earlier(database, stored).values_list("message_id", flat=True)):
        cancel_message(database, earlier)
    result = cancel_message(database, stored.message_id)
    # The key outlives a message that is deleted as soon as it is published.
    return Cancellation.TOO_LATE if result is Cancellation.NOT_FOUND else result


def cancel_message(database: Database, message_id: UUID) -> Cancellation:
    """Cancel the message with this ``message_id`` unless it has been attempted, and return the result.

    A transaction must be open. The message's tenant is not checked.
    """
    found = _find(database, message_id)
    if found is None:
        return Cancellation.NOT_FOUND
    if found.needs_withdrawing:
        withdraw(database, found.message)
    return Cancellation.CANCELLED if found.allows(Verb.CANCEL) else Cancellation.TOO_LATE


# Keys.


def write_with_key(
    database: Database,
    row: NewMessage,
    key: Key,
    write: Callable[[NewMessage], OutboxMessage | None],
    expires_first: Callable[[OutboxMessage], bool] | None = None,
) -> OutboxMessage | None:
    """Write a validated message according to its ``Replace`` or ``Unique`` key.

    A transaction must be open. ``write`` inserts the row. If ``write`` returns None or raises, the
    message that is waiting under the same key is left unchanged.

    ``expires_first`` returns whether a waiting message would expire before the new one. If so,
    ``Unique`` replaces it, because otherwise neither might be sent.

    Return the new message, or the waiting message if ``Unique`` dropped the new one. The result has
    its ``key_outcome`` attribute set. Return None if ``write`` did.
    """
    __traceback_hide__ = True
    _check_key(database, row, key)
    stored = _lock_key(database, key.name)
    has_other_topic = _select_topic(database, stored, row.topic)
    waiting = None
    if has_other_topic and isinstance(key, Unique):
        outcome = KeyOutcome.NEW
        _keep_as_earlier(database, stored)
    elif _is_overdue(database, stored, key):
        # The overdue message is not locked, because a series of transactions that lock it could
        # keep relays from ever claiming it.
        outcome = KeyOutcome.TOO_LATE
        _keep_as_earlier(database, stored)
    else:
        outcome, waiting = _decide(database, stored, key)
    if waiting is not None and outcome is KeyOutcome.DROPPED:
        waiting = _messages(database).select_for_update().get(pk=waiting.pk)
        if expires_first is None:
            expires_first = partial(_task_expires_first, database, row=row, stored=stored)
        if _is_of_other_tenant(waiting):
            outcome = KeyOutcome.NEW
            waiting = None
        elif expires_first(waiting):
            outcome = KeyOutcome.REPLACED
            row = _due_no_later(database, row, stored, waiting)
        elif misses_a_subscriber(waiting, database.alias):
            # That subscriber would otherwise get neither message.
            outcome = KeyOutcome.TOO_LATE
            waiting = None
            _keep_as_earlier(database, stored)
        else:
            waiting.key_outcome = KeyOutcome.DROPPED
            return waiting
    if outcome is not KeyOutcome.REPLACED:
        stored.waiting_since = stored.used_at
    message = write(_due_within_max_wait(database, row, stored, key))
    if message is None:
        return None
    if waiting is not None:
        withdraw(database, waiting, successor=message.message_id)
        if has_other_topic:
            _log_shared_key(row.topic, waiting.topic)
    stored.message_id = message.message_id
    stored.save(using=database.alias, update_fields=["message_id", "waiting_since"])
    message.key_outcome = outcome
    return message


@lru_cache(maxsize=1024)
def _log_shared_key(topic: str, replaced: str) -> None:
    """Name the two topics once. A program may mean it, as when "offline" replaces "online"."""
    logger.warning(
        "A %r message has replaced a waiting %r message, because their keys have the same name. If"
        " both should be sent, use different names. Otherwise, calling cancel(key=…) first avoids"
        " this warning. This is logged once per process.",
        topic,
        replaced,
        extra={"event": "key_shared", "topic": topic},
    )


def _task_expires_first(
    database: Database, waiting: OutboxMessage, row: NewMessage, stored: MessageKey
) -> bool:
    """Return whether ``waiting`` is a Django task whose deadline is earlier than that of ``row``."""
    if not waiting.topic.startswith(f"{DJANGO_TASKS}."):
        return False
    enqueued_at = as_moment(waiting.created_at, database.connection)
    now = as_moment(stored.used_at, database.connection)
    return expires_before(waiting.payload, enqueued_at, json.loads(row.payload), now)


def _is_of_other_tenant(message: OutboxMessage) -> bool:
    """Return whether this is a copy that came with a cloned tenant, and so will never be sent."""
    tenant = current_tenant()
    return tenant is not None and message.headers.get(TENANT_HEADER, tenant) != tenant


def _check_key(database: Database, row: NewMessage, key: object) -> None:
    if not isinstance(key, Replace | Unique):
        reason = (
            f"must be Replace(name) or Unique(name), not {type(key).__name__}. To keep messages in"
            " order or in one partition, pass aggregate=… instead."
        )
    elif not uses_sql(database.connection):
        reason = _NOT_ON_MONGODB
    elif row.kind == Kind.DEBEZIUM:
        reason = (
            "Debezium publishes this topic immediately, so its messages never wait. Remove the key,"
            " or set 'published_by': 'relay' in the topic's route."
        )
    else:
        return
    raise InvalidKey(row.topic, "key", reason)


def _decide(
    database: Database, stored: MessageKey, key: Key
) -> tuple[KeyOutcome, OutboxMessage | None]:
    """Decide what a ``Replace`` or ``Unique`` key does to a new message.

    Return the outcome, and the locked message that the new one replaces or is dropped for, if any.
    A discarded message is replaced too, because both would run if an operator restored it.
    """
    if stored.message_id is None:
        return KeyOutcome.NEW, None
    found = _find(database, stored.message_id)
    if found is None or not found.allows(Verb.CANCEL):
        return KeyOutcome.TOO_LATE, None
    if isinstance(key, Unique) and found.allows(Verb.UNIQUE):
        return KeyOutcome.DROPPED, found.message
    outcome = KeyOutcome.REPLACED if found.has(Stage.UNTRIED) else KeyOutcome.NEW
    if found.needs_withdrawing:
        return outcome, found.message
    return outcome, None


def _remaining_wait(database: Database, stored: MessageKey, key: Key) -> timedelta | None:
    """Return how much of the ``max_wait`` of a ``Replace`` or ``Unique`` is left, or None if unset."""
    if key.max_wait is None:
        return None
    max_wait = key.max_wait
    if not isinstance(max_wait, timedelta):
        max_wait = timedelta(seconds=max_wait)
    since = as_moment(stored.waiting_since, database.connection)
    return since + max_wait - as_moment(stored.used_at, database.connection)


def _is_overdue(database: Database, stored: MessageKey, key: Key) -> bool:
    """Return whether the message last enqueued with ``key`` has waited longer than ``max_wait``.

    ``stored`` is the key's database row. The message must also be due and not discarded. A new
    message then neither replaces it nor is dropped because of it.
    """
    remaining = _remaining_wait(database, stored, key)
    if stored.message_id is None or remaining is None or remaining > timedelta(0):
        return False
    due = _messages(database).filter(available_at__lte=DatabaseNow(), message_id=stored.message_id)
    return due.exclude(status=Status.DISCARDED).exists()


def _due_within_max_wait(
    database: Database, row: NewMessage, stored: MessageKey, key: Key
) -> NewMessage:
    remaining = _remaining_wait(database, stored, key)
    if remaining is None:
        return row
    now = as_moment(stored.used_at, database.connection)
    wanted = row.available_at or now + row.delay
    return row._replace(available_at=min(wanted, now + remaining), delay=timedelta(0))


def _due_no_later(
    database: Database, row: NewMessage, stored: MessageKey, waiting: OutboxMessage
) -> NewMessage:
    """Make the row due no later than ``waiting``, so that repeated calls cannot delay it forever."""
    now = as_moment(stored.used_at, database.connection)
    due = as_moment(waiting.available_at, database.connection)
    wanted = row.available_at or now + row.delay
    return row._replace(available_at=min(wanted, due), delay=timedelta(0))


def _digests(database: Database, name: str) -> list[str]:
    """Return the hashes under which the name of a ``Replace`` or ``Unique`` key may be stored.

    A new key is stored under the first.
    """
    __traceback_hide__ = True
    value = json.dumps([scope_of(sharing_tenant(OutboxMessage)), name]).encode()
    return [
        hmac.digest(secret, value, "sha256")[:16].hex() for secret in key_secrets(database.alias)
    ]


def _find_key(database: Database, digests: list[str]) -> MessageKey | None:
    """Lock and return the first ``MessageKey`` row that exists for these hashes, or return None."""
    locked = _keys(database).select_for_update()
    for digest in digests:
        found = list(locked.filter(pk=digest))
        if found:
            return found[0]
    return None


def _lock_key(database: Database, name: str) -> MessageKey:
    """Lock and return the ``MessageKey`` row for this name, creating it if necessary.

    The row's ``used_at`` is the current time.
    """
    __traceback_hide__ = True
    _lock_sqlite(database)
    digest, *older = _digests(database, name)
    names_target = database.connection.features.supports_update_conflicts_with_target
    now: Any = DatabaseNow()
    _keys(database).bulk_create(
        [MessageKey(digest=digest, waiting_since=now, used_at=now)],
        update_conflicts=True,
        update_fields=["used_at"],
        unique_fields=["digest"] if names_target else None,
    )
    stored = _keys(database).select_for_update().get(pk=digest)
    if stored.message_id is None:
        previous = _find_key(database, older)
        if previous is not None:
            stored.message_id = previous.message_id
            stored.waiting_since = previous.waiting_since
            stored.save(using=database.alias, update_fields=["message_id", "waiting_since"])
    return stored


# The earlier messages of a key.


def _earlier(database: Database, stored: MessageKey) -> QuerySet[MessageKey]:
    """Return the rows of the key's earlier messages, oldest first. Every collation sorts digits alike."""
    start = stored.digest[:-_OWN_DIGITS]
    bounds = (start + "0" * _OWN_DIGITS, start + "9" * _OWN_DIGITS)
    rows = _keys(database).filter(digest__range=bounds).exclude(pk=stored.digest)
    return rows.order_by("used_at")


def _select_topic(database: Database, stored: MessageKey, topic: str) -> bool:
    """Make the key name its latest message of this topic, and return whether it still names another's."""
    if stored.message_id is None:
        return False
    topics = _messages(database).filter(message_id=stored.message_id).order_by()
    latest = next(iter(topics.values_list("topic", flat=True)), None)
    if latest == topic:
        return False
    of_topic = _messages(database).filter(message_id=OuterRef("message_id"), topic=topic)
    earlier = _earlier(database, stored).filter(Exists(of_topic)).last()
    if earlier is None:
        return latest is not None
    _keep_as_earlier(database, stored)
    _keys(database).filter(pk=earlier.pk).delete()
    stored.message_id = earlier.message_id
    stored.waiting_since = earlier.waiting_since
    stored.save(using=database.alias, update_fields=["message_id", "waiting_since"])
    return False


def _keep_as_earlier(database: Database, stored: MessageKey) -> None:
    """Keep the key's latest message within its reach if that could still run, without locking it."""
    if stored.message_id is None or not _may_run(database, stored.message_id):
        return
    # A busy key would otherwise collect a row for each max_wait, until its messages are pruned.
    for old in _earlier(database, stored)[:2]:
        if old.message_id and not _may_run(database, old.message_id):
            old.delete()
    digits = stored.message_id.int % 10**_OWN_DIGITS
    row = MessageKey(
        digest=f"{stored.digest[:-_OWN_DIGITS]}{digits:0{_OWN_DIGITS}}",
        message_id=stored.message_id,
        waiting_since=stored.waiting_since,
        used_at=stored.used_at,
    )
    insert_missing([row], database.alias)


def _may_run(database: Database, message_id: UUID) -> bool:
    found = _read(_messages(database).filter(message_id=message_id).defer("headers"), lock=False)
    return found is not None and found.needs_withdrawing


# Finding and locking a message.


class _NoLongerWaiting(Exception):
    """Raised to roll back a savepoint, and so unlock a message that is no longer waiting."""


def _find(database: Database, message_id: UUID) -> _Found | None:
    """Return the message if it exists. If it needs withdrawing, it and its deliveries are locked."""
    rows = _messages(database).filter(message_id=message_id).defer("headers")
    # Read without a lock first: a lock on a message in flight would delay its relay or worker.
    found = _read(rows, lock=False)
    # A message that is missing from a snapshot on MySQL may still be found by a locking read.
    if found is not None:
        if not found.needs_withdrawing:
            return found
        rows = rows.filter(pk=found.message.pk)
    # If a claim came first after all, the rollback releases our locks on PostgreSQL.
    with suppress(_NoLongerWaiting), database.savepoint():
        if found is not None and _is_ordered_by_relays(found.message):
            database.announce_locked_rows()
        found = _read(rows, lock=True)
        if found is None or not found.needs_withdrawing:
            raise _NoLongerWaiting
    return found


def _is_ordered_by_relays(message: OutboxMessage) -> bool:
    unordered = outbox_settings().routes.topics_by_ordering(Ordering.NONE)
    is_ordered = message.aggregate_id != "" and message.topic not in unordered
    return is_ordered and message.status == Status.PENDING


def _read(rows: QuerySet[OutboxMessage], *, lock: bool) -> _Found | None:
    messages = rows.select_for_update() if lock else rows
    message = next(iter(messages), None)
    if message is None:
        return None
    if message.published_at and message.attempts == 1 and HAS_NO_ERROR.holds(Work(message)):
        own = Delivery.objects.using(rows.db).filter(message_id=message.message_id)
        deliveries = list(own.select_for_update() if lock else own)
        # A later delivery comes from a replay of a message that was sent in some other way.
        if deliveries and all(
            delivery.created_at <= message.published_at for delivery in deliveries
        ):
            return _Found(message, [Work(message, delivery) for delivery in deliveries])
    return _Found(message, [Work(message)])


def _messages(database: Database) -> QuerySet[OutboxMessage]:
    return OutboxMessage.objects.using(database.alias)


def _keys(database: Database) -> QuerySet[MessageKey]:
    return MessageKey.objects.using(database.alias)
