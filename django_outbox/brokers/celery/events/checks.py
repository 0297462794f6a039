"""System checks for events that would never reach their Celery task, or that its broker can lose.

Importing this module does not import Celery. Only deployment checks load the task modules, because a
project without ``APP`` may be able to import them only in its workers.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass
from difflib import get_close_matches
from fnmatch import fnmatchcase
from typing import Any, Final

from django.apps import apps
from django.core import checks
from django.core.checks import CheckMessage

from django_outbox.brokers.celery.checks import outbox_app
from django_outbox.conf import (
    celery_app_path,
    outbox_settings,
)
from django_outbox.consumers.registry import all_consumers, registry_problems
from django_outbox.event_types.registry import all_event_types
from django_outbox.exceptions import ImproperlyConfiguredOutbox
from django_outbox.messages.routing import EVENT_KINDS, covers, matches, overlap
from django_outbox.parts import has_celery_publisher
from django_outbox.publishers.registry import all_brokers, is_own_transport

_CURE: Final = (
    "set OUTBOX['CELERY']['APP'], call add_periodic_tasks(app), give each consumer task its topics,"
    " and remove the CeleryPublisher or SEND_TO. See docs/howto/celery-publisher.md."
)


@dataclass(frozen=True, slots=True)
class _Publisher:
    """A ``CeleryPublisher`` in the settings."""

    alias: str
    tasks: Mapping[str, str]
    queue: str
    app: Any
    """Its ``APP``, or None if it has connection options instead."""

    @property
    def has_own_queue(self) -> bool:
        """Return whether this project has added the publisher's queue to those of its workers."""
        from django_outbox.brokers.celery.events.queues import added

        app = self.app or _current_app()
        app.conf.get("task_queues")  # Queues are added when the configuration is loaded.
        return any(self.queue in it.needed for each, it in list(added.items()) if each == app)

    @property
    def has_unknown_queue(self) -> bool:
        """Return whether the publisher has a ``QUEUE`` that its ``APP`` does not configure."""
        from django_outbox.brokers.celery.events.queues import configured_queues

        with suppress(Exception):  # A worker reports invalid queues.
            return bool(self.app and self.queue) and self.queue not in configured_queues(self.app)
        return False

    @property
    def seems_local(self) -> bool:
        """Return whether the tasks seem to be this project's, without loading them."""
        packages = {name for each in apps.get_app_configs() for name in (each.label, each.name)}
        prefixes = tuple(f"{name}." for name in packages)
        return self.has_own_queue or any(each.startswith(prefixes) for each in self.tasks.values())


def _publishers() -> Iterator[_Publisher]:
    if has_celery_publisher():
        with suppress(ImportError):  # The check of the publishers reports that Celery is missing.
            from django_outbox.brokers.celery.events.publisher import configured_publishers

            for alias, options, app in configured_publishers():
                yield _Publisher(alias, options.tasks, options.queue, app)


def _current_app() -> Any:
    from celery import current_app

    return current_app


def _loaded_tasks(app: Any) -> Mapping[str, Any]:
    """Return the tasks that a worker of this app would have, or {} if they cannot be imported."""
    from django_outbox.brokers.celery import compat

    try:
        compat.import_task_modules(app)
    except Exception:  # A worker reports this error.
        return {}
    return dict(app.tasks)


def _is_consumer(task: Any) -> bool:
    from django_outbox.brokers.celery.task import ConsumerMixin

    return isinstance(task, ConsumerMixin)


def _gets_deliveries(task: Any) -> bool:
    return bool(celery_app_path()) and _is_consumer(task) and bool(task.topics)


def _driver_of(app: Any) -> str:
    """Return the kind of the app's broker, such as "redis", or "" if it uses none or cannot load it."""
    with suppress(Exception):  # The broker's client library may be missing.
        if app.conf.broker_write_url and not app.conf.task_always_eager:
            return str(app.connection_for_write().transport.driver_type)
    return ""


# The checks that load no tasks.


def check_publishers(**kwargs: Any) -> Iterator[CheckMessage]:
    """Report entries of ``TASKS`` that get no events, unread queues and eager mode."""
    for publisher in _publishers():
        yield from _hidden_patterns(publisher)
        yield from _mistaken_entries(publisher.alias, publisher.queue, publisher.tasks)
        if publisher.app is not None and publisher.seems_local:
            if publisher.has_unknown_queue:
                yield events_unread(publisher.alias, publisher.queue)
            if publisher.app.conf.task_always_eager:
                yield eager_mode_ignored(publisher.alias)
    celery = outbox_settings().celery
    for queue in celery.plain_queues:
        yield from _mistaken_entries(queue, queue, dict.fromkeys(celery.send_to[queue], ""))


def _hidden_patterns(publisher: _Publisher) -> Iterator[CheckMessage]:
    earlier: dict[str, str] = {}
    for pattern, name in publisher.tasks.items():
        rivals = [each for each, it in earlier.items() if it != name and overlap(each, pattern)]
        if rivals and covers(earlier, pattern) and not _has_own_topics(name):
            yield pattern_never_used(publisher.alias, pattern, name, rivals[0])
        earlier[pattern] = name


def _has_own_topics(task: str) -> bool:
    """Return whether the named task gets deliveries, and so needs no publisher."""
    return not registry_problems() and any(each.task_name == task for each in all_consumers())


def _mistaken_entries(alias: str, queue: str, tasks: Mapping[str, str]) -> Iterator[CheckMessage]:
    """Report entries that are swapped, or whose pattern misses the topics that it seems to mean.

    A topic needs no event type, so it is not enough that a pattern matches no declared topic.
    The patterns of a list in ``SEND_TO`` have empty names in ``tasks``.
    """
    topics = sorted({each.topic for each in all_event_types()})
    for pattern, name in tasks.items():
        is_used = any(matches(pattern, topic) for topic in topics)
        if _has_wildcard(name):
            yield entry_swapped(alias, pattern, name)
        elif _has_wildcard(queue) and not (is_used or _has_wildcard(pattern)):
            yield entry_swapped(alias, pattern, queue)
        elif name in topics and not is_used:  # A task may be named like a topic.
            yield pattern_misses_topic(alias, pattern, name)
        elif pattern == "*":
            if not is_used or any("." in topic for topic in topics):
                yield star_misses_topics(alias)
        elif not is_used and (meant := [each for each in topics if resembles(pattern, each)]):
            yield pattern_misses_topic(alias, pattern, meant[0])


def _has_wildcard(name: str) -> bool:
    return not {"*", "#"}.isdisjoint(name.split("."))


def resembles(pattern: str, topic: str) -> bool:
    """Return whether the pattern would match if ``*`` crossed dots, or if a typo were corrected."""
    if fnmatchcase(topic, pattern):
        return True
    words = topic.split(".")
    corrected = [
        next(iter(get_close_matches(word, words, n=1, cutoff=0.8)), word)
        for word in pattern.split(".")
    ]
    return matches(".".join(corrected), topic)


def check_consumers(**kwargs: Any) -> Iterator[CheckMessage]:
    """Report each ``@consumer`` whose topics are published only to Celery tasks."""
    publishers = {each.alias: each for each in _publishers()}
    if not publishers or celery_app_path() or registry_problems() or not all_consumers():
        return
    settings = outbox_settings()
    if any(map(is_own_transport, settings.publishers)):
        return
    of_tasks = {each.queue for each in publishers.values()}
    try:
        queues = [it for each in all_brokers() for it in each.queues() if it.name not in of_tasks]
    except ImproperlyConfiguredOutbox, ImportError:  # Other checks report it.
        return
    for consumer in all_consumers():
        aliases = {alias for pattern in consumer.patterns for alias in _publishers_of(pattern)}
        is_received = any(queue.receivers([consumer]) for queue in queues)
        if aliases and aliases <= publishers.keys() and not is_received:
            yield consumer_never_called(consumer.name)


def _publishers_of(pattern: str) -> Iterator[str]:
    """Yield the aliases of the publishers that get events whose topic matches the pattern."""
    earlier: list[str] = []
    for route in outbox_settings().routes.routes:
        if route.kind not in EVENT_KINDS:
            continue
        if overlap(route.pattern, pattern) and not covers(earlier, pattern):
            yield from route.publishers
        earlier.append(route.pattern)


# The deployment checks.


def check_tasks(**kwargs: Any) -> Iterator[CheckMessage]:
    """Report tasks in ``TASKS`` that are not consumer tasks, or whose queue is not read.

    A name that this project does not define usually belongs to another project's workers.
    """
    for publisher in _publishers():
        tasks = _loaded_tasks(publisher.app or _current_app())
        consumers = {name: task for name, task in tasks.items() if _is_consumer(task)}
        former_names = {task.consumer_name for task in consumers.values()}
        if publisher.has_unknown_queue:
            if not {*tasks, *former_names} & {*publisher.tasks.values()}:
                continue  # Neither the queue nor any task is this project's.
            if not publisher.seems_local:  # Otherwise, check_publishers() has reported it.
                yield events_unread(publisher.alias, publisher.queue)
        for name in dict.fromkeys(publisher.tasks.values()):
            if name in tasks and name not in consumers:
                yield not_a_consumer_task(
                    publisher.alias, name, is_run_here=publisher.has_own_queue
                )


def check_app_is_set(**kwargs: Any) -> Iterator[CheckMessage]:
    """Report consumer tasks that no worker could run, because ``APP`` is not set."""
    if not celery_app_path():
        tasks = {name: task for app in _apps() for name, task in _loaded_tasks(app).items()}
        if names := sorted(name for name, task in tasks.items() if _is_consumer(task)):
            yield task_without_app(names[0])


def check_brokers(**kwargs: Any) -> Iterator[CheckMessage]:
    """Warn about what Redis can lose. This check connects to Redis."""
    publishers = list(_publishers())
    for publisher in publishers:
        if publisher.app is not None and _driver_of(publisher.app) == "redis":
            tasks = _loaded_tasks(publisher.app)
            names = [name for name in publisher.tasks.values() if name in tasks]
            if not all(_gets_deliveries(tasks[name]) for name in names):
                yield only_copy_on_redis(publisher.alias)
    senders = [outbox_app(), *(each.app for each in publishers)]
    for app in _apps():
        if _driver_of(app) == "redis" and app in senders:
            from django_outbox.brokers.celery.events.redis_server import (
                caches_sharing,
                eviction_policy,
            )

            if policy := eviction_policy(app):
                yield redis_evicts(policy)
            yield from map(redis_shared_with_cache, caches_sharing(app))


def _apps() -> list[Any]:
    """Return the project's Celery apps, each once."""
    found = [outbox_app(), *(each.app for each in _publishers())]
    with suppress(ImportError):  # The check of the publishers reports that Celery is missing.
        found.append(_current_app())
    distinct: list[Any] = []
    for app in found:
        if app is not None and app not in distinct:
            distinct.append(app)
    return distinct


def _tasks_setting(alias: str) -> str:
    """Return the name of the setting in which the project has written a publisher's tasks."""
    if alias in outbox_settings().celery.send_to:
        return f"OUTBOX['CELERY']['SEND_TO'][{alias!r}]"
    return f"TASKS of the publisher {alias!r}"


def pattern_never_used(alias: str, pattern: str, task: str, earlier: str) -> checks.Error:
    cure = _CURE
    if alias in outbox_settings().celery.send_to:
        cure = "give each task a queue of its own."
    return checks.Error(
        f"The pattern {pattern!r} in {_tasks_setting(alias)} never sends an event to {task!r},"
        f" because only the first matching pattern is used, and {earlier!r} comes before it.",
        hint=f"If only {task!r} should get these events, move its pattern up. If both tasks should, {cure}",
        id="django_outbox.E191",
    )


def entry_swapped(alias: str, pattern: str, name: str) -> checks.Error:
    return checks.Error(
        f"{_tasks_setting(alias)} uses {pattern!r} as a topic pattern, and {name!r} as the name of a"
        " task or queue. They are swapped, so this entry gets no events.",
        hint="Write a queue's entries as {topic pattern: task name}, or in SEND_TO as [topic pattern].",
        id="django_outbox.E350",
    )


def star_misses_topics(alias: str) -> checks.Warning:
    return checks.Warning(
        f"The pattern '*' in {_tasks_setting(alias)} matches only topics of one word, and none such"
        " as 'invoice.issued'.",
        hint="Write '#' to send every event.",
        id="django_outbox.W351",
    )


def pattern_misses_topic(alias: str, pattern: str, topic: str) -> checks.Warning:
    return checks.Warning(
        f"The pattern {pattern!r} in {_tasks_setting(alias)} matches no declared event type. Did you"
        f" mean it to match {topic!r}?",
        hint="Check the spelling. '*' matches one word, and '#' any number of words. If the pattern is"
        " correct, declare an event type for one of its topics.",
        id="django_outbox.W352",
    )


def not_a_consumer_task(alias: str, task: str, *, is_run_here: bool) -> CheckMessage:
    problem = (
        f"The publisher {alias!r} sends events to the task {task!r}, which does not use ConsumerMixin."
        " An event is lost if the task fails, and duplicates are not skipped."
    )
    hint = "Declare the task with base=ConsumerTask, from django_outbox.contrib.celery."
    if is_run_here:
        return checks.Error(problem, hint=hint, id="django_outbox.E193")
    # Another project may run a consumer task of that name.
    return checks.Warning(problem, hint=hint, id="django_outbox.W193")


def consumer_never_called(name: str) -> checks.Error:
    return checks.Error(
        f"Nothing calls the consumer {name!r}, because its topics are published only to Celery tasks.",
        hint=f"Make it a consumer task and name it in TASKS. Or, to let Celery's workers run it, {_CURE}",
        id="django_outbox.E194",
    )


def eager_mode_ignored(alias: str) -> checks.Warning:
    return checks.Warning(
        f"task_always_eager does not apply to the publisher {alias!r}. Its events go to the broker,"
        " and wait there for a worker.",
        hint=f"Run a worker. Or, to run consumer tasks right after the commit in eager mode, {_CURE}",
        id="django_outbox.W195",
    )


def only_copy_on_redis(alias: str) -> checks.Warning:
    return checks.Warning(
        f"The publisher {alias!r} sends events to this project's own tasks through Redis. If Redis"
        " restarts, fails over or is flushed, the waiting events are lost without any report.",
        hint=f"To keep each event in the database until it is handled, {_CURE}",
        id="django_outbox.W197",
    )


def redis_evicts(policy: str) -> checks.Warning:
    return checks.Warning(
        f"Celery's Redis has the maxmemory-policy {policy}, so it deletes whole queues when it is full.",
        hint="Set maxmemory-policy to noeviction, or give Celery a Redis server of its own.",
        id="django_outbox.W198",
    )


def redis_shared_with_cache(alias: str) -> checks.Warning:
    return checks.Warning(
        f"CACHES[{alias!r}] uses the same Redis database as Celery's broker, so cache.clear() deletes"
        " all waiting events and task calls.",
        hint="Give the cache another database number, as in redis://host:6379/1.",
        id="django_outbox.W199",
    )


def task_without_app(task: str) -> checks.Error:
    return checks.Error(
        f"The consumer task {task!r} needs OUTBOX['CELERY']['APP'], whose workers store and handle its events.",
        hint='Add "CELERY": {"APP": "shop.celery:app"} to OUTBOX, call add_periodic_tasks(app), and run'
        " migrate. If only another service runs this task, silence this check.",
        id="django_outbox.E223",
    )


def events_unread(alias: str, queue: str) -> checks.Warning:
    fix = f"Call add_consumer_queue(app, {queue!r}) at the end of celery.py."
    if queue in outbox_settings().celery.send_to:
        fix = f"Add {queue!r} to OUTBOX['CELERY']['RECEIVE_FROM']."
    return checks.Warning(
        f"The publisher {alias!r} sends events to the queue {queue!r}, which Celery workers that are"
        " started without -Q do not read.",
        hint=f"{fix} If another project's workers read the queue, silence this warning.",
        id="django_outbox.W183",
    )
