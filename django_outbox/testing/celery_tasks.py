"""Support for Celery's consumer tasks in the test helper ``Outbox.drain()``.

Celery is imported only when a task is looked up, because most projects do not have it.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from django_outbox.conf import outbox_settings
from django_outbox.consumers.policy import Failed, Failure, Result
from django_outbox.consumers.registry import Consumer, consumers_for
from django_outbox.exceptions import ImproperlyConfiguredOutbox
from django_outbox.foundation.logs.safety import get_logger
from django_outbox.messages import Message
from django_outbox.messages.policies import RetryPolicy
from django_outbox.messages.routing import DJANGO_TASKS, task_for
from django_outbox.publishers.local import LocalPublisher
from django_outbox.publishers.registry import publisher_class

logger = get_logger("django_outbox.testing")


def celery_publishers() -> dict[str, Mapping[str, Any]]:
    """Return the options of each ``CeleryPublisher`` in the settings, by alias."""
    found = {}
    for alias, config in outbox_settings().publishers.items():
        if isinstance(config.options.get("TASKS"), Mapping):
            try:
                from django_outbox.brokers.celery.events.publisher import CeleryPublisher

                if issubclass(publisher_class(config.backend), CeleryPublisher):
                    found[alias] = config.options
            except ImportError:  # A test does not need the publisher's libraries.
                continue
    return found


def log_skipped_tasks(published: Iterable[Message]) -> None:
    """Log a warning if a relay would have sent any of these messages to a Celery task."""
    publishers = celery_publishers()
    names = {
        name
        for message in published
        for options in _routed(publishers, message.topic)
        if (name := task_for(options["TASKS"], message.topic))
        # A task with topics has run as a consumer.
        and not any(
            it.is_celery_task and name in (it.name, it.task_name)
            for it in consumers_for(message.topic)
        )
    }
    if names:
        logger.warning(
            "drain() has not run these Celery tasks: %s. Pass celery_tasks=True to run them, or"
            " celery_tasks=False to skip them without this warning.",
            ", ".join(sorted(names)),
            extra={"event": "tasks_not_drained"},
        )


def _routed(publishers: Mapping[str, Mapping[str, Any]], topic: str) -> list[Mapping[str, Any]]:
    """Return the options of those publishers to which the topic is routed."""
    route = outbox_settings().routes.route_for(topic)
    if route is None or topic.startswith(f"{DJANGO_TASKS}."):
        return []
    return [publishers[alias] for alias in route.publishers if alias in publishers]


class PublisherWithTasks(LocalPublisher):
    """Calls a message's consumers, and the consumer tasks to which a relay would send it.

    :param tasks: Maps topic patterns to task names. If it is None, the settings decide.
    :raises ImproperlyConfiguredOutbox: If ``tasks`` is None and there is no ``CeleryPublisher``.
    """

    def __init__(
        self, alias: str, options: Mapping[str, Any], tasks: Mapping[str, str] | None
    ) -> None:
        super().__init__(alias, options)
        self._given, self._publishers = tasks, celery_publishers()
        # With a list in SEND_TO, the tasks belong to another service, and there is none to run.
        if tasks is None and not (self._publishers or outbox_settings().celery.plain_queues):
            raise ImproperlyConfiguredOutbox(
                "drain(celery_tasks=True): OUTBOX['PUBLISHERS'] has no CeleryPublisher. Add one to"
                ' the test settings, or name the tasks: celery_tasks={"invoice.*": "ledger.book"}.'
            )

    def consumers_of(self, message: Message) -> Sequence[Consumer]:
        """Return the message's consumers, followed by those that represent its tasks."""
        tasks = [task.outbox_consumer for task in self._tasks_of(message.topic)]
        names = {each.name for each in tasks}  # A task with topics is among the consumers too.
        return [*(it for it in super().consumers_of(message) if it.name not in names), *tasks]

    def retry_policy_for(self, message: Message, default: RetryPolicy) -> RetryPolicy:
        """Return the retry policy of the message's task, if it has one."""
        try:
            policies: list[RetryPolicy] = [t.retry_policy for t in self._tasks_of(message.topic)]
        except ImproperlyConfiguredOutbox:  # The message's receipt reports it.
            policies = []
        usual = super().retry_policy_for(message, default)
        return max(policies, key=lambda policy: policy.max_attempts, default=usual)

    def _attempt(self, consumer: Consumer, message: Message) -> Result:
        if consumer.patterns and not consumer.handles(message.topic):
            return Failed(Failure.REJECTED, "the task does not handle the message's topic")
        return super()._attempt(consumer, message)

    def _tasks_of(self, topic: str) -> list[Any]:
        if self._given is not None:
            name = task_for(self._given, topic)
            return [_task_named(name, "")] if name else []
        tasks = []
        for options in _routed(self._publishers, topic):
            if not (name := task_for(options["TASKS"], topic)):
                raise ImproperlyConfiguredOutbox("no pattern in TASKS matches its topic")
            tasks.append(_task_named(name, options.get("APP", "")))
        return tasks


def _task_named(name: str, app_path: str) -> Any:
    from django_outbox.brokers.celery.task import consumer_task_named

    task = consumer_task_named(name, app_path)
    if task is None:
        raise ImproperlyConfiguredOutbox(
            f"the Celery app has no consumer task {name!r}. Correct the name, or pass only this"
            ' project\'s consumer tasks, as in celery_tasks={"invoice.*": "ledger.book"}'
        )
    return task
