"""Count the messages of a selection quickly, however large the tables are.

A count applies the list's own filter to a limited number of candidates, which indexes supply. If there
are more candidates, the result is a lower bound.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Any

from django.db.models import BooleanField, ExpressionWrapper, OuterRef, Q, QuerySet, Subquery

from django_outbox.databases import database_for
from django_outbox.databases.bounded import ScalarQuery, has_none
from django_outbox.models import (
    Delivery,
    OutboxMessage,
    OutboxMessageQuerySet,
    Status,
    StoredDeadLetter,
)
from django_outbox.models.paused import read_pauses
from django_outbox.operations.dead_letters.queues import uses_table
from django_outbox.operations.messages.outcomes import (
    candidates_for,
    dead_letters,
    has_outcomes,
    held_in_outbox,
    is_message_of_letter,
    outbox_states,
)
from django_outbox.operations.messages.selection import Selection
from django_outbox.operations.messages.states import SUCCEEDED, MessageState
from django_outbox.operations.messages.task_names import calls_task
from django_outbox.operations.monitoring.figures import Count

#: The number at which a count stops.
CAP = 1_000
#: The number of candidates that a count takes from one index.
CANDIDATES = 3_000
#: No index divides the unfinished deliveries by state or task. Up to this many are read to do that.
BACKLOG = 100_000
#: SQLite allows 32,766 parameters in one statement.
_KEYS_PER_STATEMENT = 30_000


def capped(number: int, *, is_partial: bool = False) -> Count:
    """Return a number that was counted up to ``CAP + 1``, possibly in only a part of the rows."""
    return Count(min(number, CAP), is_partial or number > CAP)


def count_each(lists: Sequence[QuerySet[Any]], limit: int) -> list[int]:
    """Count up to ``limit`` rows of each queryset, with one statement."""
    # A subclass of the admin may hide all messages, and such a queryset has no SQL.
    filled = [each for each in lists if not each.query.is_empty()]
    if not filled:
        return [0] * len(lists)
    queries = [ScalarQuery(each.values("id")[:limit]) for each in filled]
    _now, *numbers = database_for(filled[0].db).scalars(queries)
    found = dict(zip(filled, numbers, strict=True))
    return [found.get(each, 0) for each in lists]


@dataclass(frozen=True, slots=True, eq=False)
class _Source:
    """Outbox messages, deliveries or stored dead letters, of which the first are candidates."""

    rows: QuerySet[Any]

    @property
    def ids(self) -> QuerySet[Any]:
        return self.rows.values_list("id", flat=True)


class MessageCounter:
    """Counts selections of the messages in ``among``, for one request."""

    def __init__(self, among: OutboxMessageQuerySet) -> None:
        self._among, self._database = among, database_for(among.db)

    def counts(self, selections: Sequence[Selection]) -> list[Count]:
        """Return the number of messages in each selection, or a lower bound.

        The selections share their queries, so that a page with many tabs needs only a few.
        """
        sources = {it: list(self._sources(it)) for it in selections if not it.is_indexed}
        found = self._read([source for own in sources.values() for source in own if source])
        counts: dict[Selection, Count] = {}
        batches: list[dict[Selection, ScalarQuery]] = [{}]
        keys_in_batch = 0
        for selection in selections:
            parts = [found[each] if each else None for each in sources.get(selection, ())]
            is_partial = any(each is None or len(each) > CANDIDATES for each in parts)
            counts[selection] = Count(0, is_partial)
            keys = {pk for each in parts for pk in each or () if pk and selection.spans(pk)}
            if selection.is_indexed:
                rows = selection.messages(self._among).order_by(*selection.index_order)
            elif keys:
                is_candidate = self._database.has_pk_in(list(keys))
                rows = selection.messages(self._among).filter(is_candidate).order_by("-id")
            else:  # Building the filter takes longer than running it.
                continue
            keys_in_batch += len(keys)
            if keys_in_batch > _KEYS_PER_STATEMENT:
                batches.append({})
                keys_in_batch = len(keys)
            batches[-1][selection] = ScalarQuery(rows.values("id")[: CAP + 1])
        for batch in filter(None, batches):
            _now, *numbers = self._database.scalars(list(batch.values()))
            for selection, number in zip(batch, numbers, strict=True):
                counts[selection] = capped(number, is_partial=counts[selection].is_estimate)
        return [counts[each] for each in selections]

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

    def _sources(self, selection: Selection) -> Iterator[_Source | None]:
        """Yield where the candidates are, or None for candidates that would take too long to find."""
        outcome = selection.outcome
        if outcome is None:
            yield from self._in_outbox(selection)
            return
        if outcome is MessageState.WAITING:
            yield from self._in_outbox(replace(selection, statuses=frozenset({Status.PENDING})))
        elif outcome not in SUCCEEDED:
            yield from self._in_outbox(replace(selection, state=outcome))
        if outcome is MessageState.PAUSED and self._has_pauses():  # Some are not parked yet.
            yield from self._in_outbox(replace(selection, state=MessageState.READY))
        published = replace(selection, state=MessageState.PUBLISHED)
        deliveries = candidates_for(outcome)
        if deliveries is None or published.sources(self._among):
            yield from self._in_outbox(published)
            return
        if outbox_states(outcome)[0].status is Status.PENDING:
            if not self._has_large_backlog:
                deliveries = deliveries.filter(
                    calls_task(selection.task) if selection.task else Q()
                )
            elif outcome not in (MessageState.WAITING, MessageState.READY):
                yield None
                return
        yield _Source(deliveries)
        if outcome is MessageState.DEAD:
            yield _Source(dead_letters())

    def _in_outbox(self, selection: Selection) -> Iterator[_Source]:
        ranges = [each.rows.order_by(*each.order, "id") for each in selection.sources(self._among)]
        latest = self._among.order_by("-id")
        if selection.state is MessageState.PUBLISHED:
            latest = self._among.published().order_by("-published_at")
        return map(_Source, ranges or [latest])

    def _read(self, sources: Sequence[_Source]) -> dict[_Source, list[int | None]]:
        """Return the primary keys of each source's messages. None stands for a row without a message."""
        own = [each for each in sources if each.rows.model is OutboxMessage]
        others = [each for each in sources if each.rows.model is not OutboxMessage]
        limit = CANDIDATES + 1
        # The outbox comes first, so that a message which is published meanwhile is not missed.
        lists = self._database.id_lists([each.ids for each in own], limit)
        found = dict(zip(own, lists, strict=True))
        rows = [each.ids.using(self._among.db) for each in others]
        keys = dict(zip(others, self._database.id_lists_by_page(rows, limit), strict=True))
        links = {
            Delivery: Q(message_id=OuterRef("message_id")),
            StoredDeadLetter: is_message_of_letter(),
        }
        for model, is_own in links.items():
            of_model = [each for each in others if each.rows.model is model]
            wanted = list({pk for each in of_model for pk in keys[each]})
            some = model._default_manager.using(self._among.db)
            some = some.filter(self._database.has_pk_in(wanted))
            message = OutboxMessage.objects.filter(is_own).values("pk")[:1]
            messages = dict(some.values_list("pk", Subquery(message))) if wanted else {}
            found |= {each: [messages.get(pk) for pk in keys[each]] for each in of_model}
        return found

    def _has_pauses(self) -> bool:
        return not held_in_outbox(read_pauses(self._among.db)).is_nothing

    @cached_property
    def _has_large_backlog(self) -> bool:
        rows = Delivery.objects.using(self._among.db).values("status")
        statuses = (Status.PENDING, Status.BLOCKED)
        queries = [ScalarQuery(rows.filter(status=each)[: BACKLOG + 1]) for each in statuses]
        _now, *numbers = self._database.scalars(queries)
        return bool(sum(numbers) > BACKLOG)
