"""System checks that this project's consumers get the topics in ``SEND_TO``, and get them once."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

from django.core import checks
from django.core.checks import CheckMessage, Error

from django_outbox.conf import local_publishers, outbox_settings
from django_outbox.consumers.registry import Consumer, all_consumers, registry_problems
from django_outbox.messages.routing import Kind, Route, covers, intersection, may_subscribe


def check_consumers(**kwargs: Any) -> Iterator[CheckMessage]:
    """Report each consumer that ``SEND_TO`` takes a topic from, or gives it a second time."""
    if not outbox_settings().celery.send_to or registry_problems():
        return
    for consumer in all_consumers():
        for pattern in consumer.patterns:
            # The last route is the widest, so its correction often covers the others.
            by_level = {problem.level: problem for problem in _problems(consumer, pattern)}
            yield from by_level.values()


def misses_own_events(consumer: Consumer, topic: str) -> bool:
    """Return whether ``W360`` applies to this topic of the consumer, and is not silenced."""
    found = _problems(consumer, topic)
    return any(each.id == "django_outbox.W360" and not each.is_silenced() for each in found)


def _problems(consumer: Consumer, pattern: str) -> Iterator[CheckMessage]:
    settings = outbox_settings()
    send_to, local = settings.celery.send_to, local_publishers(settings.publishers)
    routes = settings.routes.routes
    # Its events may all come from other services, which the settings do not say.
    may_receive = settings.celery.durable_inbox and not consumer.runs_tasks
    for position, part in _first_matches(pattern, [each.pattern for each in routes]):
        route = routes[position]
        if not may_subscribe(route.pattern, pattern):
            continue
        queues = [each for each in route.publishers if each in send_to]
        is_called = [list(_calls(consumer, part, send_to[each])) for each in queues]
        if len(queues) == len(route.publishers) and not any(map(all, is_called)):
            report = own_events_missed if may_receive else topic_taken
            yield report(consumer.name, part, route)
        elif set(local) & set(route.publishers) and any(map(any, is_called)):
            yield topic_doubled(consumer.name, part)


def _calls(
    consumer: Consumer, pattern: str, tasks: Mapping[str, str] | tuple[str, ...]
) -> Iterator[bool]:
    """Yield, for each of a queue's tasks that gets a topic of the pattern, whether it is the consumer."""
    if isinstance(tasks, tuple):  # The tasks are another service's.
        yield False
        return
    names = list(tasks.values())
    for position, _ in _first_matches(pattern, list(tasks)):
        yield consumer.is_celery_task and names[position] in (consumer.name, consumer.task_name)


def _first_matches(pattern: str, rules: list[str]) -> Iterator[tuple[int, str]]:
    """Yield the position of each rule that is the first match for a part of the pattern, and that part."""
    for position, rule in enumerate(rules):
        for part in intersection(pattern, rule):
            if not covers(rules[:position], part):
                yield position, part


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


def own_events_missed(consumer: str, pattern: str, route: Route) -> checks.Warning:
    return checks.Warning(
        f"The consumer {consumer!r} handles {pattern!r}, but would miss this project's own events of"
        " these topics, because OUTBOX['CELERY']['SEND_TO'] sends them only to other services.",
        hint="If it is meant only for received events, narrow its topics or the patterns in SEND_TO. If"
        " they must overlap, and no consumer needs the project's own events of such a topic, add"
        " 'django_outbox.W360' to SILENCED_SYSTEM_CHECKS. Otherwise it needs a route, and then"
        f" outbox_replay --consumer {consumer} --all for any events that it has missed."
        f" {_route_for_both(pattern, route)}",
        id="django_outbox.W360",
    )


def topic_doubled(consumer: str, pattern: str) -> Error:
    return Error(
        f"The consumer {consumer!r} would get {pattern!r} twice: through its task's topics, and"
        " through OUTBOX['CELERY']['SEND_TO'].",
        hint="Remove these topics from the task. If it then has none, and manage.py outbox_consumers"
        f" lists it with 0 open and 0 dead, run manage.py outbox_consumers --remove {consumer}.",
        id="django_outbox.E218",
    )
