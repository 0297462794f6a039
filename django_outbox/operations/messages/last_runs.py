"""Find the last event of each aggregate that has succeeded or is running at a destination.

No index lists the done deliveries of an aggregate, so this reads the aggregate's messages. A replay asks for
each batch. It therefore reads a long aggregate only once, and afterwards only what has run since.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Iterable, Mapping
from datetime import timedelta
from typing import Any

from django.db import connections
from django.db.models import Case, Count, Max, OuterRef, Q, Subquery, When

from django_outbox.databases.clock import as_parameter, read_clock
from django_outbox.databases.rows import chunks
from django_outbox.deliveries import conditions
from django_outbox.deliveries.store import of_message
from django_outbox.deliveries.vendors import store_for
from django_outbox.models import Delivery, OutboxMessage
from django_outbox.operations.messages.replay_memory import LONG, seen_at

#: A delivery's end is visible this long after its ``finished_at`` at the latest.
_COMMIT = timedelta(seconds=1)
_HAS_RUN = conditions.DONE | conditions.STARTED | ~Q(succeeded_at=None)

#: The ordering key, the topic and the primary key of a message that has run.
type _Run = tuple[int, str, int]


def last_runs(
    destination_id: int,
    aggregates: Mapping[int, str],
    after: int,
    using: str,
    takes: Callable[[str], bool] = lambda topic: True,
) -> dict[int | None, int]:
    """Return, by ordering key, the primary key of the last message after ``after`` that has run.

    ``aggregates`` has the aggregate id for each ordering key. Only topics that the receiver ``takes`` count.
    """
    seen = seen_at(destination_id)
    if after <= seen.after:  # The action after a preview starts again.
        seen.last = {}
    seen.after = after
    known = [key for key in aggregates if key in seen.last]
    unknown = {id_ for key, id_ in aggregates.items() if key not in seen.last}
    now = as_parameter(read_clock(using), connections[using])
    # In this order, no delivery can finish unseen between the two queries.
    runs = _running(destination_id, known, using)
    if seen.last:
        runs += _runs_among(using, destination_id, conditions.DONE, finished_at__gte=seen.read_at)
    seen.read_at = now - _COMMIT
    found, lengths = _read_messages(destination_id, unknown, after, using)
    runs += found
    for key, id_ in aggregates.items():
        if lengths[id_] >= LONG:
            seen.last.setdefault(key, {})
    for key, topic, pk in runs:
        if key in seen.last:
            seen.last[key][topic] = max(pk, seen.last[key].get(topic, 0))
    runs += [(key, topic, pk) for key in known for topic, pk in seen.last[key].items()]
    last: dict[int | None, int] = {}
    for key, topic, pk in runs:
        if key in aggregates and pk > after and takes(topic):
            last[key] = max(pk, last.get(key, 0))
    return last


def _read_messages(
    destination_id: int, aggregates: Collection[str], after: int, using: str
) -> tuple[list[_Run], Counter[str]]:
    """Return what has run of the aggregates' messages after ``after``, and the number of those messages."""
    own = Delivery.objects.filter(destination_id=destination_id, message_id=OuterRef("message_id"))
    key = Subquery(own.values_list(Case(When(_HAS_RUN, then="ordering_key")))[:1])
    # The exclusions are the condition of the partial index.
    settled = OutboxMessage.objects.using(using).exclude(status="pending").exclude(aggregate_id="")
    later = settled.filter(aggregate_id__in=aggregates, id__gt=after).order_by()
    groups = later.annotate(key=key).values_list("aggregate_id", "key", "topic")
    runs: list[_Run] = []
    lengths = Counter[str]()
    for aggregate, ordering_key, topic, pk, number in groups.annotate(Max("id"), Count("id")):
        lengths[aggregate] += number
        if ordering_key is not None:
            runs.append((ordering_key, topic, pk))
    return runs, lengths


def _running(destination_id: int, keys: Collection[int], using: str) -> list[_Run]:
    """Return what is running with these ordering keys, without reading a backlog that nobody works on."""
    if not keys:
        return []
    store = store_for(using)
    # A requeued delivery can be before one that is running.
    is_active = conditions.OPEN & (~conditions.UNLEASED | Q(may_unblock=True))
    active: set[int | None] = set()
    for ids in chunks(sorted(store.heads(destination_id, keys))):
        rows = Delivery.objects.using(using).filter(store.database.has_pk_in(ids), is_active)
        active.update(rows.values_list("ordering_key", flat=True))
    return _runs_among(using, destination_id, conditions.STARTED, ordering_key__in=active)


def _runs_among(using: str, destination_id: int, state: Q, **filters: Any) -> list[_Run]:
    rows = Delivery.objects.using(using).filter(state, destination_id=destination_id, **filters)
    found: Iterable[Any] = rows.values_list("ordering_key", "topic", of_message("id"))
    return [(key, topic, pk) for key, topic, pk in found if key is not None and pk is not None]
