"""Convert between the name of a Django task and the topics of its messages."""

from __future__ import annotations

from django.conf import settings

from django_outbox.conf import task_backends
from django_outbox.messages.routing import DJANGO_TASKS, fitting_topic


def _dotted_queues() -> list[str]:
    """Return the configured task queues whose name is several words of a topic, longest first."""
    backends = getattr(settings, "TASKS", {})
    names = {queue for alias in task_backends() for queue in backends[alias].get("QUEUES", ())}
    words = {fitting_topic(name) for name in names}
    return sorted((each for each in words if "." in each), key=lambda each: (-len(each), each))


def patterns_of_task(name: str) -> list[str]:
    """Return the topic patterns that match this task's messages in every queue, and no others."""
    return [f"{DJANGO_TASKS}.{queue}.{name}" for queue in ("*", *_dotted_queues())]


def task_of(topic: str) -> str:
    """Return the name of the task that a topic or pattern stands for, or "" if it is not one task."""
    prefix, _, rest = topic.partition(".")
    if prefix != DJANGO_TASKS:
        return ""
    queue = next((each for each in _dotted_queues() if rest.startswith(f"{each}.")), None)
    name = rest.removeprefix(f"{queue or rest.partition('.')[0]}.") if "." in rest else ""
    return "" if "*" in name or "#" in rest else name
