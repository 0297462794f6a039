"""Count the later events of its aggregate that wait for each dead letter."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Hashable, Iterable, Iterator, Mapping, Sequence
from typing import Final, NamedTuple
from uuid import UUID

from django.db.models import Count, Exists, Func, IntegerField, OuterRef, Q, QuerySet, Subquery

from django_outbox.causes import UNROUTABLE_CAUSES
from django_outbox.conf import outbox_settings
from django_outbox.deliveries import conditions
from django_outbox.messages.routing import Ordering
from django_outbox.models import Delivery, IsBlocked, OutboxMessage, Status
from django_outbox.operations.messages.states import MessageState
from django_outbox.operations.monitoring import figures
from django_outbox.operations.monitoring.tallies import Tallies

#: The most dead deliveries, and the most dead messages, whose waiting events are counted.
_LETTERS: Final = 1000


class BlockingLetter(NamedTuple):
    """A dead delivery or a dead message of the outbox, for which later events wait."""

    queue: str
    """The delivery's destination, such as ``consumer:ledger``. It is empty for a message."""
    message_id: UUID
    topic: str
    waiting: int
    line: Hashable
    """It is equal for the dead letters that the same events wait for."""
    is_sample: bool
    """Whether there may be further dead letters, whose waiting events were not counted."""


def blocking_letters(
    alias: str, counts: Mapping[str, figures.Count], tallies: Iterable[Tallies]
) -> tuple[BlockingLetter, ...]:
    """Return the dead letters for which events wait, those with the most first.

    This runs no query unless the outbox's counts or the tallies show that there are any.
    """
    found: list[BlockingLetter] = []
    cohorts = (cohort for each in tallies for cohort in each.cohorts)
    if any(each.state is MessageState.DEAD and each.is_blocking for each in cohorts):
        found += among_deliveries(Delivery.objects.using(alias))
    if counts[MessageState.DEAD].number and counts[MessageState.BLOCKED].number:
        found += _in_outbox(alias)
    return tuple(sorted(found, key=lambda each: -each.waiting))


def total_waiting(letters: Sequence[BlockingLetter]) -> figures.Count:
    """Return how many events wait for any of the dead letters."""
    longest = defaultdict[Hashable, int](int)
    for letter in letters:
        longest[letter.line] = max(longest[letter.line], letter.waiting)
    return figures.Count(sum(longest.values()), any(each.is_sample for each in letters))


def among_deliveries(deliveries: QuerySet[Delivery]) -> Iterator[BlockingLetter]:
    """Yield those of the deliveries that are dead and block others."""
    later = Delivery.objects.filter(
        destination_id=OuterRef("destination_id"),
        ordering_key=OuterRef("ordering_key"),
        status=Status.BLOCKED,
        id__gt=OuterRef("id"),
    )
    number = later.values_list(Func("id", function="COUNT", output_field=IntegerField()))
    dead = deliveries.filter(conditions.DEAD, Exists(later), blocks_when_dead=True)
    columns = ("destination__kind", "destination__name", "ordering_key", "message_id", "topic")
    rows = list(dead.order_by("id").values_list(*columns, Subquery(number))[:_LETTERS])
    for kind, name, key, message_id, topic, waiting in rows:
        queue, line = f"{kind}:{name}", (kind, name, key)
        yield BlockingLetter(queue, message_id, topic, waiting, line, len(rows) == _LETTERS)


def _in_outbox(alias: str) -> Iterator[BlockingLetter]:
    messages = OutboxMessage.objects.db_manager(alias)
    routes = outbox_settings().routes
    topics = routes.topics_blocked_by_dead()
    unordered = routes.topics_by_ordering(Ordering.NONE)
    # This is the order of an index.
    latest = messages.dead().exclude(aggregate_id="").order_by("-published_at", "-id")
    columns = ("aggregate_type", "aggregate_id", "topic")
    dead = list(latest.values_list(*columns, "message_id", "last_cause")[:_LETTERS])
    pending = messages.pending().filter(kind__in=routes.kinds, is_paused=False).order_by()
    # A new message behind a dead one needs no lookup, and there may be very many.
    blocked = pending.filter(
        Q(attempts=0) | Q(IsBlocked()), aggregate_id__in={row[1] for row in dead}
    )
    by_topic = defaultdict[tuple[str, str], dict[str, int]](dict)
    for kind, identifier, topic, number in blocked.values_list(*columns).annotate(Count("id")):
        if topic not in unordered:
            by_topic[kind, identifier][topic] = number
    for kind, identifier, topic, message_id, cause in reversed(dead):
        numbers = by_topic[kind, identifier]
        waiting = numbers.get(topic, 0) if cause in UNROUTABLE_CAUSES else sum(numbers.values())
        if waiting and topic in topics:
            line = (kind, identifier)
            yield BlockingLetter("", message_id, topic, waiting, line, len(dead) == _LETTERS)
