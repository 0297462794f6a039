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
            for kind, identifier, head in _heads(ordered.dead().filter(selected(blocking))):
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
                    busy.unroutable[kind, identifier, topic] = head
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


def _heads(messages: Any, *more: str) -> Iterable[tuple[Any, ...]]:
    columns = ("aggregate_type", "aggregate_id", *more)
    found: Iterable[tuple[Any, ...]] = (
        messages.order_by().values(*columns).annotate(head=Min("id")).values_list(*columns, "head")
    )
    return found
