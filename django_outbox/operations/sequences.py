"""Reset the sequence numbers that a consumer with ``drop_stale`` has stored."""

from __future__ import annotations

from django.db.models import QuerySet

from django_outbox.consumers.inbox import BEFORE_FIRST, inbox_alias, inbox_name
from django_outbox.consumers.registry import Consumer, consumer_named, is_registered
from django_outbox.databases.rows import ROWS_PER_STATEMENT
from django_outbox.models import AggregateCursor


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
    wanted = {"aggregate_type": aggregate_type, "aggregate_id": aggregate_id}
    rows = rows.filter(**{column: value for column, value in wanted.items() if value is not None})
    return rows.filter(sequence__gt=BEFORE_FIRST)


def reset(rows: QuerySet[AggregateCursor]) -> int:
    """Make the consumer accept any sequence for these aggregates, and return their number.

    The rows are not deleted, because a running consumer may be about to lock them. Each chunk is
    committed separately.
    """
    number, rest = 0, rows.order_by("pk")
    while ids := list(rest.values_list("pk", flat=True)[:ROWS_PER_STATEMENT]):
        number += rows.filter(pk__in=ids).update(sequence=BEFORE_FIRST)
        rest = rows.order_by("pk").filter(pk__gt=ids[-1])
    return number
