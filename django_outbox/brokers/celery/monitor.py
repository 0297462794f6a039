"""Read the length of Celery's queues through kombu, over a connection that stays open."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterator, Mapping
from contextlib import suppress
from dataclasses import replace
from time import time
from typing import Any, Final

from celery.app.utils import find_app

from django_outbox.brokers.celery import compat
from django_outbox.brokers.celery.connecting import connect
from django_outbox.brokers.celery.events.publisher import configured_publishers
from django_outbox.brokers.celery.events.queues import added, queue_of_delivery
from django_outbox.brokers.celery.task import ConsumerMixin
from django_outbox.conf import celery_app_path, outbox_settings
from django_outbox.foundation.logs import class_name
from django_outbox.messages.routing import CELERY_TASKS
from django_outbox.publishers.broker import BrokerUnavailable, QueueDepth

#: The timeout in seconds for each answer.
_TIMEOUT: Final = 5.0
#: After this many seconds, a running worker has certainly counted a message that it holds in a heartbeat.
_HELD_LONG: Final = 60.0
#: The maximum number of unacknowledged messages that are read from Redis, oldest first.
_MOST_HELD: Final = 1_000


def celery_monitor(of_workers: Collection[str], known: Collection[str]) -> CeleryMonitor | None:
    """Return an object that reads the lengths of Celery's queues, or None if none can be read.

    ``of_workers`` names the queues that workers have reported. If there are none and task calls go
    through the outbox, the app's configured queues are used. The queues to which a publisher sends
    events for this project's own tasks are always read. The queues in ``known`` are left out,
    because another monitor reads them. The result is None if no queue is left, or if the app has no
    broker or runs tasks eagerly.
    """
    publishers = outbox_settings().publishers
    names, app = set(of_workers), compat.current_app_itself()
    if CELERY_TASKS in publishers:
        app = publishers[CELERY_TASKS].options["APP"]
        if not names:
            names.update(app.amqp.queues)
    else:
        paths = [each.options.get("APP") for each in publishers.values()]
        paths.append(celery_app_path() or None)
        with suppress(Exception):  # The system checks report an app that cannot be loaded.
            app = next((find_app(path) for path in paths if isinstance(path, str)), app)
    needed = set(_queues_of_own_tasks(app))
    names |= needed
    # Without a URL, Celery would try a RabbitMQ on this host.
    if not names or not (app.conf.broker_read_url and not app.conf.task_always_eager):
        return None
    # No worker reports a queue of consumer tasks if the option -Q of every worker omits it.
    needed |= {name for each, changes in added.items() if each == app for name in changes.needed}
    names = (names | needed).difference(known)
    return CeleryMonitor(app, sorted(names), needed.difference(of_workers)) if names else None


def _queues_of_own_tasks(app: Any) -> Iterator[str]:
    """Yield the queues to which publishers send events for the app's own consumer tasks."""
    for _, options, its_app in configured_publishers():
        if its_app != app or options.exchange:
            continue
        with suppress(Exception):  # The relay and the workers report a broken router or module.
            compat.import_task_modules(app)
            # The app's own router would add a missing queue to those that its worker reads.
            router = app.amqp.Router(app.amqp.Queues(app.conf.task_queues))
            for name in options.tasks.values():
                if isinstance(app.tasks.get(name), ConsumerMixin):
                    given = {"queue": options.queue} if options.queue else {}
                    if queue := router.route(given, name).get("queue"):
                        yield queue.name


class CeleryMonitor:
    """Reads how many tasks are waiting in each queue of a Celery app, for monitoring.

    Tasks that a worker has prefetched, including retries with a countdown, are not counted.
    """

    transport = "celery"

    def __init__(self, app: Any, names: list[str], unread: Collection[str] = ()) -> None:
        self._app = app
        self._connection: Any = None
        self.queues = [
            QueueDepth(
                name,
                attached=0 if name in unread else None,
            )
            for name in names
        ]

    def read(self) -> list[QueueDepth]:
        """Return each queue's number of waiting tasks and, on RabbitMQ, of consumers.

        Raise ``BrokerUnavailable`` if the broker cannot be queried.
        """
        if self._connection is not None:
            # The broker may have closed an idle connection, which says nothing about its state now.
            with suppress(Exception):
                return self._depths()
            self.close()
        try:
            self._connection = connect(self._app, _TIMEOUT, self._app.conf.broker_read_url)
            return self._depths()
        except Exception as error:  # The errors of kombu's transports may quote the URL.
            self.close()
            raise BrokerUnavailable(f"Celery's broker raised {class_name(error)}") from None

    def close(self) -> None:
        """Close the connection."""
        connection, self._connection = self._connection, None
        if connection is not None:
            with suppress(Exception):
                connection.release()

    def _depths(self) -> list[QueueDepth]:
        if self._connection.transport.driver_type != "redis":
            return [self._depth(each) for each in self.queues]
        channel = self._connection.default_channel
        unacknowledged = Counter(
            queue_of_delivery(self._app, message["properties"]["delivery_info"])
            for message in compat.unacknowledged_on_redis(channel, time() - _HELD_LONG, _MOST_HELD)
            if not _is_expendable(message.get("headers") or {})
        )
        return [
            replace(
                each,
                backlog=compat.queue_length(self._connection, each.name),
                unacknowledged=unacknowledged[each.name],
            )
            for each in self.queues
        ]

    def _depth(self, queue: QueueDepth) -> QueueDepth:
        channel = self._connection.default_channel
        is_amqp = self._connection.transport.driver_type == "amqp"
        try:
            # RabbitMQ reopens the channel if the queue is missing.
            found = channel.queue_declare(queue.name, passive=True)
        except self._connection.channel_errors as error:
            if str(getattr(error, "reply_code", "")) != "404":
                raise
            # Celery creates a queue when it first uses it.
            return replace(queue, backlog=0, attached=0 if is_amqp else queue.attached)
        # Only RabbitMQ knows its consumers. Other transports always report 0.
        attached = found.consumer_count if is_amqp else queue.attached
        return replace(queue, backlog=found.message_count, attached=attached)


def _is_expendable(headers: Mapping[str, Any]) -> bool:
    """Return whether a task message only tells a worker to look for work in the database."""
    return str(headers.get("task")).startswith("django_outbox.")
