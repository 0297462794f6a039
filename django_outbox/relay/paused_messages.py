"""Find the outbox messages that a pause blocks, hide them from claims, and restore them later.

A pause blocks the messages of its topics, and the later messages of the same aggregates. A message
is hidden, or *parked*, by setting its ``is_paused``.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from datetime import datetime
from typing import Any, Final, NamedTuple

from django.db import connections
from django.db.models import Q, QuerySet

from django_outbox.conf import outbox_settings
from django_outbox.databases import Database, database_for, lifecycle
from django_outbox.databases.clock import as_moment
from django_outbox.messages.routing import Ordering, TopicSelection, pattern_regex
from django_outbox.models import OutboxMessage
from django_outbox.models.paused import is_movable, lock_matching

#: The number of rows that are inspected in one transaction.
CHUNK: Final = 1000


class Row(NamedTuple):
    """The columns of a pending message that show whether a pause blocks it, and since when it waits."""

    due: datetime
    id: int
    topic: str
    aggregate: tuple[str, str]
    was_tried: bool
    requeued_at: datetime | None

    def waits_for(self, other: Row) -> bool:
        """Return whether this message must be published after ``other``, a message of the same aggregate.

        Messages that have been attempted come first, ordered by id. The others follow, ordered by
        due time and then by id.
        """
        if self.was_tried:
            return other.was_tried and other.id < self.id
        return other.was_tried or (other.due, other.id) < (self.due, self.id)


def rows_of(messages: QuerySet[Any]) -> list[Row]:
    """Load the queryset's messages as ``Row`` tuples, which leave out the payload."""
    connection = connections[messages.db]
    columns = ("available_at", "id", "topic", "aggregate_type", "aggregate_id", "attempts")
    found = messages.values_list(*columns, "requeued_at")
    rows = []
    for available_at, pk, topic, kind, identifier, attempts, requeued in found:
        due = as_moment(available_at, connection)
        requeued_at = requeued and as_moment(requeued, connection)
        rows.append(Row(due, pk, topic, (kind, identifier), attempts > 0, requeued_at))
    return rows


def held_back(
    alias: str, rows: Sequence[Row], paused: TopicSelection, locked: Collection[int] = ()
) -> set[int]:
    """Return the ids of the messages in ``rows`` that a pause blocks.

    A message is blocked if its topic is in ``paused``, or if it must wait for a paused message of
    the same aggregate. ``locked`` are the ids of parked messages that cannot be restored yet, which
    count as paused.
    """
    unordered = outbox_settings().routes.topics_by_ordering(Ordering.NONE)
    held = {row.id for row in rows if row.topic in paused or row.id in locked}
    ordered = [row for row in rows if row.aggregate[1] and row.topic not in unordered]
    one_id_per_aggregate = {row.aggregate: row.id for row in ordered if row.id not in held}
    if not one_id_per_aggregate:
        return held
    # The first row that is held back in each aggregate, among the attempted rows and among the others.
    first: dict[tuple[tuple[str, str], bool], Row] = {}
    ids = database_for(alias).first_parked(list(one_id_per_aggregate.values()), unordered)
    if ids:
        others = OutboxMessage.objects.using(alias).filter(id__in=ids - {row.id for row in rows})
        first = {(row.aggregate, row.was_tried): row for row in rows_of(others)}
    tried = sorted((row for row in ordered if row.was_tried), key=lambda row: row.id)
    untried = sorted(row for row in ordered if not row.was_tried)
    for row in tried + untried:
        heads = (first.get((row.aggregate, was_tried)) for was_tried in (True, False))
        if any(head and row.waits_for(head) for head in heads):
            held.add(row.id)
        elif row.id in held:
            first[row.aggregate, row.was_tried] = row
    return held


def park(database: Database, ids: Collection[int]) -> int:
    """Hide messages from claims, except locked ones, and return their number.

    A transaction must be open.
    """
    if not ids:
        return 0
    messages = OutboxMessage.objects.using(database.alias)
    return lifecycle.park(lock_matching(messages, ids, is_movable(parks=True)))


def restore(database: Database, rows: Sequence[Row], paused: TopicSelection) -> tuple[int, bool]:
    """Restore the parked ``rows`` that no pause blocks. A transaction must be open.

    Return the number of restored rows, and whether another transaction has locked any. A locked row
    stays parked. So do the later messages of its aggregate, which a claim would only park again.
    """
    free = {row.id for row in rows} - held_back(database.alias, rows, paused)
    free_rows = [row for row in rows if row.id in free]
    heads = _not_yet_parked(database.alias, free_rows, paused)
    if heads:
        rows = [*rows, *heads]
        free -= held_back(database.alias, rows, paused)
    if not free:
        return 0, False
    ours = lock_matching(OutboxMessage.objects.using(database.alias), free, is_movable(parks=False))
    locked = free - set(ours.values_list("id", flat=True))
    if locked:
        ours = ours.exclude(id__in=held_back(database.alias, rows, paused, locked))
    return lifecycle.unpark(ours), bool(locked)


def _not_yet_parked(alias: str, rows: Sequence[Row], paused: TopicSelection) -> list[Row]:
    """Return the due messages of paused topics in the aggregates of ``rows``.

    Such a message cannot be parked while another transaction has locked it, but it still blocks.
    """
    aggregates = [row.aggregate for row in rows if row.aggregate[1]]
    if not aggregates or paused.is_nothing:
        return []
    conditions = [("topic__regex", pattern_regex(pattern)) for pattern, _ in paused.rules]
    topics = Q(*conditions, _connector=Q.OR)
    kinds = {kind for kind, _ in aggregates}
    ids = {identifier for _, identifier in aggregates}
    due = OutboxMessage.objects.using(alias).due()
    due = due.filter(topics, aggregate_type__in=kinds, aggregate_id__in=ids)
    return rows_of(due.order_by("available_at", "id")[:CHUNK])
