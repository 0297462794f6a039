"""``CeleryPublisher``, which sends each event as a Celery task message.

Tasks are addressed by name and never imported, so the producer and the workers do not have to share
code. On RabbitMQ, task messages are sent like events, with publisher confirms and the mandatory
flag. On other brokers, they are sent through kombu.
"""

from __future__ import annotations

import threading
from abc import ABC, abstractmethod
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass, field, replace
from datetime import timedelta
from functools import cached_property
from typing import Any, ClassVar

from celery import Celery
from celery.app.utils import find_app
from kombu import Exchange, Queue

from django_outbox.brokers.celery.connection import connection_options
from django_outbox.brokers.celery.events.format import to_celery
from django_outbox.brokers.celery.kombu_sender import KombuTaskSender
from django_outbox.brokers.celery.outgoing import TaskCall, TaskRoute, encoded
from django_outbox.brokers.rabbitmq.frames import Outgoing, utf8
from django_outbox.brokers.rabbitmq.options import (
    CONNECTION_KEYS,
    ConnectionOptions,
    read_connection_options,
)
from django_outbox.brokers.rabbitmq.publisher import (
    DEFAULT_CONFIRM_TIMEOUT,
    ConfirmingPublisher,
    RabbitMQOptions,
    encode_each,
)
from django_outbox.causes import Cause
from django_outbox.conf import (
    TASKS_HINT,
    Problem,
    SettingsReader,
    flag,
    outbox_settings,
    seconds,
    tasks_by_pattern,
    text,
    valid,
)
from django_outbox.exceptions import UnsendableMessage
from django_outbox.messages import Message
from django_outbox.messages.amqp import PERSISTENT
from django_outbox.messages.routing import task_for
from django_outbox.publishers.base import Outcome, Receipt, unexpected_error
from django_outbox.publishers.registry import publisher_class

# Parsing and validating the options of the Celery publisher.


@dataclass(frozen=True, slots=True)
class CeleryOptions:
    """The parsed options of one Celery publisher."""

    tasks: Mapping[str, str]
    """Maps topic patterns to task names. The first matching pattern is used."""
    app: str | Celery = ""
    """The Celery app, or its import path, whose broker and routing are used. If it is empty,
    ``connection`` is used instead.
    """
    connection: Mapping[str, Any] = field(default_factory=dict, repr=False)
    """The connection options from the settings, not yet parsed."""
    queue: str = ""
    exchange: str = ""
    routing_key: str = ""
    """The routing key to use with ``exchange``. If it is empty, the message's topic is used."""
    mandatory: bool = True
    confirm_timeout: float = DEFAULT_CONFIRM_TIMEOUT.total_seconds()
    """How many seconds to wait for the broker to confirm the messages."""


def read_options(alias: str, options: Mapping[str, Any]) -> tuple[CeleryOptions, list[Problem]]:
    """Return the parsed options, and a (problem, hint) pair for each error in them."""
    where = f"OUTBOX['PUBLISHERS'][{alias!r}]"
    reader = SettingsReader(options, where)
    nothing: Mapping[str, str] = {}
    read = CeleryOptions(
        tasks=reader.read("TASKS", tasks_by_pattern, nothing, required=TASKS_HINT),
        connection={key: value for key, value in options.items() if key in CONNECTION_KEYS},
        **reader.given(APP=text, QUEUE=text, EXCHANGE=text, ROUTING_KEY=text),
        **reader.given(MANDATORY=flag, CONFIRM_TIMEOUT=seconds),
    )
    reader.find_unknown(CONNECTION_KEYS)
    _find_contradictions(reader, read)
    if not read.app:
        reader.problems += read_connection_options(read.connection, where)[1]
    return read, reader.problems


def _find_contradictions(reader: SettingsReader, read: CeleryOptions) -> None:
    if read.app and read.connection:
        reader.add(
            f"{reader.where} has both 'APP' and {sorted(read.connection)[0]!r}.",
            "Remove one of them. With APP, the connection settings of the Celery app are used.",
        )
    if read.queue and read.exchange:
        reader.add(
            f"{reader.where} has both 'QUEUE' and 'EXCHANGE'.",
            "Keep QUEUE to send directly to a queue, or EXCHANGE to route by the routing key.",
        )
    if not read.app and not read.queue and not read.exchange:
        reader.add(
            f"{reader.where} does not say where tasks go.",
            "Set QUEUE to the queue that the workers read, or set EXCHANGE.",
        )


# Routing task messages, by the publisher's options or else by the Celery app's routes.


def address_of(options: CeleryOptions, app: Celery | None, task: str, topic: str) -> TaskRoute:
    """Return the exchange and routing key with which an event is sent to the named task.

    The publisher's ``EXCHANGE`` or ``QUEUE`` option decides, or else the routes of the Celery app.
    The event's ``topic`` is the default routing key for ``EXCHANGE``. Celery raises
    ``QueueNotFound`` if the app does not know the queue and may not create missing queues.
    """
    if options.exchange:
        return TaskRoute(options.exchange, options.routing_key or topic)
    if app is None:
        return TaskRoute("", options.queue)
    if options.queue in outbox_settings().celery.send_to:
        # The task may be another service's, so this app's routes and queues say nothing about it.
        direct = Queue(options.queue, Exchange(options.queue), routing_key=options.queue)
        return TaskRoute("", options.queue, (direct,))
    route = app.amqp.router.route({"queue": options.queue} if options.queue else {}, task)
    # The rest follows Celery's send_task_message().
    queue: Any = route.get("queue")
    exchange: Any = route.get("exchange")
    key = route.get("routing_key")
    if queue is None and exchange is None:
        queue = app.amqp.default_queue
    kind = route.get("exchange_type") or getattr(getattr(queue, "exchange", None), "type", None)
    if queue is not None and (kind or "direct") == "direct" and not (exchange and key):
        exchange, key = "", queue.name
    elif exchange is None:
        exchange = queue.exchange.name or app.amqp.default_exchange
        key = key or queue.routing_key or app.conf.task_default_routing_key
    return TaskRoute(
        getattr(exchange, "name", exchange) or "",
        key or "",
        () if queue is None else (queue,),
        route.get("priority", app.conf.task_default_priority),
    )


def connection_of_publisher(options: Mapping[str, Any]) -> ConnectionOptions:
    """Return the connection of a RabbitMQ or Celery publisher with these options. Raise if they are invalid."""
    if options.get("APP"):
        options = connection_options(find_app(options["APP"]))
    given = {key: value for key, value in options.items() if key in CONNECTION_KEYS}
    return valid(*read_connection_options(given, "OUTBOX['PUBLISHERS']"))


# The publishers. They use the RabbitMQ publisher's confirms on RabbitMQ, and kombu on other
# brokers.


class TaskPublisher(ABC):
    """The base class for publishers of Celery task messages. Subclasses implement ``call_of``."""

    supports_concurrent_publish: ClassVar[bool] = True

    def __init__(self, alias: str, options: CeleryOptions) -> None:
        self._alias = alias
        self._options = options
        self._lock = threading.RLock()
        self._senders: dict[tuple[str, bool], ConfirmingPublisher] = {}

    @property
    def longest_publish(self) -> timedelta:
        """The maximum duration of ``publish``.

        On RabbitMQ, it is the connection timeout + ``CONFIRM_TIMEOUT`` + 1 s. On other brokers, it
        is ``CONFIRM_TIMEOUT`` + 8 s.
        """
        if self._kombu is not None:
            return timedelta(seconds=self._kombu.longest_publish)
        return timedelta(seconds=self._rabbitmq_options.longest_publish)

    def publish(self, messages: Sequence[Message]) -> list[Receipt]:
        """Send the messages, and return a receipt for each. Errors are reported in the receipts."""
        try:
            return self._publish(messages)
        except Exception as error:
            return unexpected_error(self._alias, error, messages)

    def probe(self) -> str:
        """Check the broker. Return an empty string if it is available, or else the error."""
        if self._kombu is not None:
            return self._kombu.probe()
        return self._sender_for(self._options.exchange, self._options.mandatory).probe()

    def close(self) -> None:
        """Close the connections. The publisher can still be used afterwards."""
        with self._lock:
            senders, self._senders = list(self._senders.values()), {}
            kombu = self.__dict__.get("_kombu")
        for sender in filter(None, [*senders, kombu]):
            sender.close()

    @abstractmethod
    def call_of(self, message: Message) -> TaskCall | Receipt:
        """Return the task message to send, or a receipt if the message must not be sent."""

    def _publish(self, messages: Sequence[Message]) -> list[Receipt]:
        calls, receipts = encode_each(messages, self.call_of)
        if self._kombu is not None:
            return receipts + self._kombu.publish(calls)
        groups: defaultdict[tuple[str, bool], list[TaskCall]] = defaultdict(list)
        for call in calls:
            groups[call.address.exchange, call.is_mandatory].append(call)
        if len(groups) < 2:  # This is the usual case.
            return receipts + [each for group in groups.items() for each in self._send(*group)]
        # Send the groups in parallel, so that the timeouts of a slow broker do not add up.
        with ThreadPoolExecutor(len(groups)) as pool:
            for sent in pool.map(self._send, *zip(*groups.items(), strict=True)):
                receipts += sent
        return receipts

    def _send(self, group: tuple[str, bool], calls: Sequence[TaskCall]) -> list[Receipt]:
        """Send task messages to RabbitMQ, and return their receipts.

        ``group`` is the exchange and the mandatory flag that all of the messages have in common.
        """
        outgoing: list[Outgoing] = []
        receipts: list[Receipt] = []
        for call in calls:
            try:
                properties, key = encoded(call.headers, call.properties), call.address.routing_key
                outgoing.append(Outgoing(call.message.id, group[0], key, properties, call.body))
            except UnsendableMessage as error:
                receipts.append(Receipt(call.message.id, Outcome.REJECTED, str(error)))
        try:
            return receipts + (self._sender_for(*group).send(outgoing) if outgoing else [])
        except Exception as error:
            return unexpected_error(self._alias, error, [call.message for call in calls])

    def _sender_for(self, exchange: str, is_mandatory: bool) -> ConfirmingPublisher:
        """Return the RabbitMQ publisher for this exchange and mandatory flag, creating it if needed.

        Each exchange has its own publisher, because RabbitMQ closes the channel if an exchange is
        missing.
        """
        with self._lock:
            if (exchange, is_mandatory) not in self._senders:
                options = replace(self._rabbitmq_options, mandatory=is_mandatory)
                self._senders[exchange, is_mandatory] = ConfirmingPublisher(self._alias, options)
            return self._senders[exchange, is_mandatory]

    @cached_property
    def _app(self) -> Celery | None:
        app: Any = self._options.app  # The type stubs only allow a path.
        return find_app(app) if app else None

    @cached_property
    def _kombu(self) -> KombuTaskSender | None:
        if self._app is None or self._app.connection_for_write().transport.driver_type == "amqp":
            return None
        return KombuTaskSender(self._app, self._options.confirm_timeout)

    @cached_property
    def _rabbitmq_options(self) -> RabbitMQOptions:
        raw = self._options.connection if self._app is None else connection_options(self._app)
        connection = valid(*read_connection_options(raw, f"OUTBOX['PUBLISHERS'][{self._alias!r}]"))
        return RabbitMQOptions(connection, confirm_timeout=self._options.confirm_timeout)


class CeleryPublisher(TaskPublisher):
    """Publishes each event as a Celery task message. See docs/howto/celery-publisher.md."""

    def __init__(self, alias: str, options: Mapping[str, Any]) -> None:
        """Parse the options, and raise ``ImproperlyConfiguredOutbox`` listing any invalid ones."""
        super().__init__(alias, valid(*read_options(alias, options)))

    @classmethod
    def check(cls, alias: str, options: Mapping[str, Any]) -> list[Problem]:
        """Return a (problem, hint) pair for each error in the options."""
        read, problems = read_options(alias, options)
        if read.app:
            try:
                find_app(options["APP"])
            except Exception as error:  # Importing the project's module can raise anything.
                where = f"OUTBOX['PUBLISHERS'][{alias!r}]['APP']"
                problems.append(
                    (
                        f"{where} cannot be loaded: {type(error).__name__}.",
                        "Write the path that `celery -A` takes: 'project.celery:app'.",
                    )
                )
        return problems

    def call_of(self, message: Message) -> TaskCall | Receipt:
        """Return the task message for the event, or a ``REJECTED`` receipt if it cannot be routed."""
        task = task_for(self._options.tasks, message.topic)
        if task is None:
            reason = "no pattern in TASKS matches its topic"
            return Receipt(
                message.id, Outcome.REJECTED, reason, Cause.NO_DESTINATION, is_unroutable=True
            )
        try:
            address = address_of(self._options, self._app, task, message.topic)
        except Exception as error:  # The project's task routers can raise anything.
            reason = f"the app's routing of {task!r} raised {type(error).__name__}"
            return Receipt(message.id, Outcome.REJECTED, reason, is_unroutable=True)
        call = to_celery(message, task)
        properties = {
            "content_type": call.content_type,
            "content_encoding": call.content_encoding,
            "correlation_id": call.correlation_id,
            "delivery_mode": PERSISTENT,
            "message_id": call.correlation_id,
            "priority": address.priority,
        }
        body = utf8(call.body, "its body")
        return TaskCall(message, address, call.headers, properties, body, self._options.mandatory)


def configured_publishers() -> Iterator[tuple[str, CeleryOptions, Any]]:
    """Yield the alias, the options and the app or None of each valid ``CeleryPublisher``."""
    for alias, config in outbox_settings().publishers.items():
        with suppress(Exception):  # The check of the publishers reports a wrong option.
            options, problems = read_options(alias, config.options)
            if not problems and issubclass(publisher_class(config.backend), CeleryPublisher):
                yield alias, options, find_app(config.options["APP"]) if options.app else None
