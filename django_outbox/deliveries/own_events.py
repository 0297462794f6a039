"""Give this project's consumers the events that ``SEND_TO`` sends to other services.

In the settings, the route of such an event has only its queues, so a project that just sends creates no deliveries.
If a consumer handles one of the route's topics, the route gets the database publisher too. Relays decide that by
the stored consumers, because their own code may be older than that of the workers.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import lru_cache

from django.db import connections

from django_outbox.conf import OutboxSettings, outbox_settings
from django_outbox.consumers.registry import (
    all_consumers,
    consumer_named,
    is_registered,
    registry_problems,
)
from django_outbox.databases import outbox_alias
from django_outbox.databases.features import uses_sql
from django_outbox.messages.queue_routes import first_matches, ordered_in
from django_outbox.messages.routing import Route, Routes, may_subscribe


def declared_routes() -> Routes:
    """Return the routes that relays use once the consumers in this process's code are stored."""
    settings = outbox_settings()
    if not settings.routes.may_gain_consumers or registry_problems():
        return settings.routes
    if not uses_sql(connections[outbox_alias()]):
        return settings.routes
    return routes_for(settings, {each.name: each.patterns for each in all_consumers()})


def routes_for(settings: OutboxSettings, consumers: Mapping[str, Sequence[str]]) -> Routes:
    """Return the routes for a project with these consumers, whose topic patterns are given by name."""
    routes = settings.routes
    patterns = tuple(route.pattern for route in routes.routes)
    handled = set()
    for name, wanted in consumers.items():
        for pattern in wanted:
            for position, part in first_matches(pattern, patterns):
                route = routes.routes[position]
                if not (route.own_publisher and may_subscribe(route.pattern, pattern)):
                    continue
                if may_subscribe(pattern, part) and not comes_through_queue(name, part, route):
                    handled.add(route)
    if not handled:
        return routes
    return _with_own_publisher(routes, frozenset(handled), tuple(settings.celery.send_to))


@lru_cache(maxsize=16)
def _with_own_publisher(
    routes: Routes, handled: frozenset[Route], queues: tuple[str, ...]
) -> Routes:
    extended = []
    for route in routes.routes:
        if route in handled:
            others = (*route.other_publishers, route.own_publisher)
            extended.append(replace(route, other_publishers=others, own_publisher=""))
        else:
            extended.append(route)
    # Each queue and consumer keeps the order of an aggregate, whichever routes its topics have.
    own_publishers = {route.own_publisher for route in handled}
    return Routes(tuple(ordered_in(extended, {*queues, *own_publishers})))


def comes_through_queue(consumer: str, pattern: str, route: Route) -> bool:
    """Return whether a dict in ``SEND_TO`` sends all these topics of the route to the consumer's own task."""
    return any(all(calls) for calls in calls_by_queue(consumer, pattern, route))


def calls_by_queue(consumer: str, pattern: str, route: Route) -> list[list[bool]]:
    """Return, for each queue of the route and each of its tasks for these topics, whether that is the consumer."""
    names = {consumer}
    if is_registered(consumer):
        declared = consumer_named(consumer)
        names = {consumer, declared.task_name} if declared.is_celery_task else set()
    found = []
    for alias in route.publishers:
        tasks = outbox_settings().celery.send_to.get(alias)
        if isinstance(tasks, Mapping):  # The tasks behind a list are another service's.
            called = list(tasks.values())
            found.append([called[at] in names for at, _ in first_matches(pattern, tuple(tasks))])
    return [calls for calls in found if calls]
