"""The inbox: ``process_once`` notes a message in the transaction of its effect, so that the effect happens once.

Every receiver calls it. The inbox row is inserted first, then the handler runs, then both are committed; the
receiver acknowledges after that.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass, replace
from datetime import timedelta
from functools import reduce
from operator import or_
from uuid import NAMESPACE_URL, UUID, uuid5

from django.core.cache import BaseCache, caches
from django.db import Error as DatabaseError
from django.db import connections
from django.db.models import Q, QuerySet

from django_outbox.conf import outbox_settings
from django_outbox.consumers.commit import effect_transaction
from django_outbox.consumers.policy import Failed, Failure, Processed
from django_outbox.consumers.registry import (
    MAX_NAME,
    Consumer,
    Handler,
    Mode,
    consumer_named,
    is_registered,
)
from django_outbox.context import HandlingContext, context, fitted
from django_outbox.databases import Database, alias_for, compat, database_for
from django_outbox.databases.errors import is_locked_file, is_write_conflict, lost_connection
from django_outbox.encryption.exceptions import UnknownKey, provider_outage
from django_outbox.error_details import error_message
from django_outbox.event_types.reading import read_message
from django_outbox.exceptions import (
    InvalidReceivedPayload,
    MalformedMessage,
    PostponeMessage,
    RejectMessage,
    UnknownSchemaVersion,
)
from django_outbox.logs import class_name
from django_outbox.messages import Message
from django_outbox.models import AggregateCursor, ProcessedMessage
from django_outbox.observers import Consuming, consuming
from django_outbox.tenants import (
    UnknownTenant,
    current_tenant,
    in_tenant_of,
    scoped_id,
    scoped_name,
    sharing_tenant,
    unscoped,
)

#: The sizes of the columns; a longer value could not be compared with what was stored.
_BOUNDS = {"topic": 255, "aggregate_type": 100, "aggregate_id": 255}


def process_once(
    consumer: Consumer | str, message: Message, handler: Handler | None = None
) -> Processed:
    """Handle the message for this consumer unless that has been done before.

    In one ``atomic()`` on the consumer's database, a savepoint where the caller has a transaction
    open. A concurrent duplicate waits for the first and is then a DUPLICATE; where the first rolled
    back, it runs; where the first takes longer than a few seconds, ``MessageInProgress`` is raised: try
    again later. What the handler raises is raised on, after the rollback; the caller's own
    transaction stays usable. A transaction that the database itself took back, by a deadlock for
    example, is run again a few times before that is raised; not inside one of the caller.
    An error in an ``on_commit`` callback is logged and not raised, because the effect is committed.

    ``handler`` stands in for the declared one; with it, any string is a name of a consumer.
    Raises ``UnknownConsumer`` for a name without a handler, ``MalformedMessage`` for a message that
    has no usable identity, ``UnknownTenant`` for a message whose tenant does not exist.
    """
    declared = _resolve(consumer, handler)
    message = unscoped(message.identified())
    work = Consuming(declared.name, (message,))
    with consuming(work), in_tenant_of(message):
        processed = process(declared, message)
        work.processed = (processed,)
    return processed


def process(declared: Consumer, message: Message) -> Processed:
    """``process_once`` for a message that is identified already, without calling observers.

    The message's tenant must be active.
    """
    row = inbox_row(message)
    if declared.mode is Mode.SEEN:
        return _process_seen(declared, message, row)
    database = database_for(inbox_alias(declared))
    database.notice_lost_client()
    if processed_unbound(database.alias, inbox_name(declared), [message]):
        return Processed.DUPLICATE
    return database.retrying(lambda: _process_in_transaction(declared, message, row, database))


def _process_in_transaction(
    declared: Consumer, message: Message, row: Mapping[str, object], database: Database
) -> Processed:
    has_returned = False
    try:
        with effect_transaction(database, declared.name, [message]):
            if not database.insert_new(inbox_name(declared), (row,)):
                return Processed.DUPLICATE
            if declared.drop_stale:
                with database.lock_timeout():
                    is_fresh = advance(database.alias, inbox_name(declared), message)
                if not is_fresh:
                    return Processed.STALE
            effect = database.begin_effect()
            handle(declared, message)
            has_returned = True
            database.refuse_undone(effect)
    except Exception as error:
        # Found out at the commit, or caught by the handler: ``call`` has not seen it.
        if has_returned and lost_connection(error):
            count_lost_connection(declared.name, [message], error)
        raise
    return Processed.HANDLED


def handle(declared: Consumer, message: Message) -> None:
    """Call the handler under the message's context, so that what it enqueues names its cause.

    The payload is held against its event type and opened first; raises what ``read_message`` raises.
    Each call has a payload of its own: what one handler does to it, no other sees.
    """
    message = read_message(message, open_sealed=declared.open).unread()
    with handling(declared.name, message):
        call(declared, [message] if declared.batch else message, [message])


def call(declared: Consumer, argument: object, messages: Sequence[Message]) -> None:
    """Call the handler; refuse messages at which it loses the database's connection each time."""
    try:
        declared.call(argument)
    except Exception as error:
        refuse_lost_connections(declared.name, inbox_alias(declared), messages, error)
        raise


def handling(consumer: str, message: Message) -> AbstractContextManager[HandlingContext]:
    """The context of this message: its correlation id goes on, its id is the cause.

    A message that came without a correlation id begins a chain: its own id becomes the chain's.
    """
    event_id = message.canonical_event_id
    return context(
        correlation_id=message.correlation_id or event_id,
        causation_id=event_id,
        consumer=consumer,
    )


def inbox_alias(declared: Consumer) -> str:
    """The alias that the consumer's inbox rows are written to."""
    return declared.database or alias_for(ProcessedMessage)


def inbox_name(declared: Consumer) -> str:
    """Return the name under which the consumer's inbox rows and cursors are stored.

    If tenants share the inbox, it is ``consumer@tenant``, which keeps their equal ids apart.
    """
    tenant = current_tenant() if declared.database else sharing_tenant(ProcessedMessage)
    return declared.name if tenant is None else fitted(scoped_name(declared.name, tenant), MAX_NAME)


def inbox_row(message: Message) -> Mapping[str, object]:
    """The columns of the inbox row. Raises ``MalformedMessage`` where they would not fit."""
    if message.id.int == 0:
        raise MalformedMessage("message id", "is the nil UUID, which identifies nothing")
    for name, bound in _BOUNDS.items():
        if len(getattr(message, name)) > bound:
            raise MalformedMessage(name, f"is longer than {bound} characters")
    return {
        "message_id": message.id,
        "topic": message.topic,
        "aggregate_type": message.aggregate_type,
        "aggregate_id": message.aggregate_id,
        "sequence": message.sequence,
    }


def _process_seen(declared: Consumer, message: Message, row: Mapping[str, object]) -> Processed:
    seen = inbox_for(inbox_alias(declared), Mode.SEEN)
    if seen.contains(inbox_name(declared), message):
        return Processed.DUPLICATE
    handle(declared, message)
    seen.add(inbox_name(declared), row)
    return Processed.HANDLED


def _resolve(consumer: Consumer | str, handler: Handler | None) -> Consumer:
    if isinstance(consumer, str):
        if handler is not None and not is_registered(consumer):
            return Consumer(name=consumer, handler=handler)
        consumer = consumer_named(consumer)
    return consumer if handler is None else replace(consumer, handler=handler)


# Stale messages: those that are older than what their aggregate has seen.
#
# The cursor is the highest sequence that a consumer has applied of one aggregate. It moves in the
# transaction of the effect and only forwards; its row is locked until that transaction ends, so that
# two messages of one aggregate take their turns.

#: Characters of a cursor's aggregate type.
_TYPE_LENGTH = 100
#: Below every sequence: where the cursor of an aggregate begins that was never seen.
_BEFORE_FIRST = -(2**63)


def advance(alias: str, consumer: str, message: Message) -> bool:
    """Move the aggregate's cursor up to this message; False where it stands there or further.

    In the caller's transaction. A message without a sequence or without an aggregate always passes.
    """
    if not _has_sequence(message):
        return True
    # One statement for an aggregate that is known. For a new one its row is made first, because
    # an INSERT waits for a concurrent one of the same aggregate on every database.
    if _move_cursor(alias, consumer, message):
        return True
    _create_cursors(alias, consumer, [message])
    return _move_cursor(alias, consumer, message)


def advance_all(alias: str, consumer: str, messages: Sequence[Message]) -> list[bool]:
    """``advance`` for each message in order, in a fixed number of statements for all of them.

    Rows are made and locked in one order whatever the order of the messages, so that two batches
    that share aggregates wait for each other instead of deadlocking.
    """
    counted = {_aggregate(message): message for message in messages if _has_sequence(message)}
    if not counted:
        return [True] * len(messages)
    _create_cursors(alias, consumer, [counted[key] for key in sorted(counted)])
    locked = (
        _cursors(alias, consumer)
        .filter(_any_of(counted))
        .order_by("aggregate_type", "aggregate_id")
        .select_for_update()
    )
    cursors = {(each.aggregate_type, each.aggregate_id): each for each in locked}
    moved: dict[tuple[str, str], AggregateCursor] = {}
    passed: list[bool] = []
    for message in messages:
        is_fresh = True
        if message.sequence is not None and message.is_ordered:
            key = _aggregate(message)
            is_fresh = message.sequence > cursors[key].sequence
            if is_fresh:
                cursors[key].sequence = message.sequence
                moved[key] = cursors[key]
        passed.append(is_fresh)
    _cursors(alias, consumer).bulk_update(moved.values(), ["sequence"])
    return passed


def _has_sequence(message: Message) -> bool:
    return message.sequence is not None and message.is_ordered


def _aggregate(message: Message) -> tuple[str, str]:
    """Type and id. An event without a type, as others send them, has a subject of its source."""
    return message.aggregate_type or fitted(message.source, _TYPE_LENGTH), message.aggregate_id


def _cursors(alias: str, consumer: str) -> QuerySet[AggregateCursor]:
    return AggregateCursor.objects.using(alias).filter(consumer=consumer)


def _move_cursor(alias: str, consumer: str, message: Message) -> bool:
    kind, identifier = _aggregate(message)
    behind = _cursors(alias, consumer).filter(
        aggregate_type=kind, aggregate_id=identifier, sequence__lt=message.sequence
    )
    return behind.update(sequence=message.sequence) == 1


def _create_cursors(alias: str, consumer: str, messages: Sequence[Message]) -> None:
    """A cursor for each aggregate that has none.

    It begins below every sequence; or where one stands that was written before sources were told apart.
    """
    subjects = {each.aggregate_id for each in messages if each.source and not each.aggregate_type}
    noted = _without_source(alias, consumer, subjects) if subjects else {}
    cursors = [
        AggregateCursor(
            consumer=consumer,
            aggregate_type=kind,
            aggregate_id=identifier,
            sequence=_BEFORE_FIRST if each.aggregate_type else noted.get(identifier, _BEFORE_FIRST),
        )
        for each in messages
        for kind, identifier in (_aggregate(each),)
    ]
    database_for(alias).insert_missing(cursors)


def _without_source(alias: str, consumer: str, subjects: Iterable[str]) -> dict[str, int]:
    rows = _cursors(alias, consumer).filter(aggregate_type="", aggregate_id__in=subjects)
    return dict(rows.values_list("aggregate_id", "sequence"))


def _any_of(aggregates: dict[tuple[str, str], Message]) -> Q:
    ids_by_type: dict[str, list[str]] = defaultdict(list)
    for kind, identifier in aggregates:
        ids_by_type[kind].append(identifier)
    return reduce(
        or_, (Q(aggregate_type=kind, aggregate_id__in=ids) for kind, ids in ids_by_type.items())
    )


# Where the mode "seen" keeps what was handled: the inbox table or Django's cache.
#
# Written after the handler has returned. A crash in between means that the handler runs again, and
# two deliveries at the same moment may both run: right for handlers whose effect is idempotent.


@dataclass(frozen=True, slots=True)
class InboxTable:
    """The inbox table: survives restarts, shared by every worker, pruned with the rest."""

    alias: str

    def contains(self, consumer: str, message: Message) -> bool:
        """Whether the consumer is known to have handled the message."""
        rows = ProcessedMessage.objects.using(self.alias)
        is_known = rows.filter(consumer=consumer, message_id=message.id).exists()
        return is_known or bool(processed_unbound(self.alias, consumer, [message]))

    def add(self, consumer: str, row: Mapping[str, object]) -> None:
        """Insert the row, committed when this returns. A second time changes nothing."""
        database = database_for(self.alias)
        with database.atomic():
            database.insert_new(consumer, (row,))


@dataclass(frozen=True, slots=True)
class InboxCache:
    """The same in Django's cache: no write to the database, and forgotten whenever the cache forgets."""

    cache: BaseCache
    keep: timedelta | None

    def contains(self, consumer: str, message: Message) -> bool:
        """Return whether the cache still has the message. Raises ``PostponeMessage`` if the cache is down."""
        ids = {message.id, message.unbound_id} - {None}
        try:
            return bool(self.cache.get_many([self._key(consumer, each) for each in ids]))
        except Exception as error:  # each cache backend has errors of its own
            reason = f"the cache of OUTBOX['CONSUMERS']['SEEN_IN'] raised {class_name(error)}"
            raise PostponeMessage(timedelta(seconds=5), reason) from error

    def add(self, consumer: str, row: Mapping[str, object]) -> None:
        """Keep the message of this row as long as the inbox table would."""
        timeout = self.keep.total_seconds() if self.keep else None
        self.cache.set(self._key(consumer, row["message_id"]), 1, timeout)

    @staticmethod
    def _key(consumer: str, message_id: object) -> str:
        # Names may hold what memcached refuses in a key; their hash does not.
        name = scoped_id(uuid5(NAMESPACE_URL, consumer), current_tenant())
        return f"django_outbox:seen:{name.hex}:{message_id}"


def inbox_for(alias: str, mode: Mode) -> InboxTable | InboxCache:
    """Where a consumer of this mode keeps what it has handled: see ``OUTBOX["CONSUMERS"]["SEEN_IN"]``."""
    settings = outbox_settings()
    if mode is Mode.SEEN and settings.consumers.seen_in == "cache":
        return InboxCache(caches[settings.consumers.cache], settings.retention.processed)
    return InboxTable(alias)


def processed_unbound(alias: str, consumer: str, messages: Sequence[Message]) -> set[UUID]:
    """The ids of those messages that have a row under ``unbound_id``, whatever their source.

    Such rows were written before the source was part of an id. They count for their topic until they are
    pruned. Costs nothing where ids are random.
    """
    unbound = {each.id: (each.unbound_id, each.topic) for each in messages if each.unbound_id}
    if not unbound:
        return set()
    rows = ProcessedMessage.objects.using(alias).filter(
        consumer=consumer, message_id__in={former for former, _ in unbound.values()}
    )
    noted = set(rows.values_list("message_id", "topic"))
    return {message_id for message_id, row in unbound.items() if row in noted}


# What an exception means for the delivery it came out of.

#: How often the connection to the database may be lost while one message is handled, before the message counts
#: as the cause. Far above what restarts and failovers hit by chance.
MAX_LOST_CONNECTIONS = 20
#: How long a message waits after write conflicts on MongoDB, where other databases would wait for a lock.
_CONFLICT_DELAY = timedelta(seconds=2)
#: Messages that are counted in one process.
_MAX_COUNTED = 10_000
_lost_connections: Counter[tuple[str, UUID]] = Counter()


def failure_of(error: BaseException, alias: str) -> Failed:
    """Why the message was not processed. ``alias`` is the consumer's database.

    The reason is the class's name, or the text of an error of ours that holds no value. A connection
    that was lost, to this database or another, is an outage however soon the database answers again,
    and whatever the handler has made of the error. An unreachable key provider is an outage too.
    """
    match error:
        case UnknownSchemaVersion():
            return Failed(Failure.UNKNOWN_VERSION, str(error))
        case InvalidReceivedPayload():
            return Failed(Failure.INVALID, str(error))
        case MalformedMessage():
            return Failed(Failure.MALFORMED, str(error))
        case RejectMessage():
            return Failed(Failure.REJECTED, error.reason)
        case PostponeMessage():
            return Failed(Failure.POSTPONED, error.reason, error.delay)
        case UnknownTenant():
            # It is retried, because this process may not know of a new tenant yet.
            return Failed(Failure.RAISED, f"UnknownTenant: {error}")
        case UnknownKey():
            return Failed(Failure.RAISED, f"{class_name(error)}: key {error.kid!r} {error.reason}")
        case _ if unreachable := provider_outage(error):
            return Failed(Failure.UNAVAILABLE, f"the keys of {unreachable.place!r} are unreachable")
        case _ if lost_connection(error):
            _close_broken()
            return Failed(Failure.UNAVAILABLE, "the connection to a database was lost")
        case _ if is_write_conflict(error):
            reason = "another transaction has written a document that the handler writes"
            return Failed(Failure.POSTPONED, reason, _CONFLICT_DELAY)
        case _ if is_locked_file(error):
            return Failed(Failure.UNAVAILABLE, f"the database {alias!r} is locked")
        case _:
            return Failed(Failure.RAISED, class_name(error), details=error_message(error))


def refuse_lost_connections(
    consumer: str, alias: str, messages: Sequence[Message], error: Exception
) -> None:
    """Count the lost connection where a handler raised because it lost the one to its own database.

    The loss becomes the error's cause where the handler has hidden it. Raises ``RejectMessage`` for a message
    at which that happens each time: a statement that crashes the server, or is longer than the server
    takes, would come again for ever. A batch is taken apart then, and its other messages are handled.
    """
    if isinstance(error, RejectMessage | PostponeMessage):
        return
    loss = database_for(alias).loss
    if loss is None:
        return
    if not lost_connection(error):
        error.__cause__ = loss
    count_lost_connection(consumer, messages, error)


def count_lost_connection(consumer: str, messages: Sequence[Message], error: Exception) -> None:
    """Raise ``RejectMessage`` where one of the messages has lost the connection too often."""
    if len(_lost_connections) > _MAX_COUNTED:
        _lost_connections.clear()
    lost = [(consumer, message.id) for message in messages]
    _lost_connections.update(lost)
    if any(_lost_connections[each] > MAX_LOST_CONNECTIONS for each in lost):
        raise RejectMessage("its handler loses the connection to the database each time") from error


def _close_broken() -> None:
    """Have the next message begin with new connections, but for those of a caller's transaction."""
    for connection in connections.all(initialized_only=True):
        if compat.had_errors(connection) and not compat.in_atomic_block(connection):
            connection.close()


def database_answers(alias: str) -> bool:
    """Whether the database can be reached now; a connection that broke is replaced on the way.

    Inside a transaction of the caller it is not tried: replacing the connection would lose it.
    """
    connection = connections[alias]
    if compat.in_atomic_block(connection):
        return True
    try:
        connection.close()
        connection.ensure_connection()
    except DatabaseError:
        return False
    return True
