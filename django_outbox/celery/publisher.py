"""CeleryPublisher: each message becomes a call of a task, by the task's name alone.

No task is imported, so producer and workers need not share code. On RabbitMQ the calls go out with
pipelined confirms, mandatory, as events do; on another broker of a Celery app through kombu.
"""

from __future__ import annotations

import os
import ssl
import threading
from abc import ABC, abstractmethod
from collections import defaultdict
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass, field, replace
from datetime import timedelta
from functools import cached_property
from time import monotonic
from typing import Any, ClassVar, Final
from urllib.parse import quote

from celery import Celery
from celery.app.utils import find_app
from kombu import Connection
from kombu.common import maybe_declare
from kombu.utils.url import parse_url

from django_outbox.amqp import PERSISTENT
from django_outbox.celery.calls import encoded
from django_outbox.celery.declarations import Entity
from django_outbox.celery.format import task_for, to_celery
from django_outbox.conf import (
    Problem,
    SettingsReader,
    WrongValue,
    flag,
    seconds,
    settings_error,
    text,
)
from django_outbox.exceptions import UnsendableMessage
from django_outbox.messages import Message
from django_outbox.publishers.base import Outcome, Receipt, unexpected_error
from django_outbox.rabbitmq.frames import Outgoing, utf8
from django_outbox.rabbitmq.options import CONNECTION_KEYS, host_and_port, read_connection_options
from django_outbox.rabbitmq.publisher import (
    DEFAULT_CONFIRM_TIMEOUT,
    ConfirmingPublisher,
    RabbitMQOptions,
)
from django_outbox.routing import pattern_regex

# The options of the Celery publisher, read and validated.

_KEYS: Final = CONNECTION_KEYS | {
    "APP",
    "TASKS",
    "QUEUE",
    "EXCHANGE",
    "ROUTING_KEY",
    "MANDATORY",
    "CONFIRM_TIMEOUT",
}
_TASKS_HINT: Final = 'Write {"invoice.*": "ledger.tasks.book_invoice"}; the first match counts.'


@dataclass(frozen=True, slots=True)
class CeleryOptions:
    """The options of one publisher, read."""

    tasks: Mapping[str, str]
    """Topic pattern -> name of the task, in order."""
    app: str | Celery = ""
    """A Celery app or its path, whose broker and routing are used. Empty: ``connection`` says it."""
    connection: Mapping[str, Any] = field(default_factory=dict, repr=False)
    """The options that say how to connect, unread."""
    queue: str = ""
    exchange: str = ""
    routing_key: str = ""
    """Empty: the topic."""
    mandatory: bool = True
    confirm_timeout: float = DEFAULT_CONFIRM_TIMEOUT.total_seconds()
    """Seconds."""


def read_options(alias: str, options: Mapping[str, Any]) -> tuple[CeleryOptions, list[Problem]]:
    """The options, and all that is wrong with them as (problem, hint)."""
    where = f"OUTBOX['PUBLISHERS'][{alias!r}]"
    reader = SettingsReader(options, where)
    nothing: Mapping[str, str] = {}
    read = CeleryOptions(
        tasks=reader.read("TASKS", _tasks, nothing, required=_TASKS_HINT),
        app=reader.read("APP", text, ""),
        connection={key: value for key, value in options.items() if key in CONNECTION_KEYS},
        queue=reader.read("QUEUE", text, ""),
        exchange=reader.read("EXCHANGE", text, ""),
        routing_key=reader.read("ROUTING_KEY", text, ""),
        mandatory=reader.read("MANDATORY", flag, True),
        confirm_timeout=reader.read(
            "CONFIRM_TIMEOUT", seconds, DEFAULT_CONFIRM_TIMEOUT.total_seconds()
        ),
    )
    reader.find_unknown(_KEYS)
    _find_contradictions(reader, read)
    if not read.app:
        reader.problems += read_connection_options(read.connection, where)[1]
    return read, reader.problems


def _find_contradictions(reader: SettingsReader, read: CeleryOptions) -> None:
    if read.app and read.connection:
        reader.add(
            f"{reader.where} has both 'APP' and {sorted(read.connection)[0]!r}.",
            "With APP the app's own settings say how to connect; give one or the other.",
        )
    if read.queue and read.exchange:
        reader.add(
            f"{reader.where} has both 'QUEUE' and 'EXCHANGE'.",
            "A queue is addressed directly; an exchange decides by the routing key.",
        )
    if not read.app and not read.queue and not read.exchange:
        reader.add(
            f"{reader.where} does not say where tasks go.",
            "Name the QUEUE that the workers consume, or an EXCHANGE.",
        )


def _tasks(value: Any) -> Mapping[str, str]:
    if not isinstance(value, Mapping) or not value:
        raise WrongValue("must be a dict: topic pattern -> name of a task.", _TASKS_HINT)
    for pattern, task in value.items():
        if not isinstance(task, str) or not task:
            raise WrongValue("names a task that is not a non-empty string.", _TASKS_HINT)
        try:
            pattern_regex(pattern if isinstance(pattern, str) else "")
        except ValueError as error:
            raise WrongValue(f"is wrong: {error}") from None
    return dict(value)


# Where a task's messages go: as the options say, else as the Celery app routes them itself.


@dataclass(frozen=True, slots=True)
class TaskRoute:
    """Where a call goes."""

    exchange: str
    routing_key: str
    declare: tuple[Entity, ...] = ()
    """The queues and exchanges to declare before a message is sent through kombu, as Celery does."""


@dataclass(frozen=True, slots=True)
class TaskCall:
    """The call of a task, ready to be sent."""

    message: Message
    """What it was made of."""
    address: TaskRoute
    headers: Mapping[str, Any] = field(repr=False)
    properties: Mapping[str, Any] = field(repr=False)
    """By their AMQP names."""
    body: bytes = field(repr=False)
    is_mandatory: bool = True
    """Whether a call that no queue takes is to be kept."""


def speaks_amqp(app: Celery) -> bool:
    """Whether the app's broker is RabbitMQ."""
    return bool(app.connection_for_write().transport.driver_type == "amqp")


def address_of(options: CeleryOptions, app: Celery | None, task: str, topic: str) -> TaskRoute:
    """Where the call of a task goes. Raises ``QueueNotFound`` where the app knows no such queue."""
    if options.exchange:
        return TaskRoute(options.exchange, options.routing_key or topic)
    if app is None:
        return TaskRoute("", options.queue)
    route = app.amqp.router.route({"queue": options.queue} if options.queue else {}, task)
    queue: Any = route.get("queue")
    exchange, key = route.get("exchange"), route.get("routing_key")
    kind = getattr(getattr(queue, "exchange", None), "type", None) or "direct"
    if queue is not None and kind == "direct" and not (exchange and key):
        return TaskRoute("", queue.name, (queue,))
    if exchange is None:
        exchange, key = queue.exchange.name, key or queue.routing_key
    return TaskRoute(exchange or "", key or "", () if queue is None else (queue,))


def connection_options(app: Celery) -> dict[str, Any]:
    """How the app reaches its RabbitMQ, in the words of ``OUTBOX["PUBLISHERS"]``."""
    connection = app.connection_for_write()
    tls = connection.ssl or connection.transport_cls == "amqps"
    # Connection.as_uri() is of no use here, because it percent-encodes an IPv6 address.
    brokers = [parse_url(url) for url in connection.alt] or [connection.info()]
    options: dict[str, Any] = {"URL": [_url(parts, tls=bool(tls)) for parts in brokers]}
    if isinstance(connection.ssl, dict):
        named = {"ca": "ca_certs", "cert": "certfile", "key": "keyfile"}
        files = {ours: connection.ssl.get(theirs) for ours, theirs in named.items()}
        options["TLS"] = {name: path for name, path in files.items() if path}
        options["TLS"]["verify"] = connection.ssl.get("cert_reqs") != ssl.CERT_NONE
    return options


def _url(parts: Mapping[str, Any], *, tls: bool) -> str:
    """Build an AMQP URL from kombu's connection parameters."""
    secret = parts["password"]() if callable(parts["password"]) else parts["password"]
    user = quote(parts["userid"] or "guest", safe="")
    password = quote(secret or "guest", safe="")
    vhost = quote(parts["virtual_host"] or "/", safe="")
    port = parts["port"] or (5671 if tls else 5672)
    host = quote((parts["hostname"] or "localhost").strip("[]"), safe=":")
    return f"amqp{'s' * tls}://{user}:{password}@{host_and_port(host, port)}/{vhost}"


# Task messages to brokers other than RabbitMQ, through kombu.

#: Seconds until a connection that is not made counts as failed.
_CONNECT_TIMEOUT: Final = 4
#: What Redis answers because of the queue's key. Its other refusals (full, read-only, without its
#: replicas, failing over) are about the server, whatever the message.
_QUEUE_ERRORS: Final = frozenset({"WRONGTYPE", "NoPermissionError"})
#: The properties for which a channel of kombu has parameters of their own.
_KOMBU_PARAMETERS: Final = ("priority", "content_type", "content_encoding")


class KombuTaskSender:
    """Sends task messages one after the other; a send that returned counts as confirmed.

    Redis and its like have no confirms beyond that, and lose with their memory what they did not
    write to disk: docs/howto/celery.md.
    """

    def __init__(self, app: Celery, timeout: float) -> None:
        """``timeout``: seconds for a round, half of them for the send at which time runs out."""
        self._app = app
        self._timeout = timeout / 2
        self._lock = threading.Lock()
        self._connection: Connection | None = None
        self._pid = 0

    @property
    def longest_publish(self) -> float:
        """Seconds after which ``publish`` has returned: a connection may be tried twice."""
        return 2 * self._timeout + 2 * _CONNECT_TIMEOUT

    def publish(self, calls: Sequence[TaskCall]) -> list[Receipt]:
        """Send the messages. After an outage, and when time is up, the rest is not tried."""
        receipts: list[Receipt] = []
        ends = monotonic() + self._timeout
        outcome, reason = Outcome.NOT_SENT, "the broker was slow, and time was up"
        with self._lock:
            for call in calls:
                if monotonic() > ends:
                    break
                receipts.append(self._send(call))
                if receipts[-1].outcome is Outcome.BROKER_DOWN:
                    outcome, reason = Outcome.BROKER_DOWN, receipts[-1].reason
                    break
        left = calls[len(receipts) :]
        return receipts + [Receipt(call.message.id, outcome, reason) for call in left]

    def probe(self) -> str:
        """Ask the broker whether it answers. Empty: yes; else the reason."""
        with self._lock:
            self._drop()
            try:
                self._open()
            except Exception as error:  # each transport has errors of its own
                return _outage_reason(error)
            finally:
                self._drop()
        return ""

    def close(self) -> None:
        """Let go of the connection."""
        with self._lock:
            self._drop()

    def _send(self, call: TaskCall) -> Receipt:
        message, address = call.message, call.address
        try:
            connection = self._open()
        except Exception as error:
            return Receipt(message.id, Outcome.BROKER_DOWN, _outage_reason(error))
        try:
            channel: Any = connection.default_channel  # the stubs know none of its methods
            for entity in address.declare:
                maybe_declare(entity, channel)
            others = dict(call.properties)
            properties = {name: others.pop(name, None) for name in _KOMBU_PARAMETERS}
            channel.basic_publish(
                channel.prepare_message(
                    call.body, headers=dict(call.headers), properties=others, **properties
                ),
                exchange=address.exchange,
                routing_key=address.routing_key,
            )
        except Exception as error:  # each transport has errors of its own
            self._drop()
            down: Any = (*connection.connection_errors, OSError)
            if isinstance(error, down):
                return Receipt(message.id, Outcome.BROKER_DOWN, _outage_reason(error))
            if isinstance(error, connection.channel_errors) and not _QUEUE_ERRORS & _error_codes(
                error
            ):
                reason = f"the broker takes nothing: {' '.join(sorted(_error_codes(error)))}"
                return Receipt(message.id, Outcome.BROKER_DOWN, reason)
            return Receipt(message.id, Outcome.FAILED, f"kombu raised {type(error).__name__}")
        return Receipt(message.id, Outcome.CONFIRMED)

    def _open(self) -> Connection:
        if self._pid != os.getpid():
            self._connection = None  # after a fork it is the parent's
        if self._connection is None:
            timeouts = {
                "socket_timeout": self._timeout,
                "socket_connect_timeout": _CONNECT_TIMEOUT,
                "max_retries": 1,
            }
            connection = self._app.connection_for_write(
                connect_timeout=_CONNECT_TIMEOUT, transport_options=timeouts
            )
            connection.ensure_connection(max_retries=1, timeout=_CONNECT_TIMEOUT)
            self._connection, self._pid = connection, os.getpid()
        return self._connection

    def _drop(self) -> None:
        connection, self._connection = self._connection, None
        if connection is not None and self._pid == os.getpid():
            with suppress(Exception):
                connection.release()


def _outage_reason(error: Exception) -> str:
    # No text of theirs: some transports quote the URL with its password.
    return f"the broker cannot be reached: {type(error.__cause__ or error).__name__}"


def _error_codes(error: Exception) -> set[str]:
    """The kind of a refusal: the error's class and, where the text begins with one, Redis's code."""
    # The command, with its values, stands before these words.
    answer = str(error).rpartition("caused error: ")[2]
    code = answer.partition(" ")[0]
    return {type(error).__name__} | ({code} if code.isupper() and code.isalpha() else set())


# Task messages to RabbitMQ through the pipelined confirms of the RabbitMQ publisher, to others through kombu.


class TaskPublisher(ABC):
    """Sends the calls of tasks. Which call a message becomes is up to subclasses."""

    supports_concurrent_publish: ClassVar[bool] = True

    def __init__(self, alias: str, options: CeleryOptions) -> None:
        self._alias = alias
        self._options = options
        self._lock = threading.RLock()
        self._senders: dict[tuple[str, bool], ConfirmingPublisher] = {}

    @property
    def longest_publish(self) -> timedelta:
        """As of the RabbitMQ publisher; through kombu 8 s more than ``CONFIRM_TIMEOUT``."""
        if self._kombu is not None:
            return timedelta(seconds=self._kombu.longest_publish)
        return timedelta(seconds=self._rabbitmq_options.longest_publish)

    def publish(self, messages: Sequence[Message]) -> list[Receipt]:
        """Send one round and wait for the broker's word on each message; raises nothing."""
        try:
            return self._publish(messages)
        except Exception as error:
            return unexpected_error(self._alias, error, messages)

    def probe(self) -> str:
        """Ask the broker whether it would take messages. Empty: yes; else the reason."""
        if self._kombu is not None:
            return self._kombu.probe()
        return self._sender_for(self._options.exchange, self._options.mandatory).probe()

    def close(self) -> None:
        """Let go of the connections. The publisher can be used again afterwards."""
        with self._lock:
            senders, self._senders = list(self._senders.values()), {}
            kombu = self.__dict__.get("_kombu")
        for sender in senders:
            sender.close()
        if kombu is not None:
            kombu.close()

    @abstractmethod
    def call_of(self, message: Message) -> TaskCall | Receipt:
        """The call, or the receipt of a message that is not to be sent."""

    def _publish(self, messages: Sequence[Message]) -> list[Receipt]:
        receipts: list[Receipt] = []
        calls: list[TaskCall] = []
        for message in messages:
            try:
                found = self.call_of(message)
            except UnsendableMessage as error:
                found = Receipt(message.id, Outcome.REJECTED, str(error))
            except Exception as error:  # it concerns this message only
                reason = f"it cannot be encoded ({type(error).__name__})"
                found = Receipt(message.id, Outcome.REJECTED, reason)
            if isinstance(found, TaskCall):
                calls.append(found)
            else:
                receipts.append(found)
        if self._kombu is not None:
            return receipts + self._kombu.publish(calls)
        groups: defaultdict[tuple[str, bool], list[TaskCall]] = defaultdict(list)
        for call in calls:
            groups[call.address.exchange, call.is_mandatory].append(call)
        if len(groups) < 2:  # nearly always
            return receipts + [each for group in groups.items() for each in self._send(*group)]
        # Side by side, so that a slow broker's time-outs do not add up.
        with ThreadPoolExecutor(len(groups)) as pool:
            for sent in pool.map(self._send, *zip(*groups.items(), strict=True)):
                receipts += sent
        return receipts

    def _send(self, group: tuple[str, bool], calls: Sequence[TaskCall]) -> list[Receipt]:
        """Send calls that all go to one exchange."""
        outgoing: list[Outgoing] = []
        receipts: list[Receipt] = []
        for call in calls:
            try:
                outgoing.append(_outgoing(call))
            except UnsendableMessage as error:
                receipts.append(Receipt(call.message.id, Outcome.REJECTED, str(error)))
        try:
            return receipts + (self._sender_for(*group).send(outgoing) if outgoing else [])
        except Exception as error:
            return unexpected_error(self._alias, error, [call.message for call in calls])

    def _sender_for(self, exchange: str, is_mandatory: bool) -> ConfirmingPublisher:
        """One sender per exchange: the broker closes the channel over one that is missing."""
        with self._lock:
            if (exchange, is_mandatory) not in self._senders:
                options = replace(self._rabbitmq_options, mandatory=is_mandatory)
                self._senders[exchange, is_mandatory] = ConfirmingPublisher(self._alias, options)
            return self._senders[exchange, is_mandatory]

    @cached_property
    def _app(self) -> Celery | None:
        app: Any = self._options.app  # the stubs know of paths only
        return find_app(app) if app else None

    @cached_property
    def _kombu(self) -> KombuTaskSender | None:
        if self._app is None or speaks_amqp(self._app):
            return None
        return KombuTaskSender(self._app, self._options.confirm_timeout)

    @cached_property
    def _rabbitmq_options(self) -> RabbitMQOptions:
        raw = self._options.connection if self._app is None else connection_options(self._app)
        connection, problems = read_connection_options(
            raw, f"OUTBOX['PUBLISHERS'][{self._alias!r}]"
        )
        if connection is None:
            raise settings_error(problems)
        return RabbitMQOptions(
            connection,
            mandatory=self._options.mandatory,
            confirm_timeout=self._options.confirm_timeout,
        )


def _outgoing(call: TaskCall) -> Outgoing:
    """The call encoded for AMQP. Raises ``UnsendableMessage``."""
    return Outgoing(
        call.message.id,
        call.address.exchange,
        call.address.routing_key,
        encoded(call.headers, call.properties),
        call.body,
    )


class CeleryPublisher(TaskPublisher):
    """The publisher for Celery workers. Options: docs/howto/celery.md."""

    def __init__(self, alias: str, options: Mapping[str, Any]) -> None:
        """Raises ``ImproperlyConfiguredOutbox`` naming every option that is wrong."""
        read, problems = read_options(alias, options)
        if problems:
            raise settings_error(problems)
        super().__init__(alias, read)

    @classmethod
    def check(cls, alias: str, options: Mapping[str, Any]) -> list[Problem]:
        """What is wrong with these options, as (problem, hint)."""
        read, problems = read_options(alias, options)
        if read.app:
            try:
                find_app(options["APP"])
            except Exception as error:  # whatever the import of somebody's module raises
                where = f"OUTBOX['PUBLISHERS'][{alias!r}]['APP']"
                problems.append(
                    (
                        f"{where} cannot be loaded: {type(error).__name__}.",
                        "Write the path that `celery -A` takes: 'project.celery:app'.",
                    )
                )
        return problems

    def call_of(self, message: Message) -> TaskCall | Receipt:
        """The call of the message's task, with the event as its argument."""
        task = task_for(self._options.tasks, message.topic)
        if task is None:
            reason = "no pattern in TASKS covers its topic"
            return Receipt(message.id, Outcome.REJECTED, reason, is_unroutable=True)
        try:
            address = address_of(self._options, self._app, task, message.topic)
        except Exception as error:  # the app's routers are the user's code
            reason = f"the app's routing of {task!r} raised {type(error).__name__}"
            return Receipt(message.id, Outcome.REJECTED, reason, is_unroutable=True)
        call = to_celery(message, task)
        properties = {
            "content_type": call.content_type,
            "content_encoding": call.content_encoding,
            "correlation_id": call.correlation_id,
            "delivery_mode": PERSISTENT,
            "message_id": call.correlation_id,
        }
        body = utf8(call.body, "its body")
        return TaskCall(message, address, call.headers, properties, body, self._options.mandatory)
