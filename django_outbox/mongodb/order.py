"""Queryset filters that keep the messages of each aggregate in order on MongoDB.

databases/claims.py explains the ordering rule and implements it in SQL. Here, the messages that
block an aggregate are read first and passed to the filter as values, because MongoDB would run a
subquery again for every pending message.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable
from dataclasses import dataclass, field
from functools import reduce
from operator import or_
from typing import Any

from django.db.models import Min, Q

from django_outbox.causes import UNROUTABLE_CAUSES
from django_outbox.messages.routing import TopicSelection, pattern_regex

NOTHING = Q(pk__in=())
EVERYTHING = ~NOTHING


def selected(selection: TopicSelection) -> Q:
    """Return a ``Q`` filter for the messages whose topic the selection includes.

    The selection is a list of topic patterns that each include or exclude topics. The first
    matching pattern decides.
    """
    found = EVERYTHING if selection.default else NOTHING
    for pattern, is_chosen in reversed(selection.rules):
        matches = Q(topic__regex=pattern_regex(pattern))
        found = matches | found if is_chosen else ~matches & found
    return found


@dataclass(frozen=True, slots=True)
class BusyAggregates:
    """The aggregates whose later messages must wait, each with the id of the blocking message.

    An aggregate is busy if it has a pending message that was already attempted, or a dead message
    whose route blocks later messages.
    """

    heads: dict[tuple[str, str], int] = field(default_factory=dict)
    unroutable: dict[tuple[str, str, str], int] = field(default_factory=dict)
    """The id of the first unroutable message for each (aggregate type, aggregate id, topic). It
    blocks only that aggregate's messages with the same topic.
    """

    @classmethod
    def among(
        cls,
        messages: Any,
        unordered: TopicSelection,
        blocking: TopicSelection,
        *,
        unroutable_apart: bool,
    ) -> BusyAggregates:
        """Find the aggregates in ``messages`` whose later messages must wait for an earlier one.

        Pending messages with a topic in ``unordered`` block nothing. Dead messages block only if
        their topic is in ``blocking``. If ``unroutable_apart`` is true, an unroutable message
        blocks only its own topic.
        """
        busy = cls()
        ordered = messages.exclude(aggregate_id="")
        dead = set()
        if not blocking.is_nothing:
            blockers = ordered.dead().filter(selected(blocking))
            if unroutable_apart:
                has_no_reader = Q(last_cause__in=[each.value for each in UNROUTABLE_CAUSES])
                for kind, identifier, topic, head in _heads(
                    blockers.filter(has_no_reader), "topic"
                ):
                    busy.unroutable[kind, identifier, topic] = head
                blockers = blockers.exclude(has_no_reader)
            for kind, identifier, head in _heads(blockers):
                dead.add((kind, identifier))
                busy.heads[kind, identifier] = head
        tried = ordered.pending().filter(~selected(unordered), attempts__gt=0)
        if unroutable_apart:
            for kind, identifier, topic, head in _heads(
                tried.filter(unroutable_since__isnull=False), "topic"
            ):
                if (kind, identifier) in dead:
                    busy._hold(kind, identifier, head)
                else:
                    key = kind, identifier, topic
                    busy.unroutable[key] = min(head, busy.unroutable.get(key, head))
            tried = tried.filter(unroutable_since=None)
        for kind, identifier, head in _heads(tried):
            busy._hold(kind, identifier, head)
        return busy

    def _hold(self, kind: str, identifier: str, head: int) -> None:
        key = kind, identifier
        self.heads[key] = min(head, self.heads.get(key, head))

    @property
    def lets_pass(self) -> Q:
        """A ``Q`` filter for the messages that no earlier message of their aggregate blocks."""
        first = Q(attempts__gt=0, id__in=[*self.heads.values(), *self.unroutable.values()])
        return first | (Q(attempts=0) & ~self._of_these)

    @property
    def _of_these(self) -> Q:
        ids: defaultdict[tuple[str, ...], list[str]] = defaultdict(list)
        for kind, identifier in self.heads:
            ids[kind,].append(identifier)
        for kind, identifier, topic in self.unroutable:
            ids[kind, topic].append(identifier)
        names = ("aggregate_type", "topic")
        return reduce(
            or_,
            (
                Q(**dict(zip(names, key, strict=False)), aggregate_id__in=found)
                for key, found in ids.items()
            ),
            NOTHING,
        )


def behind(messages: Any, topics: TopicSelection, elsewhere: TopicSelection) -> list[int]:
    """Return the ids of the new messages of ``topics`` that follow one of ``elsewhere`` in their aggregate."""
    fresh = messages.due().filter(attempts=0).exclude(aggregate_id="")
    rows = fresh.order_by("available_at", "id")
    waiting = set()
    found = []
    for row_id, topic, *aggregate in rows.values_list(
        "id", "topic", "aggregate_type", "aggregate_id"
    ):
        if topic in elsewhere:
            waiting.add(tuple(aggregate))
        elif tuple(aggregate) in waiting and topic in topics:
            found.append(row_id)
    return found


def _heads(messages: Any, *more: str) -> Iterable[tuple[Any, ...]]:
    columns = ("aggregate_type", "aggregate_id", *more)
    found: Iterable[tuple[Any, ...]] = (
        messages.order_by().values(*columns).annotate(head=Min("id")).values_list(*columns, "head")
    )
    return found
