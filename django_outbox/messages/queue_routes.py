"""Convert the ``SEND_TO`` setting to routes.

An event goes to every queue of ``SEND_TO`` that has a matching pattern, but it uses only the first
matching route. Topics that several queues want therefore need routes of their own.

``SEND_TO`` and ``RECEIVE_FROM`` are two settings, because a worker must never guess whether a queue is
its own.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import replace
from functools import lru_cache

from django_outbox.messages.routing import Route, covers, intersection


def queues_by_pattern(send_to: Mapping[str, Collection[str]]) -> dict[str, list[str]]:
    """Return the queues for each pattern, ordered so that a topic's first match has all its queues."""
    patterns: list[str] = []
    for queue_patterns in send_to.values():
        shared = []
        for pattern in queue_patterns:
            for earlier in patterns:
                shared += intersection(pattern, earlier)
        patterns = list(dict.fromkeys([*patterns, *queue_patterns, *shared]))
    queues = {}
    for pattern in patterns:
        queues[pattern] = [name for name, wanted in send_to.items() if covers(wanted, pattern)]
    most_queues_first = sorted(queues, key=lambda pattern: -len(queues[pattern]))
    return {pattern: queues[pattern] for pattern in most_queues_first}


@lru_cache(maxsize=4096)
def first_matches(pattern: str, rules: tuple[str, ...]) -> list[tuple[int, str]]:
    """Return the position of each rule that is the first match for a part of the pattern, and that part."""
    return [
        (position, part)
        for position, rule in enumerate(rules)
        for part in intersection(pattern, rule)
        if not covers(rules[:position], part)
    ]


def with_queues(
    routes: Iterable[Route],
    queues: Mapping[str, list[str]],
    local: Collection[str],
    database: Sequence[str] = (),
) -> list[Route]:
    """Return the routes, each preceded by copies that send some of its topics to their queues.

    :param queues: The result of ``queues_by_pattern()``.
    :param local: The publishers for this project's consumers. The queues replace one that is alone in
        its route, because the topic may have no consumer here, or one that reads the queue.
    :param database: Those of them that create deliveries. The route keeps such a one as its ``own_publisher``.
    """
    merged: list[Route] = []

    def is_routed(pattern: str) -> bool:
        return covers([route.pattern for route in merged], pattern)

    def add(route: Route, pattern: str, aliases: Iterable[str], own: str = "") -> None:
        first, *others = dict.fromkeys(aliases)
        if not is_routed(pattern):
            copy = replace(route, pattern=pattern, publisher=first, other_publishers=tuple(others))
            merged.append(replace(copy, own_publisher=own))

    for route in routes:
        if is_routed(route.pattern):
            merged.append(route)  # A system check reports that it is never used.
            continue
        for pattern, names in queues.items():
            kept = () if names and route.target in local else route.publishers
            own = route.target if not kept and route.target in database else ""
            for part in intersection(route.pattern, pattern):
                add(route, part, (*kept, *names), own)
        add(route, route.pattern, route.publishers)
    for pattern, names in queues.items():
        if names:
            add(Route(pattern), pattern, names, database[0] if database else "")
    return merged


def ordered_in(routes: Sequence[Route], queues: Collection[str]) -> list[Route]:
    """Return the routes, with one target for all those that share a queue but differ in their publishers.

    A relay publishes each target by itself. So an event for two queues could overtake an earlier event of
    its aggregate that goes to only one of them.
    """
    mixed = set()
    for queue in queues:
        combinations = {route.publishers for route in routes if queue in route.publishers}
        if len(combinations) > 1:
            mixed.add(queue)
    shared = [route for route in routes if mixed.intersection(route.publishers)]
    target = " + ".join(dict.fromkeys(alias for route in shared for alias in route.publishers))
    return [replace(route, shared_target=target) if route in shared else route for route in routes]
