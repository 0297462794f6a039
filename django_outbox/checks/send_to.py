"""System checks that this project's consumers get the topics in ``SEND_TO``, and get them once."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from django.core.checks import CheckMessage, Error

from django_outbox.conf import (
    DATABASE_PUBLISHER,
    LOCAL_PUBLISHER,
    local_publishers,
    outbox_settings,
)
from django_outbox.consumers.registry import Consumer, all_consumers, registry_problems
from django_outbox.databases import supports_deliveries
from django_outbox.deliveries.own_events import calls_by_queue
from django_outbox.messages.queue_routes import first_matches
from django_outbox.messages.routing import Kind, Route, may_subscribe


def check_consumers(**kwargs: Any) -> Iterator[CheckMessage]:
    """Report each consumer that ``SEND_TO`` takes a topic from, or gives it a second time."""
    if not outbox_settings().celery.send_to or registry_problems():
        return
    for consumer in all_consumers():
        for pattern in consumer.patterns:
            # The last route is the widest, so its correction often covers the others.
            by_id = {problem.id: problem for problem in _problems(consumer, pattern)}
            yield from by_id.values()


def _problems(consumer: Consumer, pattern: str) -> Iterator[CheckMessage]:
    settings = outbox_settings()
    local = set(local_publishers(settings.publishers))
    routes = settings.routes.routes
    for position, part in first_matches(pattern, tuple(each.pattern for each in routes)):
        route = routes[position]
        if not may_subscribe(route.pattern, pattern):
            continue
        is_called = calls_by_queue(consumer.name, part, route)
        if local.intersection(route.publishers):
            if any(map(any, is_called)):
                yield topic_doubled(consumer.name, part)
            continue
        has_only_queues = set(route.publishers) <= settings.celery.send_to.keys()
        if has_only_queues and not any(map(all, is_called)) and _needs_a_route(consumer):
            yield topic_taken(consumer.name, part, route)


def _needs_a_route(consumer: Consumer) -> bool:
    """Return whether the relay cannot give the consumer the topics of ``SEND_TO`` by itself."""
    settings = outbox_settings()
    backends = {config.backend for config in settings.publishers.values()}
    if LOCAL_PUBLISHER in backends or not supports_deliveries():
        return True
    # Its events may all come from other services, which the settings do not say.
    may_receive = settings.celery.receives_from_others and not consumer.runs_tasks
    return DATABASE_PUBLISHER not in backends and not may_receive


def _route_for_both(pattern: str, route: Route) -> str:
    """Return the advice on how to send these topics to the project's consumers too."""
    settings = outbox_settings()
    internal = {each.publisher for each in settings.routes.routes if each.kind is not Kind.EVENT}
    local = [each for each in local_publishers(settings.publishers) if each not in internal]
    aliases = [*route.publishers, local[0] if local else "default"]
    options: dict[str, object] = {"publisher": aliases}
    if route.ordering is not Route.ordering:
        options["ordering"] = route.ordering.value
    if route.on_dead is not Route.on_dead:
        options["on_dead"] = route.on_dead.value
    return (
        f"If you wrote a route for these topics, set its 'publisher' to {aliases!r}, and run"
        " migrate. Otherwise, add this line at the end of the settings, and run migrate:"
        f" OUTBOX.setdefault('ROUTES', [('#', {{}})]).insert(0, {(pattern, options)!r})"
    )


def topic_taken(consumer: str, pattern: str, route: Route) -> Error:
    return Error(
        f"The consumer {consumer!r} handles {pattern!r}, but would miss events that"
        " OUTBOX['CELERY']['SEND_TO'] sends only to other tasks.",
        hint=_route_for_both(pattern, route),
        id="django_outbox.E217",
    )


def topic_doubled(consumer: str, pattern: str) -> Error:
    return Error(
        f"The consumer {consumer!r} would get {pattern!r} twice: through its task's topics, and"
        " through OUTBOX['CELERY']['SEND_TO'].",
        hint="Remove these topics from the task. If it then has none, and manage.py outbox_consumers"
        f" lists it with 0 open and 0 dead, run manage.py outbox_consumers --remove {consumer}.",
        id="django_outbox.E218",
    )
