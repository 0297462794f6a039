"""Convert between the name of a task and the topics of its messages.

A task is a Django task or a durable Celery task. Each of the two kinds is run by one built-in consumer.
A consumer task has no topics of its own, and is found through its consumer.
"""

from __future__ import annotations

from collections.abc import Collection
from contextlib import suppress
from typing import Final

from django.conf import settings
from django.db.models import Q

from django_outbox.conf import has_durable_setting, task_backends
from django_outbox.consumers.registry import all_consumers
from django_outbox.deliveries.destinations import has_deliveries
from django_outbox.exceptions import ImproperlyConfiguredOutbox
from django_outbox.messages.routing import (
    DJANGO_TASKS,
    DURABLE_CONSUMER,
    DURABLE_TASKS,
    TASK_CONSUMER,
    fitting_topic,
    pattern_regex,
)
from django_outbox.messages.task_kinds import task_kind
from django_outbox.models import Destination, DestinationKind

#: The start of the topics of each consumer that runs tasks.
_PREFIXES: Final = {TASK_CONSUMER: f"{DJANGO_TASKS}.", DURABLE_CONSUMER: f"{DURABLE_TASKS}."}


def runner_of(topic: str) -> str:
    """Return the name of the consumer that runs the calls with this topic, or "" if it is no task's."""
    return next((name for name, prefix in _PREFIXES.items() if topic.startswith(prefix)), "")


def all_calls_of(consumer: str) -> str:
    """Return the topic pattern of all calls that this consumer runs."""
    return f"{_PREFIXES[consumer]}#"


def is_call(*consumers: str) -> Q:
    """Return a filter for the messages or deliveries that call a task of these consumers, or of any."""
    return Q(
        *(Q(topic__startswith=_PREFIXES[it]) for it in consumers or _PREFIXES), _connector=Q.OR
    )


def _dotted_queues() -> list[str]:
    """Return the configured task queues whose name is several words of a topic, longest first."""
    backends = getattr(settings, "TASKS", {})
    names = {queue for alias in task_backends() for queue in backends[alias].get("QUEUES", ())}
    words = {fitting_topic(name) for name in names}
    return sorted((each for each in words if "." in each), key=lambda each: (-len(each), each))


def configured_task_consumers() -> tuple[str, ...]:
    """Return the consumers of the kinds of task that the settings turn on. The default is Django's."""
    if not has_durable_setting():
        return (TASK_CONSUMER,)
    return (TASK_CONSUMER, DURABLE_CONSUMER) if task_backends() else (DURABLE_CONSUMER,)


def patterns_of_task(name: str, *consumers: str) -> list[str]:
    """Return the topic patterns that match this task's messages in every queue, and no others.

    They are for the tasks of these consumers, or else of ``configured_task_consumers()``.
    """
    prefixes = {
        TASK_CONSUMER: [f"{DJANGO_TASKS}.{queue}" for queue in ("*", *_dotted_queues())],
        DURABLE_CONSUMER: [DURABLE_TASKS],
    }
    chosen = consumers or configured_task_consumers()
    return [f"{prefix}.{name}" for each in chosen for prefix in prefixes[each]]


def calls_task(name: str) -> Q:
    """Return a filter for the messages or deliveries that call the task with this name."""
    regexes = (Q(topic__regex=pattern_regex(it)) for it in patterns_of_task(name, TASK_CONSUMER))
    of_django = is_call(TASK_CONSUMER) & Q(*regexes, _connector=Q.OR)
    return Q(topic=f"{DURABLE_TASKS}.{name}") | of_django


def consumer_of_task(name: str) -> str:
    """Return the name of a consumer task's consumer, or "" if no such task gets deliveries."""
    return next((each.name for each in all_consumers() if each.task_name == name), "")


def destinations_of_tasks(names: Collection[str], using: str) -> list[Destination]:
    """Return the stored consumers of the consumer tasks with these names.

    A task that is no longer declared is found if its consumer had the task's name, as is the default.
    """
    if not (names and has_deliveries(using)):
        return []
    gone = set(names) - {each.name for each in all_consumers()} - set(_PREFIXES)
    consumers = Destination.objects.using(using).filter(kind=DestinationKind.CONSUMER)
    return list(consumers.filter(name__in={*map(consumer_of_task, names), *gone}))


def task_of(topic: str) -> str:
    """Return the name of the task that a topic or pattern stands for, or "" if it is not one task."""
    prefix, _, rest = topic.partition(".")
    name = rest if prefix == DURABLE_TASKS else ""
    if prefix == DJANGO_TASKS and "." in rest:
        queue = next((each for each in _dotted_queues() if rest.startswith(f"{each}.")), None)
        name = rest.removeprefix(f"{queue or rest.partition('.')[0]}.")
    return "" if "*" in name or "#" in rest else name


def queue_in_topic(topic: str) -> str:
    """Return the queue that the topic of a Django task names, or "" for any other topic."""
    prefix, _, rest = topic.partition(".")
    return rest.removesuffix(f".{task_of(topic)}") if prefix == DJANGO_TASKS else ""


def declared_durable_tasks() -> set[str]:
    """Return the names of the durable tasks that this process has loaded, except for Celery's own."""
    if has_durable_setting():
        with suppress(ImproperlyConfiguredOutbox):  # The system checks report it.
            return task_kind(DURABLE_CONSUMER).declared_names()
    return set()
