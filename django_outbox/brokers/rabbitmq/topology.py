"""Read the exchanges and queues from ``OUTBOX["TOPOLOGY"]``, and create them in RabbitMQ.

Each configured queue results in these exchanges, queues and bindings::

    EXCHANGE (topic) --patterns--> queue --rejected--> DEAD_LETTER_EXCHANGE --> queue.dead
                                     ^ |
                    expired, default | | republished by the consumer, confirmed
                            exchange | v
                                queue.retry.10s

A partitioned queue is routed like this::

    EXCHANGE --patterns--> queue.partitions --> queue.partitions.8 --the aggregate's bucket--> queue.0 ... queue.7
                                                        | without a bucket                        ^
                                                        v                                         |
                                               queue.partitions.hash --hash of the aggregate's id--

The publisher chooses the bucket, because RabbitMQ's consistent hash exchange reassigns most
aggregates after a restart.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import Future
from contextlib import closing
from dataclasses import dataclass, field, replace
from functools import partial
from importlib.util import find_spec
from typing import Any, Final, Literal, assert_never
from urllib.parse import urlsplit

from pika.spec import COMMAND_INVALID, PRECONDITION_FAILED

from django_outbox.brokers.rabbitmq.connection import CloseReason, Question, RequestConnection
from django_outbox.brokers.rabbitmq.nodes import ClusterConnection
from django_outbox.brokers.rabbitmq.options import (
    CONNECTION_KEYS,
    ConnectionOptions,
    read_connection_options,
)
from django_outbox.conf import (
    Problem,
    SettingsReader,
    WrongValue,
    amqp_name,
    flag,
    outbox_settings,
    text,
    valid,
    whole,
)
from django_outbox.consumers.registry import Consumer
from django_outbox.messages.amqp import BUCKETS
from django_outbox.publishers.broker import BrokerUnavailable, Finding, State
from django_outbox.publishers.registry import is_own_transport
from django_outbox.transports.queues import ConsumedQueue, queues_by_name, read_queue

#: The header that contains the aggregate id. RabbitMQ hashes it to choose the partition if a
#: message has no ``x-outbox-bucket-N`` header.
PARTITION_HEADER: Final = "ce-partitionkey"
CONSISTENT_HASH: Final = "x-consistent-hash"
DEFAULT_EXCHANGE: Final = "domain.events"
DEFAULT_DELAYS: Final = (1, 10, 60, 300)

#: These arguments make a quorum queue keep a dead-lettered message until the next queue confirms
#: it.
_KEEP_UNTIL_TAKEN: Final = {
    "x-dead-letter-strategy": "at-least-once",
    "x-overflow": "reject-publish",
}
#: The delivery limit of dead-letter queues. A quorum queue without a dead-letter exchange drops a
#: message that exceeds its limit, which is 20 by default from RabbitMQ 4. Each listing of dead
#: letters counts as a delivery. Older versions refuse -1 (unlimited), so the largest 32-bit integer
#: is used.
NO_LIMIT: Final = 2**31 - 1


@dataclass(frozen=True, slots=True)
class Exchange:
    """The description of a durable RabbitMQ exchange that ``outbox_topology`` creates."""

    name: str
    kind: str
    arguments: Mapping[str, Any] = field(default_factory=dict)

    def __str__(self) -> str:
        return f"exchange  {self.name}"


@dataclass(frozen=True, slots=True)
class Queue:
    """The description of a durable RabbitMQ queue that ``outbox_topology`` creates."""

    name: str
    arguments: Mapping[str, Any] = field(default_factory=dict)

    def __str__(self) -> str:
        return f"queue     {self.name}"


@dataclass(frozen=True, slots=True)
class Binding:
    """A binding from an exchange to a queue or to another exchange."""

    source: str
    destination: str
    key: str
    to_exchange: bool = False
    arguments: Mapping[str, Any] = field(default_factory=dict)

    def __str__(self) -> str:
        return f"binding   {self.source} --{self.key}--> {self.destination}"


type Item = Exchange | Queue | Binding


@dataclass(frozen=True, slots=True)
class WorkQueue(ConsumedQueue):
    """The configuration of a queue that consumers read, including retries and partitions."""

    retry_delays: tuple[int, ...] = DEFAULT_DELAYS
    kind: Literal["quorum", "classic"] = "quorum"
    keeps_type: bool = False
    """Whether it may exist as a classic queue instead, because the settings name no type."""
    delivery_limit: int = 20
    """The number of deliveries after which a quorum queue dead-letters a message.

    This is a last resort, and should be higher than the ``max_attempts`` of the consumers.
    """
    partitions: int = 0
    """The number of partitions, or 0 for a single queue.

    Each partition has a single active consumer, so the messages of one aggregate are handled in
    order.
    """
    needs_order: bool = True
    """Whether ``outbox_consume`` refuses the queue unless it has partitions."""
    arguments: Mapping[str, Any] = field(default_factory=dict)
    """Additional RabbitMQ arguments for the queue, such as ``x-max-length``."""

    @property
    def names(self) -> tuple[str, ...]:
        """The names of the queue's partitions, or only its own name if it is not partitioned."""
        if not self.partitions:
            return (self.name,)
        return tuple(f"{self.name}.{number}" for number in range(self.partitions))

    @property
    def is_ordered(self) -> bool:
        """Whether a failed message blocks later ones until it is retried, as in a partitioned queue."""
        return self.partitions > 0

    @property
    def promises_order(self) -> bool:
        """Whether the queue has partitions, and does not say that it needs no order."""
        return self.is_ordered and self.needs_order

    @property
    def has_delivery_limit(self) -> bool:
        """Whether it is a quorum queue."""
        return self.kind == "quorum"

    def loses_order_of(self, consumers: Iterable[Consumer]) -> bool:
        """Return whether ``outbox_consume`` would break an order on which one of these consumers may rely."""
        has_events = any(not consumer.runs_tasks for consumer in self.receivers(consumers))
        return self.needs_order and has_events and not self.is_ordered

    @property
    def waits_unacknowledged(self) -> bool:
        """Whether a message stays unacknowledged while it waits for a retry.

        That is the case in a partitioned queue. The wait then counts against RabbitMQ's
        ``consumer_timeout``.
        """
        return self.is_ordered

    @property
    def has_buckets(self) -> bool:
        """Whether partitions are chosen by the ``x-outbox-bucket-N`` header instead of a hash
        exchange.

        This is true for 1 to 64 partitions. An aggregate then keeps its partition when RabbitMQ
        restarts.
        """
        return 0 < self.partitions <= len(BUCKETS)

    @property
    def entrance(self) -> tuple[str, str]:
        """The exchange and routing key that send a message only to this queue."""
        if self.partitions:
            return f"{self.name}.partitions", self.name
        return "", self.name


@dataclass(frozen=True, slots=True)
class Topology:
    """All exchanges and queues that the settings describe."""

    exchange: str = DEFAULT_EXCHANGE
    dead_letter_exchange: str = f"{DEFAULT_EXCHANGE}.dead"
    queues: tuple[WorkQueue, ...] = ()
    other_dead_letter_queues: tuple[str, ...] = ()
    """Dead-letter queues that are declared elsewhere, for example by a Celery app."""
    management_url: str = field(default="", repr=False)
    """The URL of RabbitMQ's management API, or an empty string if none is configured."""

    @property
    def dead_letter_queues(self) -> tuple[str, ...]:
        """The names of all dead-letter queues of this service."""
        own = (queue.dead_letter_queue for queue in self.queues)
        return tuple(dict.fromkeys((*own, *self.other_dead_letter_queues)))

    def queue_of(self, name: str) -> WorkQueue | None:
        """Return the configured queue that has this name or a partition of this name, or None."""
        return next((queue for queue in self.queues if name in (queue.name, *queue.names)), None)

    def work_queue(self, name: str) -> WorkQueue:
        """Return the configured queue for this name, or else a queue with default options."""
        return self.queue_of(name) or WorkQueue(name)

    def items(self) -> Iterator[Item]:
        """Yield all exchanges, queues and bindings, in an order in which they can be created."""
        yield from self.exchanges()
        for queue in self.queues:
            yield from self.items_of(queue, has_buckets=queue.has_buckets)

    def exchanges(self) -> Iterator[Exchange]:
        """Yield the topic exchange and the dead-letter exchange, which all queues share."""
        yield Exchange(self.exchange, "topic")
        yield Exchange(self.dead_letter_exchange, "direct")

    def items_of(self, queue: WorkQueue, *, has_buckets: bool) -> Iterator[Item]:
        """Yield the exchanges, queues and bindings that one configured queue needs.

        ``has_buckets`` matters only for a partitioned queue. If it is true, a message's
        ``x-outbox-bucket-N`` header chooses the partition. Otherwise, RabbitMQ's consistent hash
        exchange does.
        """
        yield Queue(queue.dead_letter_queue, _dead_letter_arguments(queue))
        yield Binding(self.dead_letter_exchange, queue.dead_letter_queue, queue.name)
        for name in queue.names:
            yield Queue(name, self.arguments_of(queue))
        for delay, name in queue.wait_queues:
            yield Queue(name, _wait_arguments(queue, delay))
        if not queue.partitions:
            yield from self.topic_bindings(queue)
            return
        entrance, _ = queue.entrance
        # A consistent hash exchange can choose different destinations after RabbitMQ restarts. The
        # entrance still has this type because an existing exchange cannot change it. With buckets it has
        # only one destination, so a restart changes nothing.
        yield _hash(entrance)
        by_bucket, by_hash = _by_bucket(entrance, queue.partitions), entrance
        if has_buckets:
            by_hash = _by_hash(entrance)
            yield Exchange(by_bucket, "headers", {"alternate-exchange": by_hash})
            for number, name in enumerate(queue.names):
                # the header's value is ignored
                buckets = dict.fromkeys(BUCKETS[number :: queue.partitions])
                yield Binding(by_bucket, name, "bucket", arguments={"x-match": _ANY, **buckets})
            yield _hash(by_hash)
        for name in queue.names:
            yield Binding(by_hash, name, "1")  # the key is a weight, so all partitions are equal
        if has_buckets:
            yield Binding(entrance, by_bucket, "1", to_exchange=True)
        yield from self.topic_bindings(queue)

    def topic_bindings(self, queue: WorkQueue) -> list[Binding]:
        """Return the bindings through which a queue receives its topics, one for each pattern."""
        entrance, _ = queue.entrance
        return [
            Binding(self.exchange, entrance or queue.name, pattern, to_exchange=bool(entrance))
            for pattern in queue.patterns
        ]

    def arguments_of(self, queue: WorkQueue) -> dict[str, Any]:
        """Return the arguments for declaring a work queue or each of its partitions."""
        arguments: dict[str, Any] = {
            "x-queue-type": queue.kind,
            "x-dead-letter-exchange": self.dead_letter_exchange,
            "x-dead-letter-routing-key": queue.name,
        }
        if queue.kind == "quorum":
            arguments["x-delivery-limit"] = queue.delivery_limit
            arguments |= _KEEP_UNTIL_TAKEN
        if queue.partitions:
            arguments["x-single-active-consumer"] = True
        return {**arguments, **queue.arguments}


#: Match if any one of the headers is present, including headers whose names begin with "x-".
_ANY: Final = "any-with-x"


def _by_bucket(entrance: str, partitions: int) -> str:
    """Return the name of the exchange that chooses a partition by the ``x-outbox-bucket-N`` header.

    The publisher computes that header from the aggregate id. ``entrance`` is the name of the
    exchange through which messages reach the partitioned queue. Each number of partitions has its
    own exchange.
    """
    return f"{entrance}.{partitions}"


def _by_hash(entrance: str) -> str:
    """Return the name of the exchange that chooses a partition by hashing the aggregate id.

    It receives the messages that have no ``x-outbox-bucket-N`` header. ``entrance`` is the name of
    the exchange through which messages reach the partitioned queue.
    """
    return f"{entrance}.hash"


def _hash(name: str) -> Exchange:
    return Exchange(name, CONSISTENT_HASH, {"hash-header": PARTITION_HEADER})


def _dead_letter_arguments(queue: WorkQueue) -> dict[str, Any]:
    if queue.kind == "quorum":
        return {"x-queue-type": "quorum", "x-delivery-limit": NO_LIMIT}
    return {"x-queue-type": queue.kind}


def _wait_arguments(queue: WorkQueue, delay: int) -> dict[str, Any]:
    arguments: dict[str, Any] = {
        "x-queue-type": queue.kind,
        "x-message-ttl": delay * 1000,
        "x-dead-letter-exchange": "",
        "x-dead-letter-routing-key": queue.name,
    }
    return arguments | _KEEP_UNTIL_TAKEN if queue.kind == "quorum" else arguments


# Reading the settings.

WHERE: Final = "OUTBOX['TOPOLOGY']"


def topology_setting() -> Any:
    """Return the unparsed ``OUTBOX["TOPOLOGY"]``, with the defaults that ``RECEIVE_FROM`` implies.

    These are the connection of the Celery app, and a queue for each name. Nothing is implied if the app's broker is not RabbitMQ.
    """
    settings = outbox_settings()
    written, names = settings.topology, settings.celery.receive_from
    # The system checks report a value that is not a dict, and that Celery is missing.
    if not (names and isinstance(written, Mapping) and find_spec("celery")):
        return written
    from django_outbox.brokers.celery.connection import project_connection

    connection = project_connection()
    if not (connection and isinstance(written.get("QUEUES", {}), Mapping)):
        return written
    queues = dict(written.get("QUEUES", {}))
    for name in names:
        queues.setdefault(name, {})
    if "URL" in written or _default_has_url():
        connection = {}
    return {**connection, **written, "QUEUES": queues}


def _default_has_url() -> bool:
    """Return whether the publisher ``default`` has a URL that ``TOPOLOGY`` can use."""
    default = outbox_settings().publishers.get("default")
    return default is not None and "URL" in default.options and not is_own_transport("default")


def topology(publisher: str = "") -> Topology:
    """Return the topology that ``OUTBOX["TOPOLOGY"]`` describes.

    :param publisher: The publisher whose exchange is used if ``TOPOLOGY`` names none. If this is
        empty, the publisher ``default`` is used.
    :raises ImproperlyConfiguredOutbox: If the setting is invalid.
    """
    return valid(*read_topology(topology_setting(), _published_to(publisher)))


def topology_without_consumers() -> Topology:
    """Return the topology without the queues' option ``CONSUMERS``, which needs Django's apps to be loaded."""
    raw = topology_setting()
    if isinstance(raw, Mapping) and isinstance(queues := raw.get("QUEUES"), Mapping):
        plain = {
            name: {key: value for key, value in options.items() if key != "CONSUMERS"}
            for name, options in queues.items()
            if isinstance(options, Mapping)
        }
        raw = {**raw, "QUEUES": {**queues, **plain}}
    return valid(*read_topology(raw, _published_to("")))


def without_unused_wait_queues(planned: Topology) -> Topology:
    """Return the topology without the wait queues of the durable inbox, which retries in the database.

    A process that handles such a queue's messages directly creates them with the whole topology.
    """
    stored = outbox_settings().celery.receive_from
    queues = [
        replace(queue, retry_delays=()) if queue.name in stored else queue
        for queue in planned.queues
    ]
    return replace(planned, queues=tuple(queues))


def connection_settings(publisher: str = "") -> tuple[Mapping[str, Any], str]:
    """Return the raw connection options, and the name of the setting that they come from.

    :param publisher: The alias of the publisher whose options to return. If this is empty, the
        options come from ``OUTBOX["TOPOLOGY"]`` if it has a URL, and otherwise from the publisher
        ``default``.
    :returns: The options and the setting's name, as ``read_connection_options`` takes them.
    """
    settings = outbox_settings()
    if publisher:
        options = settings.publishers[publisher].options
        return _connecting(options), f"OUTBOX['PUBLISHERS'][{publisher!r}]"
    raw = topology_setting()
    if not (isinstance(raw, Mapping) and "URL" in raw) and _default_has_url():
        return connection_settings("default")
    return _connecting(raw if isinstance(raw, Mapping) else {}), WHERE


def configured_connection(publisher: str = "") -> ConnectionOptions:
    """Return the parsed options for connecting to RabbitMQ to consume messages or create queues.

    :param publisher: The alias of the publisher whose options to use. If this is empty, the options
        come from ``OUTBOX["TOPOLOGY"]`` if it has a URL, and otherwise from the publisher
        ``default``.
    :raises ImproperlyConfiguredOutbox: If the options are missing or invalid.
    """
    return valid(*read_connection_options(*connection_settings(publisher)))


def read_topology(
    raw: object, published_to: str = DEFAULT_EXCHANGE
) -> tuple[Topology, list[Problem]]:
    """Parse the ``TOPOLOGY`` setting, and return the topology and a list of (problem, hint) pairs.

    ``published_to`` is the exchange to use if the setting names none.
    """
    if not isinstance(raw, Mapping):
        return Topology(), [(f"{WHERE} must be a dict.", 'Write {"QUEUES": {"ledger": {…}}}.')]
    reader = SettingsReader(raw, WHERE)
    exchange = reader.read("EXCHANGE", amqp_name, published_to)
    dead = reader.read("DEAD_LETTER_EXCHANGE", amqp_name, f"{exchange}.dead")
    none: Mapping[str, Mapping[str, Any]] = {}
    named = reader.read("QUEUES", queues_by_name(amqp_name), none)
    nothing: tuple[str, ...] = ()
    other_dead = reader.read("DEAD_LETTER_QUEUES", _names, nothing)
    management_url = reader.read("MANAGEMENT_URL", _http_url, "")
    reader.find_unknown(CONNECTION_KEYS)
    queues = [_read_queue(name, options, reader.problems) for name, options in named.items()]
    found = Topology(exchange, dead, tuple(queues), other_dead, management_url)
    for name in filter(found.queue_of, other_dead):
        reader.add(
            f"{WHERE}['DEAD_LETTER_QUEUES'] has {name!r}, which is a work queue.",
            "List only additional dead-letter queues. Those that belong to QUEUES are included"
            " automatically.",
        )
    return found, reader.problems


def _published_to(publisher: str) -> str:
    """Return the publisher's ``EXCHANGE`` option, or ``DEFAULT_EXCHANGE`` without a valid one."""
    config = outbox_settings().publishers.get(publisher or "default")
    try:
        return amqp_name(config.options["EXCHANGE"]) if config else DEFAULT_EXCHANGE
    except KeyError, WrongValue:
        return DEFAULT_EXCHANGE


def _connecting(options: Mapping[str, Any]) -> dict[str, Any]:
    return {key: value for key, value in options.items() if key in CONNECTION_KEYS}


def _read_queue(name: str, options: Mapping[str, Any], problems: list[Problem]) -> WorkQueue:
    reader = SettingsReader(options, f"{WHERE}['QUEUES'][{name!r}]", problems)
    common = read_queue(name, reader, DEFAULT_DELAYS)
    kind = reader.read("TYPE", _kind, WorkQueue(name).kind)
    given = reader.given(
        DELIVERY_LIMIT=whole(1), PARTITIONS=whole(0), ARGUMENTS=_arguments, NEEDS_ORDER=flag
    )
    reader.find_unknown()
    keeps_type = "TYPE" not in options and name in outbox_settings().celery.receive_from
    return WorkQueue(**common, kind=kind, keeps_type=keeps_type, **given)


def _names(value: Any) -> tuple[str, ...]:
    if isinstance(value, str) or not isinstance(value, Sequence):
        raise WrongValue('must be a list of names of queues: ["celery.dead"].')
    return tuple(text(name) for name in value)


def _http_url(value: Any) -> str:
    try:
        parts = urlsplit(text(value))
        is_url = parts.scheme in ("http", "https") and bool(parts.hostname and parts.port)
    except ValueError:
        is_url = False
    if not is_url:
        raise WrongValue("must be http:// or https:// with a host and a port.")
    return text(value)


def _kind(value: Any) -> Literal["quorum", "classic"]:
    if value == "quorum":
        return "quorum"
    if value == "classic":
        return "classic"
    raise WrongValue("must be 'quorum' or 'classic'.")


def _arguments(value: Any) -> Mapping[str, Any]:
    if not isinstance(value, Mapping) or not all(isinstance(name, str) for name in value):
        raise WrongValue('must be a dict of queue arguments: {"x-max-length": 100000}.')
    return dict(value)


# Declaring a topology. Existing items are never changed or deleted, except for the bindings that
# choose a partition, because RabbitMQ cannot change a queue's arguments and a queue may contain
# messages. A conflict is reported with the broker's error text.

_PLUGIN: Final = "rabbitmq_consistent_hash_exchange"


def declare(
    topology: Topology, options: ConnectionOptions, *, dry_run: bool = False
) -> Iterator[Finding[Item]]:
    """Create each missing exchange, queue and binding in RabbitMQ, and yield the result for each.

    It is safe to call this repeatedly. With ``dry_run``, nothing is changed, and bindings are not
    checked.

    :raises BrokerUnavailable: If RabbitMQ is unreachable.
    """
    connection: AskingConnection | None = None

    def broker() -> AskingConnection:
        nonlocal connection
        if connection is None or connection.is_closed:
            connection = AskingConnection(options, "outbox_topology")
        return connection

    try:
        for exchange in topology.exchanges():
            yield _find(exchange, broker, dry_run=dry_run)
        for queue in topology.queues:
            yield from _declare_queue(topology, queue, broker, dry_run=dry_run)
    finally:
        if connection is not None:
            connection.close()


def declare_wait_queues(queue: WorkQueue, options: ConnectionOptions) -> None:
    """Create only the queue's wait queues. A refusal is ignored.

    :raises BrokerUnavailable: If RabbitMQ is unreachable.
    """
    with closing(AskingConnection(options, "outbox_topology")) as connection:
        for delay, name in queue.wait_queues:
            connection.declare(Queue(name, _wait_arguments(queue, delay)))


def _declare_queue(
    topology: Topology, queue: WorkQueue, broker: Callable[[], AskingConnection], *, dry_run: bool
) -> Iterator[Finding[Item]]:
    entrance = _hash(queue.entrance[0])
    is_kept = queue.has_buckets and _is_hashed_and_in_use(queue, broker())
    has_buckets = queue.has_buckets and not is_kept
    items = topology.items_of(queue, has_buckets=has_buckets)
    as_classic = topology.items_of(replace(queue, kind="classic"), has_buckets=has_buckets)
    for item, classic in zip(items, as_classic, strict=True):
        finding = _find(item, broker, dry_run=dry_run)
        if finding.state is State.CONFLICT and queue.keeps_type:
            other = _find(classic, broker, dry_run=dry_run)
            finding = finding if other.is_bad else other
        yield finding
        source = item.source if isinstance(item, Binding) else item.name
        if has_buckets and finding.is_bad and source.startswith(entrance.name):
            return  # keep the old routing to the partitions until its replacement is complete
    if is_kept:
        yield Finding(entrance, State.KEPT, _WHY_KEPT)
    elif has_buckets and not dry_run:
        refused = broker().ask(partial(_unbind_former, queue))
        if isinstance(refused, CloseReason):
            yield Finding(entrance, State.REFUSED, refused.text)


def _find(item: Item, broker: Callable[[], AskingConnection], *, dry_run: bool) -> Finding[Item]:
    if isinstance(item, Binding):
        if dry_run:
            return Finding(item, State.UNKNOWN)
        refused = broker().declare(item)
        return Finding(item, State.REFUSED, refused.text) if refused else Finding(item, State.BOUND)
    absent = broker().declare(item, passive=True)
    if absent and not absent.is_missing:
        return Finding(item, State.REFUSED, absent.text)
    if absent and dry_run:
        return Finding(item, State.MISSING)
    # Existing items are declared too. This changes nothing, but makes the broker compare the
    # arguments.
    refused = broker().declare(item)
    if refused is None:
        return Finding(item, State.CREATED if absent else State.EXISTS)
    if refused.code == COMMAND_INVALID and isinstance(item, Exchange):
        return Finding(item, State.REFUSED, _unknown_type(item))
    is_other = refused.code == PRECONDITION_FAILED and not absent
    return Finding(item, State.CONFLICT if is_other else State.REFUSED, refused.text)


_WHY_KEPT: Final = (
    "a restart of RabbitMQ can move aggregates to other partitions, so events may be handled out"
    " of order. To fix this, upgrade and stop all relays, wait until the partitions are empty,"
    " stop their consumers, and run this command again"
)


def _is_hashed_and_in_use(queue: WorkQueue, broker: AskingConnection) -> bool:
    """Return whether the queue is in use and still partitioned by the consistent hash exchange.

    Switching such a queue to routing by bucket header moves most aggregates to another
    partition, where a new event could overtake one that is waiting or being handled. RabbitMQ does not report unacknowledged messages, so a partition also counts
    as in use if it has a consumer.
    """
    entrance, _ = queue.entrance
    if broker.declare(_hash(entrance), passive=True):
        return False  # the exchange does not exist
    is_replaced = broker.declare(_hash(_by_hash(entrance)), passive=True) is None
    return not is_replaced and any(_is_in_use(name, broker) for name in queue.names)


def left_unpartitioned(queue: str, options: ConnectionOptions) -> int:
    """Return how many messages wait in the queue that a partitioned one was before it had partitions.

    :raises BrokerUnavailable: If RabbitMQ is unreachable.
    """
    with closing(AskingConnection(options, "outbox_topology")) as connection:
        answer = connection.ask_for_queue(queue, passive=True)
    return 0 if isinstance(answer, CloseReason) else int(answer.method.message_count)


def _is_in_use(queue: str, broker: AskingConnection) -> bool:
    answer = broker.ask_for_queue(queue, passive=True)
    if isinstance(answer, CloseReason):
        return not answer.is_missing
    return bool(answer.method.message_count or answer.method.consumer_count)


def _unbind_former(queue: WorkQueue, channel: Any, done: Callable[[Any], None]) -> None:
    """Remove a partitioned queue's bindings for the hash exchange or another number of partitions.

    ``done`` is called once RabbitMQ has removed them all.
    """
    entrance, _ = queue.entrance
    most = len(BUCKETS)
    for number in range(most):
        channel.queue_unbind(f"{queue.name}.{number}", entrance, "1")
        if number >= queue.partitions:
            channel.queue_unbind(f"{queue.name}.{number}", _by_hash(entrance), "1")
    for partitions in range(1, most + 1):
        if partitions != queue.partitions:
            channel.exchange_unbind(_by_bucket(entrance, partitions), entrance, "1")
    channel.basic_qos(prefetch_count=1, callback=done)  # answered after all the unbinds


def _unknown_type(item: Exchange) -> str:
    if item.kind == CONSISTENT_HASH:
        return f"partitions need a plugin on the broker: rabbitmq-plugins enable {_PLUGIN}"
    return f"the broker does not support exchanges of type {item.kind!r}"


class AskingConnection(ClusterConnection, RequestConnection):
    """A connection to a working node that sends one request at a time."""

    def ask(self, question: Question) -> Any:
        """Send one request to RabbitMQ, and wait for the answer.

        Return the broker's answer, or a ``CloseReason`` if the broker refuses the request.

        :raises BrokerUnavailable: If the connection fails.
        """
        return answer_of(self.request(question))

    def declare(self, item: Item, *, passive: bool = False) -> CloseReason | None:
        """Declare the item, or only check that it exists if ``passive`` is true.

        :returns: None on success, or the reason why the broker refused.
        :raises BrokerUnavailable: If the connection fails.
        """
        answer = self.ask(lambda channel, done: send_declaration(channel, item, passive, done))
        return answer if isinstance(answer, CloseReason) else None

    def ask_for_queue(self, name: str, **options: bool) -> Any:
        """Declare a queue with pika's options, and return the broker's answer as ``ask()`` does."""
        return self.ask(lambda channel, done: channel.queue_declare(name, callback=done, **options))


def answer_of(request: Future[Any]) -> Any:
    """Wait for a request, and return the broker's answer or the ``CloseReason`` of its refusal.

    :raises BrokerUnavailable: If the connection has failed.
    """
    answer = request.result()
    if isinstance(answer, CloseReason) and not answer.code:
        raise BrokerUnavailable(f"No connection to RabbitMQ: {answer.text}")
    return answer


def send_declaration(channel: Any, item: Item, passive: bool, done: Callable[[Any], None]) -> None:
    """Declare the item on a pika channel, or only ask whether it exists if ``passive`` is true."""
    match item:
        case Exchange(name, kind, arguments):
            channel.exchange_declare(
                name, kind, passive, durable=True, arguments=dict(arguments), callback=done
            )
        case Queue(name, arguments):
            channel.queue_declare(
                name, passive, durable=True, arguments=dict(arguments), callback=done
            )
        case Binding(source, destination, key, to_exchange=True):
            channel.exchange_bind(destination, source, key, callback=done)
        case Binding(source, destination, key, arguments=arguments):
            channel.queue_bind(destination, source, key, dict(arguments), callback=done)
        case _ as never:
            assert_never(never)
