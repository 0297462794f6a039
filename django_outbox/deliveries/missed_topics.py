"""Find the consumers of a receiver that miss the project's own events, because ``SEND_TO`` takes them.

With the durable inbox, the settings do not say whether a consumer is meant for the project's own events or
for those of other services. Only an event that the project has enqueued shows that it may miss some.
"""

from __future__ import annotations

from collections.abc import Mapping

from django_outbox.conf import outbox_settings
from django_outbox.consumers.registry import Consumer, consumers_for, registry_problems
from django_outbox.messages.routing import task_for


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
    called = set()
    for queue in route.publishers:
        tasks = send_to[queue]
        # A list of patterns instead of a mapping sends plain events, which name no task.
        task = task_for(tasks, topic) if isinstance(tasks, Mapping) else None
        if task is not None:
            called.add(task)
    return [
        consumer
        for consumer in consumers_for(topic)
        if consumer.name not in called and consumer.task_name not in called
    ]
