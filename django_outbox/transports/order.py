"""Refuse an ordered queue of a broker whose later events are meant to wait for a dead letter.

Only deliveries can do that. When ``outbox_consume`` dead-letters a broker's message, its partition goes on.
"""

from __future__ import annotations

from collections.abc import Iterable
from itertools import product

from django.core import checks

from django_outbox.conf import outbox_settings
from django_outbox.consumers.registry import Consumer
from django_outbox.messages.queue_routes import first_matches
from django_outbox.messages.routing import DJANGO_TASKS, Ordering, Route, covers, intersection
from django_outbox.transports.queues import ConsumedQueue


def passed_dead_letters(queue: ConsumedQueue, consumers: Iterable[Consumer]) -> checks.Error | None:
    """Return an error if one of these consumers may rely on later events waiting for its dead letters."""
    if not queue.promises_order:
        return None
    handled = [
        pattern
        for consumer in queue.readers(consumers)
        if not (consumer.runs_tasks or consumer.drop_stale)
        for pattern in consumer.patterns
    ]
    received = {
        part
        for pattern, bound in product(handled, queue.patterns or ["#"])
        for part in intersection(pattern, bound)
    }
    blocking = sorted(filter(_waits_for_dead_letters, received))
    if not blocking:
        return None
    return checks.Error(
        f"outbox_consume cannot make later events wait for a dead letter of the queue {queue.name!r}."
        " They would be handled without it, and a requeue would run it after them.",
        hint='If your consumers can cope with that, add "on_dead": "pass" to the routes of these topics in'
        f' OUTBOX["ROUTES"]: {", ".join(blocking)}. If you have no routes yet, end the list with ("#", {{}}),'
        " which keeps the route of all other topics. If your consumers cannot cope, read the queue with"
        " RECEIVE_FROM, which needs RabbitMQ and Celery.",
        id="django_outbox.E226",
    )


def _waits_for_dead_letters(pattern: str) -> bool:
    routes = (*outbox_settings().routes.routes, Route("#"))  # A receiver needs no routes.
    for position, part in first_matches(pattern, tuple(route.pattern for route in routes)):
        route = routes[position]
        is_event = not covers([f"{DJANGO_TASKS}.#"], part)
        if is_event and route.blocks_when_dead and route.ordering is not Ordering.NONE:
            return True
    return False
