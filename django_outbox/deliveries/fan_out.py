"""Create the deliveries of published messages: one for each message and destination.

This step is called the fan-out. Repeating it for the same messages creates no duplicates.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping
from contextlib import AbstractContextManager
from contextvars import ContextVar
from functools import cache, partial
from hashlib import blake2b
from typing import Final, NamedTuple

from django_outbox.conf import outbox_settings
from django_outbox.consumers.registry import consumer_named, is_registered
from django_outbox.context import fitted
from django_outbox.databases import outbox_alias, set_to
from django_outbox.deliveries.limits import task_name
from django_outbox.deliveries.store import Lane
from django_outbox.deliveries.table import NewDelivery
from django_outbox.deliveries.vendors import store_for
from django_outbox.messages import Message
from django_outbox.messages.received import ReceivedMessage
from django_outbox.messages.routing import (
    DJANGO_TASKS,
    DURABLE_CONSUMER,
    DURABLE_TASKS,
    TASK_CONSUMERS,
    OnDead,
    Ordering,
    Route,
    niceness_of,
)
from django_outbox.models import Destination, DestinationKind
from django_outbox.tenants import tenant_of

_DEFAULT_ROUTE: Final = Route("#")
_TASKS: Final = (f"{DJANGO_TASKS}.", f"{DURABLE_TASKS}.")
#: The size of the column ``Delivery.queue``.
QUEUE_LENGTH: Final = 100
#: The field of a durable call's payload which says that whoever stored the call sends its envelope.
OFFERED: Final = "offered"


class _Relayed(NamedTuple):
    alias: str
    lanes: set[Lane]


_relayed: ContextVar[_Relayed | None] = ContextVar("django_outbox_relayed", default=None)


def relaying(alias: str, lanes: set[Lane]) -> AbstractContextManager[None]:
    """Within the block, create deliveries in the database ``alias``.

    A relay uses this so that deliveries are stored in the database whose outbox it reads. The lanes in
    which consumers get any are added to ``lanes``.
    """
    return set_to(_relayed, _Relayed(alias, lanes))


def fan_out_alias() -> str:
    """Return the alias of the database in which to create deliveries.

    This is the database that the running relay reads, or else the outbox's database.
    """
    relayed = _relayed.get()
    return relayed.alias if relayed else outbox_alias()


def note_lanes(rows: Iterable[NewDelivery], names: Mapping[int, str]) -> None:
    """Tell the running relay, if there is one, of these new deliveries. ``names`` has their consumers by id."""
    relayed = _relayed.get()
    if relayed:
        relayed.lanes.update(lanes_with(rows, names, since=0))


def lanes_with(rows: Iterable[NewDelivery], names: Mapping[int, str], *, since: int) -> list[Lane]:
    """Return the lanes of those new deliveries whose destinations have a name in ``names``.

    ``since`` is the time from which they are due, in microseconds since 1970.
    """
    keys = {(row.destination_id, row.queue, row.niceness, row.limited_task) for row in rows}
    return [
        Lane(destination_id, names[destination_id], queue, niceness, 0.0, since, task)
        for destination_id, queue, niceness, task in sorted(keys)
        if destination_id in names
    ]


def fan_out(
    pairs: Iterable[tuple[Message, Iterable[int]]], *, using: str | None = None
) -> list[NewDelivery]:
    """Create a delivery for each message and each of its destinations, and notify idle workers.

    Deliveries that already exist are left unchanged.

    :param pairs: Each message as it was read from the outbox, with the ids of its destinations.
        Messages of one aggregate are delivered in the order given here.
    :param using: The database alias. The default is the result of ``fan_out_alias()``.
    :returns: The deliveries, including those that already existed.
    """
    alias = using or fan_out_alias()
    rows = new_deliveries(pairs, alias)
    if rows:
        store_for(alias).insert(rows)
    return rows


def new_deliveries(pairs: Iterable[tuple[Message, Iterable[int]]], alias: str) -> list[NewDelivery]:
    """Return the deliveries that ``fan_out()`` would insert into the database ``alias``."""
    routes = outbox_settings().routes
    runs_tasks = cache(partial(_runs_tasks, alias))
    has_limits: dict[str, bool] = {}
    rows: list[NewDelivery] = []
    for message, destination_ids in pairs:
        # The aggregate of a task is its lock or its order header, to which the route's options do not apply.
        route = None if message.topic.startswith(_TASKS) else routes.route_for(message.topic)
        if route is None and message.is_received:  # A receiver needs no route for these topics.
            route = _DEFAULT_ROUTE
        key = _ordering_key_of(message, route)
        blocks_when_dead = key is not None and route is not None and route.on_dead is OnDead.BLOCK
        queue, niceness, limited_task, is_offered = _placement_of(message, has_limits)
        size = len(message.body)
        for destination_id in destination_ids:
            row = NewDelivery(
                destination_id,
                message.id,
                message.topic,
                size,
                queue,
                niceness,
                key,
                blocks_when_dead,
                limited_task if limited_task and runs_tasks(destination_id) else "",
                is_offered,
            )
            rows.append(row)
    return rows


def ordering_key_of(message: Message) -> int | None:
    """Return the ordering key that the deliveries of an event get, or None if they are unordered."""
    return _ordering_key_of(message, outbox_settings().routes.route_for(message.topic))


def _ordering_key_of(message: Message, route: Route | None) -> int | None:
    # A received event stays ordered, because its sender may rely on that. E371 reports the option.
    may_overtake = route and route.ordering is Ordering.NONE and not message.is_received
    if may_overtake or not message.is_ordered:
        return None
    if isinstance(message, ReceivedMessage):
        # Another service's aggregate may have the same name as one of ours, or as a third service's.
        owner = (message.source, tenant_of(message))
        return ordering_key(message.aggregate_type, message.aggregate_id, *owner)
    return ordering_key(message.aggregate_type, message.aggregate_id)


def ordering_key(aggregate_type: str, aggregate_id: str, *owner: str | None) -> int:
    """Return the 64-bit hash of an aggregate that is stored in ``Delivery.ordering_key``.

    The hash function must never change, because the result is stored. If two aggregates have the
    same hash, their deliveries wait for each other unnecessarily, which is harmless.
    """
    name = json.dumps([aggregate_type, aggregate_id, *owner]).encode()
    return int.from_bytes(blake2b(name, digest_size=8).digest(), signed=True)


def stored_queue(name: str) -> str:
    """Return the name of a Django task queue, shortened if necessary to fit ``Delivery.queue``."""
    return fitted(name, QUEUE_LENGTH)


def _runs_tasks(alias: str, destination_id: int) -> bool:
    """Return whether the destination runs tasks. Their limits do not apply to a publisher of them."""
    runner = Destination.objects.using(alias).filter(
        pk=destination_id, kind=DestinationKind.CONSUMER, name__in=TASK_CONSUMERS
    )
    return runner.exists()


class _Placement(NamedTuple):
    """The values that decide in which lane a delivery waits."""

    queue: str = ""
    niceness: int = 0
    limited_task: str = ""
    """The name of the task if it has a limit, which gives it lanes of its own."""
    is_offered: bool = False


def _placement_of(message: Message, has_limits: dict[str, bool]) -> _Placement:
    """Read the placement from an event or a task's call. ``has_limits`` is a cache, by topic."""
    if not message.topic.startswith(_TASKS):
        return _Placement(niceness=-message.priority)
    call = json.loads(message.body)
    queue = call.get("queue_name") if isinstance(call, dict) else None
    if not isinstance(queue, str):
        return _Placement(niceness=niceness_of(call))
    is_limited = "max_rate" in call or "max_concurrency" in call
    if message.topic.startswith(f"{DURABLE_TASKS}."):  # Only the deployed code has its limits.
        if message.topic not in has_limits:
            has_limits[message.topic] = _is_limited_in_code(message)
        is_limited = has_limits[message.topic]
    limited_task = task_name(call) if is_limited else ""
    is_offered = call.get(OFFERED) is True
    return _Placement(stored_queue(queue), niceness_of(call), limited_task, is_offered)


def _is_limited_in_code(call: Message) -> bool:
    if not is_registered(DURABLE_CONSUMER):
        return False
    return bool(consumer_named(DURABLE_CONSUMER).options_for(call).limits)
