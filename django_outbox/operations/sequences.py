"""Reset the sequence numbers that consumers with ``drop_stale`` have stored, or keep them after a rename."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Collection
from functools import partial
from typing import Final

from django.db.models import Q, QuerySet

from django_outbox.consumers.cursors import (
    Aggregate,
    further_type,
    of_type,
    raise_cursors,
    source_as_type,
)
from django_outbox.consumers.inbox import inbox_alias, inbox_name
from django_outbox.consumers.registry import Consumer, all_consumers, consumer_named, is_registered
from django_outbox.context import fitted
from django_outbox.databases import alias_for, database_for, outbox_alias
from django_outbox.databases.rows import ROWS_PER_STATEMENT
from django_outbox.foundation.orm.tables import has_table, is_configured
from django_outbox.models import AggregateCursor, OutboxMessage, ProcessedMessage
from django_outbox.operations.messages.changes import id_chunks

#: How an operator names the cursors that have no source.
_UNKNOWN: Final = "(unknown)"


def stored_sequences(
    name: str, aggregate_type: str | None = None, aggregate_id: str | None = None
) -> QuerySet[AggregateCursor]:
    """Return the rows with the consumer's highest sequences, optionally of only some aggregates.

    :raises UnknownConsumer: If no consumer has this name and no sequence was ever stored for it.
    """
    # A Celery task stores sequences too, without being registered.
    declared = consumer_named(name) if is_registered(name) else Consumer(name=name, handler=id)
    rows = AggregateCursor.objects.using(inbox_alias(declared))
    rows = rows.filter(consumer=inbox_name(declared))
    if not rows.exists():
        consumer_named(name)
    if aggregate_type is not None:
        rows = rows.filter(of_type(aggregate_type))
    if aggregate_id is not None:
        rows = rows.filter(aggregate_id=aggregate_id)
    return rows.exclude(accepts_any_sequence=True)


def reset(rows: QuerySet[AggregateCursor]) -> int:
    """Make the consumer accept any sequence for these aggregates, and return their number.

    The rows are not deleted, because a running consumer may be about to lock them. Each chunk is
    committed separately.
    """
    number, rest = 0, rows.order_by("pk")
    while ids := list(rest.values_list("pk", flat=True)[:ROWS_PER_STATEMENT]):
        number += rows.filter(pk__in=ids).update(accepts_any_sequence=True)
        rest = rows.order_by("pk").filter(pk__gt=ids[-1])
    return number


def sequences_of_source(source: str) -> list[QuerySet[AggregateCursor]]:
    """Return the cursors that any consumer has for a sender, with one queryset for each inbox."""
    aliases = {alias_for(ProcessedMessage), *map(inbox_alias, all_consumers())}
    named = Q(source=None if source == _UNKNOWN else fitted(source))
    untyped = Q(source=None, aggregate_type=source_as_type(source))
    return [
        AggregateCursor.objects.using(alias).filter(named | untyped)
        for alias in sorted(aliases)
        if is_configured(alias) and has_table(AggregateCursor, alias)
    ]


def has_stored_events(source: str) -> bool:
    """Return whether the durable inbox still has an event from this source."""
    return OutboxMessage.objects.using(outbox_alias()).filter(source=source).exists()


def merge_source(former: str, current: str) -> int:
    """Give a renamed sender the cursors of its former source, and return their number."""

    def renamed(consumer: str, aggregate: Aggregate) -> tuple[str, Aggregate]:
        is_untyped = aggregate.type in ("", source_as_type(former), source_as_type(current))
        kind = source_as_type(current) if is_untyped else aggregate.type
        return consumer, Aggregate(kind, aggregate.id, fitted(current), is_untyped)

    return sum(_move(rows, renamed) for rows in sequences_of_source(former))


def merge_consumer(alias: str, former: str, current: str) -> None:
    """Give a renamed consumer the cursors of its former name. Both names are those in the inbox."""
    rows = AggregateCursor.objects.using(alias).filter(consumer=former)
    _move(rows, lambda _consumer, aggregate: (current, aggregate))


def _move(
    rows: QuerySet[AggregateCursor], target_of: Callable[[str, Aggregate], tuple[str, Aggregate]]
) -> int:
    """Replace each cursor by that of another consumer or aggregate, and return their number.

    If both exist, the higher sequence stays. Each chunk is committed separately.
    """
    table = AggregateCursor.objects.using(rows.db)
    database = database_for(rows.db)
    types = set(table.values_list("aggregate_type", flat=True).distinct())

    def move_chunk(ids: list[int]) -> int:
        with database.atomic():
            cursors = list(rows.filter(pk__in=ids).select_for_update())
            targets = defaultdict[str, dict[Aggregate, int | None]](dict)
            for cursor in cursors:
                consumer, aggregate = target_of(cursor.consumer, _aggregate_in(cursor, types))
                targets[consumer][aggregate] = cursor.highest
            table.filter(pk__in=[cursor.pk for cursor in cursors]).delete()
            for consumer, sequences in targets.items():
                raise_cursors(rows.db, consumer, sequences)
            return len(cursors)

    return sum(database.retrying(partial(move_chunk, ids)) for ids in id_chunks(rows))


def _aggregate_in(cursor: AggregateCursor, types: Collection[str]) -> Aggregate:
    """Return the aggregate of a row. If it is a further source's, its real type is one of ``types``."""
    stored = cursor.aggregate_type
    kind = next((each for each in types if further_type(each, cursor.source) == stored), stored)
    return Aggregate(kind, cursor.aggregate_id, cursor.source)
