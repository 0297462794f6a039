"""Find stale messages: those whose consumer has already applied a higher sequence, or the same for their topic.

A cursor is a row that stores the highest sequence that one consumer has applied for one aggregate. It
only increases, and it is updated in the handler's transaction. The row stays locked until that
transaction ends, so two messages of one aggregate never run concurrently.

Two sources can give their aggregates the same name. The first one gets the aggregate's *main* row, and
is noted in it. Each further source gets a row whose type also names that source. A row never changes
its source, so it never drops the events of another one.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from functools import reduce
from operator import or_
from typing import Final, NamedTuple

from django.db.models import Q, QuerySet

from django_outbox.consumers.stale import log_stale, source_of
from django_outbox.context import fitted
from django_outbox.databases import database_for
from django_outbox.messages import Message
from django_outbox.models import AggregateCursor

#: The columns that ``AggregateCursor.raise_to()`` and ``take()`` change.
_POSITION: Final = ("sequence", "accepts_any_sequence", "topics")
#: The length of the column ``AggregateCursor.aggregate_type``.
_TYPE_LENGTH: Final = 100

#: The ``aggregate_type`` and ``aggregate_id`` of a row.
type _RowName = tuple[str, str]


class Aggregate(NamedTuple):
    """An aggregate of one source."""

    type: str
    id: str
    source: str | None
    """The result of ``source_of()``. It is None only for a stored cursor whose source is unknown."""
    is_untyped: bool = False
    """Whether ``type`` is the event's source, because its producer has sent no type.

    The main row is then its own, even if that row does not say so.
    """

    @property
    def main_row(self) -> _RowName:
        """The row that the first source gets."""
        return self.type, self.id

    @property
    def further_row(self) -> _RowName:
        """The row to use if another source has the main one."""
        return further_type(self.type, self.source), self.id


def further_type(kind: str, source: str | None) -> str:
    """Return the type in the row of a further source. It is stored, so it must never change."""
    name = "?" if source is None else source
    return f"{fitted(kind, 47)} from {fitted(name, 47)}"


def source_as_type(source: str) -> str:
    """Return the type under which the aggregates of this source are stored if they have none."""
    return fitted(source, _TYPE_LENGTH)


def of_type(kind: str) -> Q:
    """Return a filter for the cursors of an aggregate type, from all sources."""
    further = Q(aggregate_type__startswith=further_type(kind, ""), source__isnull=False)
    return Q(aggregate_type=kind) | further


def advance(alias: str, consumer: str, message: Message) -> bool:
    """Store the message's sequence as the highest that the consumer has seen for its aggregate.

    Return False and leave the stored sequence unchanged if the message is stale. Otherwise return
    True, also for a message without a sequence or an aggregate. The cursor is updated in the
    caller's transaction.
    """
    if not _has_sequence(message):
        return True
    aggregate = _aggregate_of(message)
    is_behind = Q(sequence__lt=message.sequence) | Q(accepts_any_sequence=True)
    behind = _cursor_of(alias, consumer, aggregate).filter(is_behind)
    position = {
        "sequence": message.sequence,
        "accepts_any_sequence": False,
        "topics": message.topic,
    }
    # A known aggregate needs only one statement. For a new aggregate, the row is inserted first,
    # because on every database an INSERT waits for a concurrent INSERT of the same row.
    if behind.update(**position):
        return True
    _create_main_rows(alias, consumer, [aggregate])
    if behind.update(**position):
        return True
    [is_fresh] = _advance_locked(alias, consumer, [message], [aggregate])
    return is_fresh


def advance_all(alias: str, consumer: str, messages: Sequence[Message]) -> list[bool]:
    """Store each aggregate's highest sequence, and return for each message False if it is stale.

    The results are the same as from calling ``advance`` for each message in order, but only a few
    SQL statements are needed.

    Rows are always created and locked in sorted order, so that two batches with common aggregates
    cannot deadlock.
    """
    aggregates = [_aggregate_of(message) for message in messages if _has_sequence(message)]
    if not aggregates:
        return [True] * len(messages)
    _create_main_rows(alias, consumer, aggregates)
    return _advance_locked(alias, consumer, messages, aggregates)


def _advance_locked(
    alias: str, consumer: str, messages: Sequence[Message], aggregates: Collection[Aggregate]
) -> list[bool]:
    cursors = _lock_cursors(alias, consumer, aggregates)
    # bulk_update() takes time for each column, and usually the flag does not change.
    has_new = any(each.accepts_any_sequence for each in cursors.values())
    columns = _POSITION if has_new else ("sequence", "topics")
    moved: set[AggregateCursor] = set()
    passed: list[bool] = []
    dropped: list[tuple[Message, int]] = []
    for message in messages:
        is_fresh = True
        if message.sequence is not None and message.is_ordered:
            cursor = cursors[_aggregate_of(message)]
            is_fresh = cursor.take(message.sequence, message.topic)
            if is_fresh:
                moved.add(cursor)
            else:
                dropped.append((message, cursor.sequence))
        passed.append(is_fresh)
    _rows(alias, consumer).bulk_update(moved, columns)
    log_stale(alias, consumer, dropped)
    return passed


def rewind(alias: str, consumer: str, messages: Sequence[Message]) -> None:
    """Make the messages fresh again, unless a later message of their aggregate has been applied."""
    sequences: dict[Aggregate, list[int]] = defaultdict(list)
    for message in messages:
        if message.sequence is not None and message.is_ordered:
            sequences[_aggregate_of(message)].append(message.sequence)
    for aggregate in sorted(sequences, key=lambda each: each.main_row):
        numbers = sequences[aggregate]
        at_last = _cursor_of(alias, consumer, aggregate).filter(sequence=max(numbers))
        at_last.update(sequence=min(numbers) - 1, topics=None)


def raise_cursors(alias: str, consumer: str, sequences: Mapping[Aggregate, int | None]) -> None:
    """Move the consumer's cursors to these sequences unless they are higher, in the caller's transaction.

    For None, a missing cursor is created, and accepts any sequence.
    """
    # A source with a further row may get the main one now, if the caller has deleted that.
    names = {each.further_row for each in sequences}
    further = _lock_rows(alias, consumer, names)
    _rows(alias, consumer).filter(pk__in=[each.pk for each in further.values()]).delete()
    _create_main_rows(alias, consumer, sequences)
    cursors = _lock_cursors(alias, consumer, sequences)
    moved: set[AggregateCursor] = set()
    for aggregate, cursor in cursors.items():
        former = further.get(aggregate.further_row, cursor)
        for sequence in (former.highest, sequences[aggregate]):
            if cursor.raise_to(sequence):
                moved.add(cursor)
    _rows(alias, consumer).bulk_update(moved, _POSITION)


def _has_sequence(message: Message) -> bool:
    return message.sequence is not None and message.is_ordered


def _aggregate_of(message: Message) -> Aggregate:
    if message.aggregate_type:
        return Aggregate(message.aggregate_type, message.aggregate_id, source_of(message))
    kind = source_as_type(message.source)
    return Aggregate(kind, message.aggregate_id, source_of(message), is_untyped=True)


def _rows(alias: str, consumer: str) -> QuerySet[AggregateCursor]:
    return AggregateCursor.objects.using(alias).filter(consumer=consumer)


def _cursor_of(alias: str, consumer: str, aggregate: Aggregate) -> QuerySet[AggregateCursor]:
    """Return the row that the aggregate's source has, if there is one."""
    rows = _rows(alias, consumer).filter(aggregate_id=aggregate.id)
    if aggregate.is_untyped:
        return rows.filter(aggregate_type=aggregate.type)
    types = [kind for kind, _ in (aggregate.main_row, aggregate.further_row)]
    return rows.filter(source=aggregate.source, aggregate_type__in=types)


def _create_main_rows(alias: str, consumer: str, aggregates: Iterable[Aggregate]) -> None:
    """Create the main row of each aggregate that does not have one yet."""
    sources: dict[_RowName, str | None] = {}
    for aggregate in aggregates:
        sources.setdefault(aggregate.main_row, aggregate.source)
    cursors = [_new_row(consumer, name, source) for name, source in sorted(sources.items())]
    database_for(alias).insert_missing(cursors)


def _lock_cursors(
    alias: str, consumer: str, aggregates: Collection[Aggregate]
) -> dict[Aggregate, AggregateCursor]:
    """Lock and return the cursor of each aggregate. The main rows must exist.

    A source that does not have the main row gets a further one.
    """
    names = {name for each in aggregates for name in (each.main_row, each.further_row)}
    rows = _lock_rows(alias, consumer, names)
    used: dict[Aggregate, _RowName] = {}
    missing: dict[_RowName, AggregateCursor] = {}
    for aggregate in aggregates:
        main = rows[aggregate.main_row]
        if aggregate.further_row in rows:
            used[aggregate] = aggregate.further_row
        elif aggregate.is_untyped or main.source == aggregate.source:
            used[aggregate] = aggregate.main_row
        else:
            name = aggregate.further_row
            missing[name] = _new_row(consumer, name, aggregate.source)
            used[aggregate] = name
    if missing:
        database_for(alias).insert_missing([missing[name] for name in sorted(missing)])
        rows |= _lock_rows(alias, consumer, missing)
    return {aggregate: rows[name] for aggregate, name in used.items()}


def _lock_rows(
    alias: str, consumer: str, names: Collection[_RowName]
) -> dict[_RowName, AggregateCursor]:
    """Lock and return those of the rows that exist. This sees the newest values at every isolation level."""
    if not names:
        return {}
    ids_by_type: dict[str, list[str]] = defaultdict(list)
    for kind, identifier in names:
        ids_by_type[kind].append(identifier)
    conditions = [Q(aggregate_type=kind, aggregate_id__in=ids) for kind, ids in ids_by_type.items()]
    rows = _rows(alias, consumer).filter(reduce(or_, conditions))
    locked = rows.order_by("aggregate_type", "aggregate_id").select_for_update()
    return {(row.aggregate_type, row.aggregate_id): row for row in locked}


def _new_row(consumer: str, name: _RowName, source: str | None) -> AggregateCursor:
    kind, identifier = name
    return AggregateCursor(
        consumer=consumer,
        aggregate_type=kind,
        aggregate_id=identifier,
        source=source,
        sequence=0,
        accepts_any_sequence=True,
    )
