"""The contract of a broker with queues: what commands, checks and the admin ask of it beside publishing.

A publisher names its implementation as ``outbox_broker``; registry.py finds those of the settings.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass, field
from enum import Enum, auto
from typing import TYPE_CHECKING, Any, ClassVar, Generic, Protocol, TypeVar

from django_outbox.consumers.queues import ConsumedQueue
from django_outbox.exceptions import OutboxError
from django_outbox.messages import Message
from django_outbox.publishers.base import Receipt
from django_outbox.routing import Routes

if TYPE_CHECKING:
    from django_outbox.consumers.dead_letters import DeadLetterStore
    from django_outbox.consumers.receiver import Receiver
    from django_outbox.databases.capturing import Requirement


class Broker(Protocol):
    """One broker of the settings. Any member raises ``ImproperlyConfiguredOutbox`` where these are wrong."""

    conflict_hint: ClassVar[str]
    """What to do about an item that exists with other properties."""
    alias: str
    """Of its publisher; empty for the broker of ``OUTBOX["TOPOLOGY"]``."""

    @property
    def is_configured(self) -> bool:
        """Whether the settings say how to connect."""

    @property
    def address(self) -> str:
        """Hosts and ports, for error messages."""

    def queues(self) -> Sequence[ConsumedQueue]:
        """The queues that the settings name."""

    def declare(self, *, dry_run: bool) -> Iterator[Finding[object]]:
        """Create what is missing and compare what exists. Raises ``BrokerUnavailable``."""

    def bindings(self, published: Mapping[str, str], *, ask_broker: bool) -> Bindings:
        """Which queues get which topics. ``published``: topic -> alias of its publisher.

        Connects only with ``ask_broker``, and may then raise ``BrokerUnavailable``.
        """

    def receiver(
        self,
        queues: Sequence[str],
        consumers: Sequence[str],
        prefetch: int,
        on_turn: Callable[[], object],
    ) -> Receiver[Any]:
        """The receiver of these queues, for the named consumers or for all. Raises ``UnknownConsumer``."""

    def dead_letters(self) -> DeadLetterStore:
        """The store of its dead letters."""

    def destination(self, consumer: str, queue: str) -> AbstractContextManager[Destination]:
        """Where this consumer alone is reached, or the queue if one is given. Raises ``NoQueueOfConsumer``."""

    def connector_target(self, routes: Routes) -> ConnectorTarget:
        """What Debezium needs to publish these routes as the publisher would."""

    def connector_findings(self, routes: Routes) -> Sequence[Requirement]:
        """Ask the broker whether Debezium can publish these routes to it. Raises ``BrokerUnavailable``."""
        return ()


@dataclass(frozen=True, slots=True)
class Bindings:
    """Which queues of one broker get which topics."""

    where: str
    """The place of its ``QUEUES`` in the settings."""
    unroutable: Mapping[str, str]
    """Published topic -> why it reaches no queue."""
    queues: Sequence[ConsumedQueue]
    """With the patterns that they are bound to; those of other services too, where known."""
    need_consumers: Sequence[ConsumedQueue] = ()
    """The queues among them for whose every topic this project should have a consumer."""
    is_read_by_tasks: bool = False
    """Whether task workers read the queues: the registry of consumers does not know their tasks."""
    caveat: str = ""
    """What could not be found out."""


@dataclass(frozen=True, slots=True)
class Destination:
    """How to publish to one consumer alone."""

    publish: Callable[[Sequence[Message]], list[Receipt]]
    takes: Callable[[str], bool]
    """Whether the consumer takes messages of a topic."""


@dataclass(frozen=True, slots=True)
class ConnectorTarget:
    """Where the routes have Debezium publish to, and what Debezium Server is told of it."""

    prefix: str
    """The prefix of the CloudEvents headers."""
    topics: Mapping[str, str]
    """Topic pattern -> Kafka topic; empty: the topic itself is the routing key."""
    sink: Mapping[str, str]
    headers: Mapping[str, str] = field(default_factory=dict)
    """Constant headers that every message needs beside the CloudEvents attributes."""
    producer: Mapping[str, str] = field(default_factory=dict)
    """Properties that Kafka's Java producer needs, in Kafka Connect and in Debezium Server."""

    @property
    def is_kafka(self) -> bool:
        """Whether Kafka Connect, which writes to nothing else, can run the connector."""
        return bool(self.topics)


# The result of declaring an item: an exchange, a queue, a binding or a Kafka topic.

Item = TypeVar("Item", covariant=True)


class State(Enum):
    """What was found out about one item, or done about it."""

    EXISTS = auto()
    """It is there as asked for."""
    CREATED = auto()
    """It was not there and is now."""
    MISSING = auto()
    """It is not there; only with ``dry_run``, which creates nothing."""
    BOUND = auto()
    """The binding is there now; AMQP does not tell whether it was before."""
    UNKNOWN = auto()
    """A binding, with ``dry_run``: AMQP has no way to ask for one."""
    CONFLICT = auto()
    """It is there with other properties. It was left as it is."""
    REFUSED = auto()
    """The broker does not let it be made."""
    KEPT = auto()
    """It works as an earlier version made it, and cannot be changed while it is in use."""


@dataclass(frozen=True, slots=True)
class Finding(Generic[Item]):
    """One item and what became of it."""

    item: Item
    """Its ``str`` is its kind and its name, in two columns."""
    state: State
    reason: str = ""

    @property
    def is_bad(self) -> bool:
        """Whether somebody has to act."""
        return self.state in {State.CONFLICT, State.REFUSED}


class BrokerUnavailable(OutboxError):
    """No connection to the broker could be made, or it was lost. What was declared before stays."""
