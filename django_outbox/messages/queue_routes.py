"""Merge ``SEND_TO``, in which every matching queue counts, into routes, of which only the first does."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import replace

from django_outbox.messages.routing import Route, covers, intersection


def queues_by_pattern(send_to: Mapping[str, Collection[str]]) -> dict[str, list[str]]:
    """Return patterns in such an order that a topic's first match has all the queues that name it."""
    patterns: list[str] = []
    for own in send_to.values():
        shared = [part for it in own for other in patterns for part in intersection(it, other)]
        patterns = list(dict.fromkeys([*patterns, *own, *shared]))
    queues = {it: [name for name, own in send_to.items() if covers(own, it)] for it in patterns}
    return dict(sorted(queues.items(), key=lambda entry: -len(entry[1])))


def with_queues(
    routes: Iterable[Route], queues: Mapping[str, list[str]], local: Collection[str]
) -> list[Route]:
    """Return the routes, each preceded by copies that send some of its topics to their queues.

    :param queues: The result of ``queues_by_pattern()``.
    :param local: The publishers for this project's consumers. The queues replace one that is alone in
        its route, because the topic may have no consumer here, or one that reads the queue.
    """
    merged: list[Route] = []

    def is_routed(pattern: str) -> bool:
        return covers([each.pattern for each in merged], pattern)

    def add(route: Route, pattern: str, aliases: Iterable[str]) -> None:
        first, *others = dict.fromkeys(aliases)
        if not is_routed(pattern):
            copy = replace(route, pattern=pattern, publisher=first, other_publishers=tuple(others))
            merged.append(copy)

    for route in routes:
        if is_routed(route.pattern):
            merged.append(route)  # A system check reports that it is never used.
            continue
        for pattern, names in queues.items():
            kept = () if names and route.target in local else route.publishers
            for part in intersection(route.pattern, pattern):
                add(route, part, (*kept, *names))
        add(route, route.pattern, route.publishers)
    for pattern, names in queues.items():
        if names:
            add(Route(pattern), pattern, names)
    return merged


def ordered_in(routes: Sequence[Route], queues: Collection[str]) -> list[Route]:
    """Return the routes, with one target for all those that share a queue but differ in their publishers.

    A relay publishes each target by itself. So an event for two queues could overtake an earlier event of
    its aggregate that goes to only one of them.
    """
    mixed = {
        queue
        for queue in queues
        if len({each.publishers for each in routes if queue in each.publishers}) > 1
    }
    shared = [each for each in routes if mixed.intersection(each.publishers)]
    target = " + ".join(dict.fromkeys(alias for each in shared for alias in each.publishers))
    return [replace(each, shared_target=target) if each in shared else each for each in routes]
