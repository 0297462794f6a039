"""Put the deliveries of a replay before the later ones of their aggregates, at a cost that stays linear.

The ids are the order, so the later deliveries get new ids. If that happens to an aggregate for the second
time, the replay has several batches. The move then leaves spare ids before those deliveries, in proportion to
their number, and the next batches take these instead. The order is right after every batch.

The spare ids are only an offer. Each batch checks the deliveries around them, and otherwise moves again.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from datetime import timedelta
from heapq import merge
from itertools import chain, takewhile
from typing import Final

from django.db.models import QuerySet

from django_outbox.databases.clock import DatabaseNow
from django_outbox.databases.rows import chunks
from django_outbox.deliveries.lifecycle import Move, Place
from django_outbox.deliveries.store import DeliveryStore
from django_outbox.deliveries.vendors import store_for
from django_outbox.foundation.orm.tables import has_table
from django_outbox.models import Delivery, DeliveryQuerySet, SpareIds

#: Moving fewer later deliveries of an aggregate than this costs no more than keeping spare ids.
MANY = 5
_SPARES_PER_DELIVERY: Final = 4
#: After this time, pruning deletes the spare ids.
_KEPT_FOR: Final = timedelta(days=1)
_HIGHEST_ID: Final = 2**63 - 1

#: Deliveries in the order of their ids, by ordering key.
type Places = Mapping[int, Sequence[Place]]
#: Ascending pairs of a first and a last id.
type Ranges = list[list[int]]


def keep_order(new: DeliveryQuerySet, destination_id: int) -> None:
    """Put these new deliveries in their places. Their fan-out must have locked the destination."""
    store = store_for(new.db)
    ids = list(new.values_list("id", flat=True))
    replayed = store.places_of(ids)
    if not replayed:
        return
    stored = SpareIds.objects.using(new.db).filter(destination_id=destination_id)
    spare: dict[int, Ranges] = dict(
        stored.filter(ordering_key__in=replayed).values_list("ordering_key", "ranges")
    )
    moves = _moves(store, destination_id, replayed, spare, before=min(ids))
    done = store.move_to_spare_ids(destination_id, moves) if moves else set()
    left = {key: moves[key].left for key in done}
    firsts = {key: places[0].message_pk for key, places in replayed.items() if key not in done}
    if firsts and (later := store.later_than(destination_id, firsts, before=min(ids))):
        many = [key for key, places in later.items() if len(places) >= MANY]
        spares = {key: _SPARES_PER_DELIVERY * len(later[key]) for key in many if key in spare}
        ranges = store.move_ahead(destination_id, replayed, later, spares)
        left |= {key: ranges.get(key, []) for key in many}
    if spare or left:
        stored.filter(ordering_key__in=spare).delete()
        stored.bulk_create(
            SpareIds(destination_id=destination_id, ordering_key=key, ranges=ranges)
            for key, ranges in left.items()
        )


def expired_spare_ids(alias: str) -> QuerySet[SpareIds] | None:
    """Return the rows that pruning deletes."""
    if not has_table(SpareIds, alias):
        return None
    old = SpareIds.objects.using(alias).filter(created_at__lt=DatabaseNow() - _KEPT_FOR)
    return old.order_by("id")


def keys_with_later(destination_id: int, message_pks: Mapping[int, int], using: str) -> set[int]:
    """Return the ordering keys that have an open or dead delivery of a later message than the given one."""
    store = store_for(using)
    ends = dict.fromkeys(message_pks, _HIGHEST_ID)
    last = store.blocked_beside(destination_id, ends, 2, below=True)
    found = store.places_of({*store.heads(destination_id, message_pks), *last})
    return {key for key, places in found.items() if max(places).message_pk > message_pks[key]}


def _moves(
    store: DeliveryStore,
    destination_id: int,
    replayed: Places,
    spare: Mapping[int, Ranges],
    before: int,
) -> dict[int, Move]:
    """Plan the moves for the aggregates whose spare ids are enough, and are in the right place."""
    starts = {key: ranges[0][0] for key, ranges in spare.items() if ranges}
    if not starts:
        return {}
    last = store.blocked_beside(destination_id, starts, 1, below=True)
    others = store.places_of({*store.heads(destination_id, starts), *last})
    moves = {}
    for key, blocked in _blocked_after(store, destination_id, replayed, starts, before).items():
        known = [it for it in {*others.get(key, ()), *blocked} if it.id < before]
        earlier = [it for it in known if it.id < starts[key]]
        after = sorted((it for it in known if it.id > starts[key]), key=lambda it: it.id)
        if move := _move(replayed[key], earlier, after, set(blocked), spare[key]):
            moves[key] = move
    # After its sequence was reset, the database may have drawn these ids again.
    wanted = {key: [*it.new_ids.values(), *it.front.values()] for key, it in moves.items()}
    uses = Counter(chain(*wanted.values()))
    uses.update(_in_use(store, uses))
    return {key: move for key, move in moves.items() if all(uses[pk] == 1 for pk in wanted[key])}


def _move(
    replayed: Sequence[Place],
    earlier: list[Place],
    after: list[Place],
    blocked: Collection[Place],
    ranges: Ranges,
) -> Move | None:
    """Return the move into the spare ids that lie between ``earlier`` and ``after``, if it is possible."""
    between = list(takewhile(lambda it: it < replayed[-1], after))
    rest = after[len(between) :]
    if not rest or ranges[-1][1] >= after[0].id:
        return None
    order = [it.id for it in merge(between, replayed)]
    front = rest[: next((at + 1 for at, it in enumerate(rest) if it in blocked), 0)]
    unused = sum(last - first + 1 for first, last in ranges) - len(order) - len(front)
    if unused < 0:
        return None
    first_ids, others = _split(ranges, len(order))
    left, last_ids = _split(others, unused)
    return Move(
        new_ids=dict(zip(order, _ids_in(first_ids), strict=True)),
        between=between,
        ahead=[it for it in earlier if it > replayed[0]],
        front=dict(zip(front, _ids_in(last_ids), strict=True)),
        left=left,
    )


def _blocked_after(
    store: DeliveryStore,
    destination_id: int,
    replayed: Places,
    starts: Mapping[int, int],
    before: int,
) -> dict[int, list[Place]]:
    """Read the blocked deliveries after the ids in ``starts``, up to one that is later than the replay."""
    found: dict[int, list[Place]] = {key: [] for key in starts}
    rows = 1
    while starts:
        read = store.places_of(store.blocked_beside(destination_id, starts, rows))
        for key, places in read.items():
            found[key] += places
        starts = {
            key: places[-1].id
            for key, places in read.items()
            if len(places) == rows and places[-1].id < before and max(places) < replayed[key][-1]
        }
        rows *= 4
    return found


def _in_use(store: DeliveryStore, ids: Collection[int]) -> set[int]:
    rows = Delivery.objects.using(store.database.alias).values_list("id", flat=True)
    conditions = map(store.database.has_pk_in, chunks(sorted(ids)))
    return {pk for condition in conditions for pk in rows.filter(condition)}


def _split(ranges: Ranges, number: int) -> tuple[Ranges, Ranges]:
    """Return the ranges of the first ``number`` ids, and those of the others."""
    taken: Ranges = []
    others: Ranges = []
    for first, last in ranges:
        size = min(number, last - first + 1)
        number -= size
        if size:
            taken.append([first, first + size - 1])
        if first + size <= last:
            others.append([first + size, last])
    return taken, others


def _ids_in(ranges: Ranges) -> list[int]:
    return [pk for first, last in ranges for pk in range(first, last + 1)]
