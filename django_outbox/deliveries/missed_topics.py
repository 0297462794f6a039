"""Find the consumers of a receiver that miss the project's own events, because ``SEND_TO`` takes them.

With the durable inbox, the settings do not say whether a consumer is meant for the project's own events or
for those of other services. Only an event that the project has enqueued shows that it may miss some.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from django_outbox.conf import outbox_settings
from django_outbox.consumers.registry import Consumer, consumers_for, registry_problems
from django_outbox.messages.routing import matches


def may_miss_topics() -> bool:
    """Return whether the project has both the durable inbox and ``SEND_TO``."""
    celery = outbox_settings().celery
    return celery.durable_inbox and bool(celery.send_to)


def consumers_that_miss(topic: str) -> list[Consumer]:
    """Return the consumers that handle the topic, but do not get the project's own events of it."""
    settings = outbox_settings()
    send_to = settings.celery.send_to
    route = settings.routes.route_for(topic)
    if route is None or not send_to.keys() >= set(route.publishers) or registry_problems():
        return []
    called = {_called_task(send_to[queue], topic) for queue in route.publishers} - {None}
    return [each for each in consumers_for(topic) if called.isdisjoint((each.name, each.task_name))]


def _called_task(entry: Iterable[str], topic: str) -> str | None:
    if not isinstance(entry, Mapping):
        return None
    return next((task for pattern, task in entry.items() if matches(pattern, topic)), None)
