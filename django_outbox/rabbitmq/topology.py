"""Exchanges and queues: what ``OUTBOX["TOPOLOGY"]`` asks for, and making it exist.

Worked out in full from few choices::

    EXCHANGE (topic) --patterns--> queue --rejected--> DEAD_LETTER_EXCHANGE --> queue.dead
                                     ^ |
                    expired, default | | republished by the consumer, confirmed
                            exchange | v
                                queue.retry.10s

and, where the queue is partitioned::

    EXCHANGE --patterns--> queue.partitions --> queue.partitions.8 --the aggregate's bucket--> queue.0 ... queue.7
                                                        | without a bucket                        ^
                                                        v                                         |
                                               queue.partitions.hash --hash of the aggregate's id--
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import Future
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final, Literal, TypeAlias, assert_never
from urllib.parse import urlsplit

from pika import exceptions
from pika.spec import COMMAND_INVALID, NOT_FOUND, PRECONDITION_FAILED

from django_outbox.amqp import BUCKETS
from django_outbox.conf import (
    Problem,
    SettingsReader,
    WrongValue,
    outbox_settings,
    settings_error,
    text,
    whole,
)
from django_outbox.consumers.queues import ConsumedQueue, queues_by_name, read_queue
from django_outbox.publishers.broker import BrokerUnavailable, Finding, State
from django_outbox.rabbitmq.connection import CloseReason, Connection, refusal
from django_outbox.rabbitmq.options import (
    CONNECTION_KEYS,
    ConnectionOptions,
    read_connection_options,
)

#: The header by whose hash a message without a bucket gets its partition: the aggregate's id.
PARTITION_HEADER: Final = "ce-partitionkey"
CONSISTENT_HASH: Final = "x-consistent-hash"
DEFAULT_EXCHANGE: Final = "domain.events"
DEFAULT_DELAYS: Final = (1, 10, 60, 300)

#: A quorum queue keeps a message that it dead-letters until the next queue has confirmed it.
_KEEP_UNTIL_TAKEN: Final = {
    "x-dead-letter-strategy": "at-least-once",
    "x-overflow": "reject-publish",
}
#: What has gone back to a quorum queue more often than its limit is thrown away where nothing is behind the
#: queue; from RabbitMQ 4 on the limit is 20 unless one is set. Whoever looks through dead letters puts them
#: back each time. The largest AMQP integer, because earlier versions refuse -1, which means no limit.
NO_LIMIT: Final = 2**31 - 1


@dataclass(frozen=True, slots=True)
class Exchange:
    """A durable exchange."""

    name: str
    kind: str
    arguments: Mapping[str, Any] = field(default_factory=dict)

    def __str__(self) -> str:
        return f"exchange  {self.name}"


@dataclass(frozen=True, slots=True)
class Queue:
    """A durable queue."""

    name: str
    arguments: Mapping[str, Any] = field(default_factory=dict)

    def __str__(self) -> str:
        return f"queue     {self.name}"


@dataclass(frozen=True, slots=True)
class Binding:
    """What leads from an exchange to a queue, or on to another exchange."""

    source: str
    destination: str
    key: str
    to_exchange: bool = False
    arguments: Mapping[str, Any] = field(default_factory=dict)

    def __str__(self) -> str:
        return f"binding   {self.source} --{self.key}--> {self.destination}"


Item: TypeAlias = Exchange | Queue | Binding


@dataclass(frozen=True, slots=True)
class WorkQueue(ConsumedQueue):
    """A queue that consumers read, with everything that belongs to it."""

    retry_delays: tuple[int, ...] = DEFAULT_DELAYS
    kind: Literal["quorum", "classic"] = "quorum"
    delivery_limit: int = 20
    """How often a quorum queue delivers one message before it dead-letters it of its own accord: the
    last resort, above what a consumer's ``max_attempts`` allows."""
    partitions: int = 0
    """Above zero: that many queues instead of one, each with a single active consumer, so that the
    messages of one aggregate are handled one after the other."""
    arguments: Mapping[str, Any] = field(default_factory=dict)
    """Further arguments of the work queue, as RabbitMQ names them."""

    @property
    def names(self) -> tuple[str, ...]:
        """The queues that are consumed."""
        if not self.partitions:
            return (self.name,)
        return tuple(f"{self.name}.{number}" for number in range(self.partitions))

    @property
    def is_ordered(self) -> bool:
        """Whether a message that fails holds back the ones behind it instead of going to a wait queue."""
        return self.partitions > 0

    @property
    def has_buckets(self) -> bool:
        """Whether an aggregate's partition stays the same when RabbitMQ restarts."""
        return 0 < self.partitions <= len(BUCKETS)

    @property
    def entrance(self) -> tuple[str, str]:
        """The exchange and the routing key by which a message gets into this queue and no other."""
        if self.partitions:
            return f"{self.name}.partitions", self.name
        return "", self.name


@dataclass(frozen=True, slots=True)
class Topology:
    """Everything that should exist."""

    exchange: str = DEFAULT_EXCHANGE
    dead_letter_exchange: str = f"{DEFAULT_EXCHANGE}.dead"
    queues: tuple[WorkQueue, ...] = ()
    other_dead_letter_queues: tuple[str, ...] = ()
    """Declared by others, such as those of a Celery app."""
    management_url: str = field(default="", repr=False)
    """Of the broker's management API (management.py); empty: not known."""

    @property
    def dead_letter_queues(self) -> tuple[str, ...]:
        """Where this service's consumers leave what they give up."""
        own = (queue.dead_letter_queue for queue in self.queues)
        return tuple(dict.fromkeys((*own, *self.other_dead_letter_queues)))

    def queue_of(self, name: str) -> WorkQueue | None:
        """The work queue that a consumed queue, itself or a partition of it, belongs to."""
        return next((queue for queue in self.queues if name in (queue.name, *queue.names)), None)

    def work_queue(self, name: str) -> WorkQueue:
        """``queue_of``; one that is not configured has the default names around it."""
        return self.queue_of(name) or WorkQueue(name)

    def items(self) -> Iterator[Item]:
        """What to declare, in an order in which each only needs what came before it."""
        yield from self.exchanges()
        for queue in self.queues:
            yield from self.items_of(queue, has_buckets=queue.has_buckets)

    def exchanges(self) -> Iterator[Exchange]:
        """What all queues share."""
        yield Exchange(self.exchange, "topic")
        yield Exchange(self.dead_letter_exchange, "direct")

    def items_of(self, queue: WorkQueue, *, has_buckets: bool) -> Iterator[Item]:
        """What belongs to one queue. Without buckets its partitions are chosen by a hash alone."""
        yield Queue(queue.dead_letter_queue, _dead_letter_arguments(queue))
        yield Binding(self.dead_letter_exchange, queue.dead_letter_queue, queue.name)
        for name in queue.names:
            yield Queue(name, self.arguments_of(queue))
        for delay, name in queue.wait_queues:
            yield Queue(name, _wait_arguments(queue, delay))
        if not queue.partitions:
            for pattern in queue.patterns:
                yield Binding(self.exchange, queue.name, pattern)
            return
        entrance, _ = queue.entrance
        # A restart of RabbitMQ fills a hash in another order, and then it chooses otherwise. The entrance is one,
        # because earlier versions made it so: with buckets it has a single way to choose.
        yield _hash(entrance)
        by_bucket, by_hash = _by_bucket(entrance, queue.partitions), entrance
        if has_buckets:
            by_hash = _by_hash(entrance)
            yield Exchange(by_bucket, "headers", {"alternate-exchange": by_hash})
            for number, name in enumerate(queue.names):
                buckets = dict.fromkeys(BUCKETS[number :: queue.partitions])  # with any value
                yield Binding(by_bucket, name, "bucket", arguments={"x-match": _ANY, **buckets})
            yield _hash(by_hash)
        for name in queue.names:
            yield Binding(by_hash, name, "1")  # the key is the weight: an equal share each
        if has_buckets:
            yield Binding(entrance, by_bucket, "1", to_exchange=True)
        for pattern in queue.patterns:
            yield Binding(self.exchange, entrance, pattern, to_exchange=True)

    def arguments_of(self, queue: WorkQueue) -> dict[str, Any]:
        """The arguments with which a work queue, or each of its partitions, is declared."""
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


#: One of these headers is enough, although their names begin with "x-".
_ANY: Final = "any-with-x"


def _by_bucket(entrance: str, partitions: int) -> str:
    """The exchange that knows each bucket's partition, where there are so many."""
    return f"{entrance}.{partitions}"


def _by_hash(entrance: str) -> str:
    """The exchange that chooses a partition for messages without a bucket."""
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


# The settings.

WHERE: Final = "OUTBOX['TOPOLOGY']"


def topology(publisher: str = "") -> Topology:
    """What ``OUTBOX["TOPOLOGY"]`` asks for. Raises ``ImproperlyConfiguredOutbox`` where it is wrong.

    ``publisher``: whose exchange is meant where it names none; the publisher ``default``'s, if not given.
    """
    read, problems = read_topology(outbox_settings().topology, _published_to(publisher))
    if problems:
        raise settings_error(problems)
    return read


def connection_settings(publisher: str = "") -> tuple[Mapping[str, Any], str]:
    """The options that say how to connect, and where in the settings they stand.

    Those of the publisher. Where none is given, those of ``OUTBOX["TOPOLOGY"]`` if it has a URL, else those of
    the publisher ``default``.
    """
    settings = outbox_settings()
    if publisher:
        options = settings.publishers[publisher].options
        return _connecting(options), f"OUTBOX['PUBLISHERS'][{publisher!r}]"
    raw = settings.topology
    if not (isinstance(raw, Mapping) and "URL" in raw) and "default" in settings.publishers:
        options = settings.publishers["default"].options
        if "URL" in options:
            return _connecting(options), "OUTBOX['PUBLISHERS']['default']"
    return _connecting(raw if isinstance(raw, Mapping) else {}), WHERE


def configured_connection(publisher: str = "") -> ConnectionOptions:
    """How to connect for receiving and declaring. Raises ``ImproperlyConfiguredOutbox``."""
    connection, problems = read_connection_options(*connection_settings(publisher))
    if connection is None:
        raise settings_error(problems)
    return connection


def read_topology(
    raw: object, published_to: str = DEFAULT_EXCHANGE
) -> tuple[Topology, list[Problem]]:
    """The topology, and all that is wrong with the settings as (problem, hint).

    ``published_to`` is the exchange where the settings name none.
    """
    if not isinstance(raw, Mapping):
        return Topology(), [(f"{WHERE} must be a dict.", 'Write {"QUEUES": {"ledger": {…}}}.')]
    reader = SettingsReader(raw, WHERE)
    exchange = reader.read("EXCHANGE", _name, published_to)
    dead = reader.read("DEAD_LETTER_EXCHANGE", _name, f"{exchange}.dead")
    none: Mapping[str, Mapping[str, Any]] = {}
    named = reader.read("QUEUES", queues_by_name(_name), none)
    nothing: tuple[str, ...] = ()
    other_dead = reader.read("DEAD_LETTER_QUEUES", _names, nothing)
    management_url = reader.read("MANAGEMENT_URL", _http_url, "")
    reader.find_unknown(CONNECTION_KEYS)
    queues = []
    for name, options in named.items():
        queue, problems = _read_queue(name, options)
        reader.problems += problems
        queues.append(queue)
    found = Topology(exchange, dead, tuple(queues), other_dead, management_url)
    for name in filter(found.queue_of, other_dead):
        reader.add(
            f"{WHERE}['DEAD_LETTER_QUEUES'] has {name!r}, which is a work queue.",
            "Name the queues that hold what was given up; those of QUEUES are known.",
        )
    return found, reader.problems


def _published_to(publisher: str) -> str:
    """The exchange of the publisher, or of ``default``, where it has one that may be declared."""
    config = outbox_settings().publishers.get(publisher or "default")
    try:
        return _name(config.options["EXCHANGE"]) if config else DEFAULT_EXCHANGE
    except (KeyError, WrongValue):
        return DEFAULT_EXCHANGE


def _connecting(options: Mapping[str, Any]) -> dict[str, Any]:
    return {key: value for key, value in options.items() if key in CONNECTION_KEYS}


def _read_queue(name: str, options: Mapping[str, Any]) -> tuple[WorkQueue, list[Problem]]:
    reader = SettingsReader(options, f"{WHERE}['QUEUES'][{name!r}]")
    defaults = WorkQueue(name)
    queue = WorkQueue(
        **read_queue(name, reader, defaults.retry_delays),
        kind=reader.read("TYPE", _kind, defaults.kind),
        delivery_limit=reader.read("DELIVERY_LIMIT", whole(1), defaults.delivery_limit),
        partitions=reader.read("PARTITIONS", whole(0), 0),
        arguments=reader.read("ARGUMENTS", _arguments, {}),
    )
    reader.find_unknown()
    return queue, reader.problems


def _name(value: Any) -> str:
    name = text(value)
    if len(name.encode()) > 200 or name.startswith("amq."):
        raise WrongValue("must be at most 200 bytes long and must not begin with 'amq.'.")
    return name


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


# Make a topology exist, and say what was there, what is new, and what contradicts it.
#
# Nothing that exists is changed or deleted, but for what chooses between a queue's partitions: RabbitMQ cannot
# change a queue's arguments, and a queue holds messages. A contradiction is reported with the broker's own words.

_PLUGIN: Final = "rabbitmq_consistent_hash_exchange"


def declare(
    topology: Topology, options: ConnectionOptions, *, dry_run: bool = False
) -> Iterator[Finding[Item]]:
    """Declare every item in turn, and yield what came of it. Idempotent. Raises ``BrokerUnavailable``."""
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


def _declare_queue(
    topology: Topology, queue: WorkQueue, broker: Callable[[], AskingConnection], *, dry_run: bool
) -> Iterator[Finding[Item]]:
    entrance = _hash(queue.entrance[0])
    is_kept = queue.has_buckets and _is_hashed_and_in_use(queue, broker())
    has_buckets = queue.has_buckets and not is_kept
    for item in topology.items_of(queue, has_buckets=has_buckets):
        finding = _find(item, broker, dry_run=dry_run)
        yield finding
        source = item.source if isinstance(item, Binding) else item.name
        if has_buckets and finding.is_bad and source.startswith(entrance.name):
            return  # what leads to the partitions stays until all that is to replace it is there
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
    if absent and absent.code != NOT_FOUND:
        return Finding(item, State.REFUSED, absent.text)
    if absent and dry_run:
        return Finding(item, State.MISSING)
    # What exists is declared as well: that changes nothing and is how the broker compares.
    refused = broker().declare(item)
    if refused is None:
        return Finding(item, State.CREATED if absent else State.EXISTS)
    if refused.code == COMMAND_INVALID and isinstance(item, Exchange):
        return Finding(item, State.REFUSED, _unknown_type(item))
    is_other = refused.code == PRECONDITION_FAILED and not absent
    return Finding(item, State.CONFLICT if is_other else State.REFUSED, refused.text)


_WHY_KEPT: Final = (
    "a restart of RabbitMQ may give aggregates other partitions, where events overtake those that wait. To end"
    " that, upgrade and stop all relays, let the partitions run empty, stop their consumers, and run this again"
)


def _is_hashed_and_in_use(queue: WorkQueue, broker: AskingConnection) -> bool:
    """Whether an earlier version's hash chooses the partitions, and may not be replaced.

    Most aggregates get another partition then, where the next event would overtake one that waits or is being
    handled. RabbitMQ tells how many messages are ready, and not how many are unacknowledged: those have a consumer.
    """
    entrance, _ = queue.entrance
    if broker.declare(_hash(entrance), passive=True):
        return False  # there is none
    is_replaced = broker.declare(_hash(_by_hash(entrance)), passive=True) is None
    return not is_replaced and any(_is_in_use(name, broker) for name in queue.names)


def _is_in_use(queue: str, broker: AskingConnection) -> bool:
    answer = broker.ask(
        lambda channel, done: channel.queue_declare(queue, passive=True, callback=done)
    )
    if isinstance(answer, CloseReason):
        return answer.code != NOT_FOUND
    return bool(answer.method.message_count or answer.method.consumer_count)


def _unbind_former(queue: WorkQueue, channel: Any, done: Callable[[Any], None]) -> None:
    """Remove what else leads to partitions: by the hash of an earlier version, or to another number of them."""
    entrance, _ = queue.entrance
    most = len(BUCKETS)
    for number in range(most):
        channel.queue_unbind(f"{queue.name}.{number}", entrance, "1")
        if number >= queue.partitions:
            channel.queue_unbind(f"{queue.name}.{number}", _by_hash(entrance), "1")
    for partitions in range(1, most + 1):
        if partitions != queue.partitions:
            channel.exchange_unbind(_by_bucket(entrance, partitions), entrance, "1")
    channel.basic_qos(prefetch_count=1, callback=done)  # the last answer


def _unknown_type(item: Exchange) -> str:
    if item.kind == CONSISTENT_HASH:
        return f"partitions need a plugin on the broker: rabbitmq-plugins enable {_PLUGIN}"
    return f"the broker knows no exchanges of type {item.kind!r}"


class AskingConnection(Connection):
    """Asks one question after the other, each on a channel of its own: a refusal costs the channel."""

    def __init__(self, options: ConnectionOptions, name: str) -> None:
        self._answer: Future[Any] = Future()
        super().__init__(options, name)

    def ask(self, question: Callable[[Any, Callable[[Any], None]], object]) -> Any:
        """Call ``question(channel, done)``. What the broker answered, or why it refused: a ``CloseReason``.

        Raises ``BrokerUnavailable``.
        """
        self._answer = Future()
        self.call(partial(self._open_channel, question))
        answer = self._answer.result()
        if isinstance(answer, CloseReason) and not answer.code:
            raise BrokerUnavailable(f"No connection to RabbitMQ: {answer.text}")
        return answer

    def declare(self, item: Item, *, passive: bool = False) -> CloseReason | None:
        """Declare it, or with ``passive`` ask whether it exists. Why not; None where all is well.

        Raises ``BrokerUnavailable``.
        """
        answer = self.ask(lambda channel, done: _declare(channel, item, passive, done))
        return answer if isinstance(answer, CloseReason) else None

    def on_closed(self, reason: CloseReason) -> None:
        """Some refusals cost the whole connection."""
        self._resolve(reason)

    def _open_channel(self, question: Callable[[Any, Callable[[Any], None]], object]) -> None:
        if self.close_reason:
            self._resolve(self.close_reason)
            return

        def done(frame: Any) -> None:
            self._resolve(frame)
            channel.close()

        def closed(channel: Any, error: BaseException) -> None:
            if isinstance(error, exceptions.ChannelClosedByBroker):
                self._resolve(refusal(error))

        channel = self.pika.channel(on_open_callback=lambda channel: question(channel, done))
        channel.add_on_close_callback(closed)

    def _resolve(self, answer: Any) -> None:
        if not self._answer.done():
            self._answer.set_result(answer)


def _declare(channel: Any, item: Item, passive: bool, done: Callable[[Any], None]) -> None:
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
