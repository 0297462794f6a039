"""Count the messages of a selection quickly, however large the tables are.

A count applies the list's own filter to a limited number of candidates, which indexes supply. If there
are more candidates, the result is a lower bound.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from functools import cached_property
from typing import Any

from django.db.models import BooleanField, ExpressionWrapper, OuterRef, Q, QuerySet, Subquery

from django_outbox.databases import database_for
from django_outbox.databases.bounded import ScalarQuery
from django_outbox.deliveries.lifecycle import has_none
from django_outbox.models import (
    Delivery,
    DeliveryStatus,
    OutboxMessage,
    OutboxMessageQuerySet,
    Status,
)
from django_outbox.operations.dead_letters.queues import uses_table
from django_outbox.operations.messages.outcomes import (
    MessageOutcome,
    dead_letters,
    has_outcomes,
    held_in_outbox,
    is_message_of_letter,
)
from django_outbox.operations.messages.selection import Selection
from django_outbox.operations.messages.states import MessageState
from django_outbox.operations.messages.task_names import calls_task
from django_outbox.operations.monitoring.figures import Count
from django_outbox.pauses.state import read_pauses

#: The number at which a count stops.
CAP = 1_000
#: The number of candidates that a count takes from one index.
CANDIDATES = 3_000
#: No index divides the unfinished deliveries by state or task. Up to this many are read to do that.
BACKLOG = 100_000


def capped(number: int, *, is_partial: bool = False) -> Count:
    """Return a number that was counted up to ``CAP + 1``, possibly in only a part of the rows."""
    return Count(min(number, CAP), is_partial or number > CAP)


class MessageCounter:
    """Counts selections of the messages in ``among``, for one request."""

    def __init__(self, among: OutboxMessageQuerySet) -> None:
        self._among, self._database = among, database_for(among.db)

    def count(self, selection: Selection) -> Count:
        """Return the number of selected messages, or a lower bound."""
        is_partial = False
        if selection.is_indexed:
            rows = selection.messages(self._among).order_by(*selection.index_order)
        else:
            parts = list(self._candidates(selection))
            is_partial = any(each is None or len(each) > CANDIDATES for each in parts)
            keys = {pk for each in parts for pk in each or () if pk and selection.spans(pk)}
            if not keys:  # Building the filter takes longer than running it.
                return Count(0, is_partial)
            is_candidate = self._database.has_pk_in(list(keys))
            rows = selection.messages(self._among).filter(is_candidate).order_by("-id")
        _now, number = self._database.scalars([ScalarQuery(rows.values("id")[: CAP + 1])])
        return capped(number, is_partial=is_partial)

    def unlisted_letters(self) -> Count:
        """Count the stored dead letters that make no message dead, such as those of another service."""
        if not uses_table():
            return Count(0)
        letters = dead_letters().using(self._among.db)
        every = unlisted = ScalarQuery(letters.values("id")[: CANDIDATES + 1])
        if has_outcomes():
            is_foreign = has_none(OutboxMessage.objects.filter(is_message_of_letter()))
            marked = letters.values(is_foreign=ExpressionWrapper(is_foreign, BooleanField()))
            unlisted = ScalarQuery(marked[:CANDIDATES], where="is_foreign")
        _now, total, number = self._database.scalars([every, unlisted])
        return capped(number, is_partial=total > CANDIDATES)

    def _candidates(self, selection: Selection) -> Iterator[list[int | None] | None]:
        """Yield lists of primary keys, or None for candidates that would take too long to find."""
        outcome = selection.outcome
        if outcome is None:
            yield from self._in_outbox(selection)
            return
        if outcome is MessageOutcome.WAITING:
            yield from self._in_outbox(replace(selection, statuses=frozenset({Status.PENDING})))
        elif outcome.in_outbox:
            yield from self._in_outbox(replace(selection, state=outcome.in_outbox[0]))
        if outcome is MessageOutcome.PAUSED and self._has_pauses():  # Some are not parked yet.
            yield from self._in_outbox(replace(selection, state=MessageState.READY))
        published = replace(selection, state=MessageState.PUBLISHED)
        deliveries = outcome.candidates()
        if deliveries is None or published.sources(self._among):
            yield from self._in_outbox(published)
            return
        if outcome.in_outbox[0].status is Status.PENDING:
            if not self._has_large_backlog:
                deliveries = deliveries.filter(
                    calls_task(selection.task) if selection.task else Q()
                )
            elif outcome not in (MessageOutcome.WAITING, MessageOutcome.READY):
                yield None
                return
        yield self._messages_of(deliveries, Q(message_id=OuterRef("message_id")))
        if outcome is MessageOutcome.DEAD:
            yield self._messages_of(dead_letters(), is_message_of_letter())

    def _in_outbox(self, selection: Selection) -> Iterator[list[int | None]]:
        ranges = [each.rows.order_by(*each.order, "id") for each in selection.sources(self._among)]
        latest = self._among.order_by("-id")
        if selection.state is MessageState.PUBLISHED:
            latest = self._among.published().order_by("-published_at")
        for rows in ranges or [latest]:
            yield list(rows.values_list("pk", flat=True)[: CANDIDATES + 1])

    def _messages_of(self, rows: QuerySet[Any], is_own: Q) -> list[int | None]:
        keys = self._database.some_ids(rows.using(self._among.db), CANDIDATES + 1)
        if not keys:
            return []
        some = rows.model.objects.using(self._among.db).filter(self._database.has_pk_in(keys))
        message = OutboxMessage.objects.filter(is_own).values("pk")[:1]
        return list(some.values_list(Subquery(message), flat=True))

    def _has_pauses(self) -> bool:
        return not held_in_outbox(read_pauses(self._among.db)).is_nothing

    @cached_property
    def _has_large_backlog(self) -> bool:
        rows = Delivery.objects.using(self._among.db).values("status")
        statuses = (DeliveryStatus.PENDING, DeliveryStatus.BLOCKED)
        queries = [ScalarQuery(rows.filter(status=each)[: BACKLOG + 1]) for each in statuses]
        _now, *numbers = self._database.scalars(queries)
        return bool(sum(numbers) > BACKLOG)
