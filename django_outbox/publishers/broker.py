"""The interface for managing a broker's queues, used by commands, system checks and the admin.

A publisher class gives the import path of its implementation in the ``outbox_broker`` attribute.
registry.py uses that attribute to find the configured brokers.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass, field
from enum import Enum, auto
from typing import TYPE_CHECKING, ClassVar, Protocol

from django_outbox.exceptions import OutboxError
from django_outbox.messages import Message
from django_outbox.messages.routing import Routes
from django_outbox.publishers.base import Receipt

if TYPE_CHECKING:
    from django_outbox.transports import Worker
    from django_outbox.transports.dead_letters import MovableStore
    from django_outbox.transports.queues import ConsumedQueue


class Broker(Protocol):
    """The interface for managing and reading the queues of one configured broker.

    A method or property may raise ``ImproperlyConfiguredOutbox`` if the broker's settings are
    invalid.
    """

    conflict_hint: ClassVar[str]
    """Advice to show if a queue, exchange or topic exists with different properties."""
    transport: ClassVar[str] = ""
    """The name of the broker's type, such as ``"rabbitmq"``. It equals ``Source.transport`` of its
    workers.
    """
    alias: str
    """The alias of the broker's publisher. It is empty for the broker of ``OUTBOX["TOPOLOGY"]``."""

    @property
    def is_configured(self) -> bool:
        """Return whether the settings contain connection details for this broker."""

    @property
    def address(self) -> str:
        """Return the broker's hosts and ports, for use in error messages."""

    def queues(self) -> Sequence[ConsumedQueue]:
        """Return the queues that are configured for this broker."""

    def declare(self, *, dry_run: bool) -> Iterator[Finding[object]]:
        """Create missing queues, exchanges, bindings or Kafka topics, and yield the result for each.

        Existing ones are compared with the settings. With ``dry_run``, nothing is created. Raise
        ``BrokerUnavailable`` if the broker cannot be reached.
        """

    def bindings(self, published: Mapping[str, str], *, ask_broker: bool) -> Bindings:
        """Return which queues receive which topics.

        ``published`` maps each topic to the alias of its publisher. The method connects to the
        broker only if ``ask_broker`` is true, and may then raise ``BrokerUnavailable``.
        """

    def receiver(
        self,
        queues: Sequence[str],
        consumers: Sequence[str],
        prefetch: int,
        on_turn: Callable[[], object],
    ) -> Worker:
        """Return a worker that passes the messages of these queues to the named consumers.

        If ``consumers`` is empty, the worker calls all consumers that read the queues. ``prefetch``
        is the number of messages to fetch in advance, and ``on_turn`` is called on each iteration
        of the worker's loop.

        Raise ``UnknownConsumer`` if a name is not registered.
        """

    def dead_letters(self) -> MovableStore:
        """Return the store that holds this broker's dead letters."""

    def monitor(self, unlisted: Sequence[str]) -> QueueMonitor | None:
        """Return a new object that reads the length of this broker's queues.

        It covers the configured queues and the further queues named in ``unlisted``.

        Return None if the broker cannot report the length of queues.
        """
        return None

    def destination(self, consumer: str, queue: str) -> AbstractContextManager[Destination]:
        """Return a context manager that yields a ``Destination`` for replaying messages to one consumer.

        The messages are sent only to ``queue`` or, if that is empty, to the consumer's own queue.

        Raise ``NoQueueOfConsumer`` if the consumer's queue cannot be determined, or if the broker
        does not support such a replay, like Kafka.
        """

    def connector_target(self, routes: Routes) -> ConnectorTarget:
        """Return the settings that Debezium needs to publish these routes like the publisher does."""

    def connector_findings(self, routes: Routes) -> Sequence[Requirement]:
        """Check that Debezium can publish these routes to the broker, and return the results.

        The default implementation checks nothing and returns no results. Others raise
        ``BrokerUnavailable`` if the broker cannot be reached.
        """
        return ()


@dataclass(frozen=True, slots=True)
class QueueDepth:
    """The message and consumer counts that a broker reports for one queue.

    A count that the broker does not report is None.
    """

    name: str
    """The queue's name. It is empty if the entry describes only a dead-letter queue."""
    dead_letter_queue: str = ""
    backlog: int | None = None
    retrying: int | None = None
    dead: int | None = None
    attached: int | None = None
    problem: str = ""
    """Why the broker could not report the queue's length, or an empty string."""
    is_missing: bool = False
    """Whether the queue does not exist, and the broker therefore drops its messages."""
    unacknowledged: int = 0
    """How many messages workers took at least a minute ago and have not acknowledged.

    It is counted only on Redis, which does not return a killed worker's messages to the queue.
    """


class QueueMonitor(Protocol):
    """Reads the length of a broker's queues. It connects on first use and stays connected."""

    transport: str
    queues: list[QueueDepth]
    """The queues that ``read()`` reports on. These entries have names but no counts."""

    def read(self) -> Sequence[QueueDepth]:
        """Return the current counts of each queue. Only one thread may call this at a time.

        :raises BrokerUnavailable: If the broker cannot be reached.
        """

    def close(self) -> None:
        """Close the connection to the broker."""


@dataclass(frozen=True, slots=True)
class Bindings:
    """Describes which queues of one broker receive which topics."""

    where: str
    """The location of the broker's ``QUEUES`` option in the settings, for error messages."""
    unroutable: Mapping[str, str]
    """Maps each published topic that reaches no queue to the reason why."""
    queues: Sequence[ConsumedQueue]
    """The queues with their binding patterns, including other services' queues if they are known.
    """
    need_consumers: Sequence[ConsumedQueue] = ()
    """The queues for which this project should have a consumer for every bound topic."""
    is_read_by_tasks: bool = False
    """Whether Celery workers read the queues, so that a topic may be handled without a
    ``@consumer``.
    """
    caveat: str = ""
    """A note for the user if the bindings are incomplete, for example because the broker was not
    asked.
    """


@dataclass(frozen=True, slots=True)
class Destination:
    """The functions with which a replay sends messages to one consumer only."""

    publish: Callable[[Sequence[Message]], list[Receipt]]
    takes: Callable[[str], bool]
    """A function that returns whether the consumer handles a given topic."""
    keeps_order: bool = False
    """Whether one call of ``publish`` may have several messages of the same aggregate."""


@dataclass(frozen=True, slots=True)
class ConnectorTarget:
    """The broker that Debezium publishes to, and the connector settings for that broker."""

    prefix: str
    """The prefix of the CloudEvents headers on this broker, such as ``ce-`` or ``ce_``."""
    topics: Mapping[str, str]
    """Maps topic patterns to Kafka topics. If it is empty, a message's topic is its routing key."""
    sink: Mapping[str, str]
    headers: Mapping[str, str] = field(default_factory=dict)
    """Constant headers that every message needs in addition to the CloudEvents attributes."""
    producer: Mapping[str, str] = field(default_factory=dict)
    """Properties that Kafka's Java producer needs, in Kafka Connect and in Debezium Server."""

    @property
    def is_kafka(self) -> bool:
        """Return whether the target is Kafka, the only broker that Kafka Connect can write to."""
        return bool(self.topics)


@dataclass(frozen=True, slots=True)
class Requirement:
    """The result of checking one thing that Debezium needs from the broker or the database server."""

    text: str
    remedy: str = ""
    """How to fix the problem. This is empty if there is nothing to fix."""
    is_verified: bool = True
    """False if it could not be found out whether the requirement is met."""


# The result of declaring an item: an exchange, a queue, a binding or a Kafka topic.


class State(Enum):
    """The result of declaring one exchange, queue, binding or Kafka topic."""

    EXISTS = auto()
    """The item already exists and matches the settings."""
    CREATED = auto()
    """The item was missing and has been created."""
    MISSING = auto()
    """The item is missing, and was not created because this is a dry run."""
    BOUND = auto()
    """The binding now exists. AMQP does not report whether it existed before."""
    UNKNOWN = auto()
    """A dry run cannot tell whether the binding exists, because AMQP cannot query bindings."""
    CONFLICT = auto()
    """The item exists with different properties and was not changed."""
    REFUSED = auto()
    """The broker refused to create the item."""
    KEPT = auto()
    """This exchange exists in an outdated form, and it was left unchanged.

    It still works, and cannot be replaced while its queues are in use.
    """


@dataclass(frozen=True, slots=True)
class Finding[Item]:
    """An exchange, queue, binding or Kafka topic, and the result of declaring it."""

    item: Item
    """The declared item. ``str(item)`` gives its kind and its name in two columns."""
    state: State
    reason: str = ""

    @property
    def is_bad(self) -> bool:
        """Return whether the item conflicts with the settings, or the broker refused to create it."""
        return self.state in {State.CONFLICT, State.REFUSED}


class BrokerUnavailable(OutboxError):
    """The connection to the broker failed or was lost.

    Queues, exchanges and Kafka topics that were created before the failure still exist.
    """
