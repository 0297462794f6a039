"""The ``Broker`` implementation through which commands, checks and the admin use RabbitMQ."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager
from dataclasses import replace

from django_outbox.brokers.rabbitmq.dead_letters import RabbitMQDeadLetters
from django_outbox.brokers.rabbitmq.management import read_bindings
from django_outbox.brokers.rabbitmq.monitor import RabbitMQMonitor
from django_outbox.brokers.rabbitmq.publisher import (
    ConfirmingPublisher,
    RabbitMQOptions,
    read_options,
)
from django_outbox.brokers.rabbitmq.source import create_worker, read_consumer_options
from django_outbox.brokers.rabbitmq.topology import (
    WHERE,
    Binding,
    Topology,
    WorkQueue,
    configured_connection,
    connection_settings,
    declare,
    topology,
    without_unused_wait_queues,
)
from django_outbox.conf import outbox_settings, valid
from django_outbox.consumers.registry import consumer_named, is_registered
from django_outbox.exceptions import NoQueueOfConsumer
from django_outbox.messages.routing import Routes, matches
from django_outbox.publishers.broker import Bindings, Broker, ConnectorTarget, Destination, Finding
from django_outbox.transports import Worker
from django_outbox.transports.queues import binding_matches

_NOT_ASKED = (
    "Only the bindings in OUTBOX['TOPOLOGY'] were compared, and the broker was not asked. Set"
    " MANAGEMENT_URL in that setting to compare the bindings of every service."
)


class RabbitMQBroker(Broker):
    """The RabbitMQ broker that ``OUTBOX["TOPOLOGY"]`` describes.

    If an alias is given, the connection options of that publisher are used.
    """

    transport = "rabbitmq"
    conflict_hint = (
        "RabbitMQ cannot change an existing queue or exchange. Empty and delete it, or give the"
        " new one another name."
    )

    def __init__(self, alias: str = "") -> None:
        self.alias = alias

    @property
    def is_configured(self) -> bool:
        """Whether the settings contain a URL for this broker."""
        return "URL" in connection_settings(self.alias)[0]

    @property
    def address(self) -> str:
        """The broker's hosts and ports, to show in error messages and reports."""
        return " or ".join(map(str, configured_connection(self.alias).addresses))

    def queues(self) -> Sequence[WorkQueue]:
        """Return the queues in ``OUTBOX["TOPOLOGY"]`` from which consumers receive messages."""
        return topology(self.alias).queues

    def declare(self, *, dry_run: bool) -> Iterator[Finding[object]]:
        """Create the configured exchanges, queues and bindings, and yield the result for each.

        With ``dry_run``, only report what exists and what is missing.
        """
        connection = configured_connection(self.alias)
        planned = without_unused_wait_queues(topology(self.alias))
        return declare(planned, connection, dry_run=dry_run)

    def bindings(self, published: Mapping[str, str], *, ask_broker: bool) -> Bindings:
        """Return which queues receive which topics, and which published topics reach no queue.

        ``published`` maps each topic to the alias of its publisher. The bindings come from
        RabbitMQ's management API if ``ask_broker`` is true and the API's URL is configured.
        Otherwise they come from the settings.
        """
        planned, caveat = topology(self.alias), ""
        if ask_broker and planned.management_url:
            bindings = read_bindings(planned.management_url, configured_connection(self.alias))
        else:
            bindings = [item for item in planned.items() if isinstance(item, Binding)]
            caveat = _NOT_ASKED if self.is_configured else ""
        queues = _bound_queues(planned, bindings)
        return Bindings(
            WHERE,
            _unroutable(published, bindings),
            queues,
            need_consumers=[queue for queue in queues if planned.queue_of(queue.name)],
            is_read_by_tasks=any(
                "TASKS" in config.options and config.options.get("EXCHANGE") == planned.exchange
                for config in outbox_settings().publishers.values()
            ),
            caveat=caveat,
        )

    def receiver(
        self,
        queues: Sequence[str],
        consumers: Sequence[str],
        prefetch: int,
        on_turn: Callable[[], object],
    ) -> Worker:
        """Return a worker that consumes all the given queues over one connection.

        It runs the named ``consumers``, or all consumers of the queues if none is named.
        """
        options = read_consumer_options(queues, consumers, prefetch, publisher=self.alias)
        return create_worker(options, on_turn)

    def dead_letters(self) -> RabbitMQDeadLetters:
        """Return the object that lists, requeues and discards dead letters."""
        return RabbitMQDeadLetters(topology(self.alias), configured_connection(self.alias))

    def monitor(self, unlisted: Sequence[str]) -> RabbitMQMonitor:
        """Return a new monitor that reads the length and the number of consumers of each queue.

        It covers the queues in ``OUTBOX["TOPOLOGY"]`` and the further queues named in ``unlisted``.
        """
        return RabbitMQMonitor(topology(self.alias), configured_connection(self.alias), unlisted)

    @contextmanager
    def destination(self, consumer: str, queue: str) -> Iterator[Destination]:
        """Yield an object that replays messages by publishing them directly to a consumer's queue.

        If ``queue`` is empty, the consumer's queue is looked up in ``OUTBOX["TOPOLOGY"]``, and
        ``NoQueueOfConsumer`` is raised if it has none or several. The connection is closed when the
        ``with`` block ends.
        """
        work_queue, patterns = _queue_of(topology(self.alias), consumer, queue)
        timeout = outbox_settings().confirm_timeout.total_seconds()
        connection, (exchange, key) = configured_connection(self.alias), work_queue.entrance
        options = RabbitMQOptions(connection, exchange, confirm_timeout=timeout)
        with closing(ConfirmingPublisher(f"to {work_queue.name}", options, key)) as publisher:
            yield Destination(
                publisher.publish, lambda topic: any(matches(each, topic) for each in patterns)
            )

    def connector_target(self, routes: Routes) -> ConnectorTarget:
        """Return the Debezium settings for publishing to this publisher's exchange and first host."""
        read = valid(*read_options(self.alias, outbox_settings().publishers[self.alias].options))
        address = read.connection.addresses[0]
        sink = {
            "type": "rabbitmq",
            "rabbitmq.connection.host": address.host,
            "rabbitmq.connection.port": str(address.port),
            "rabbitmq.connection.virtual.host": read.connection.virtual_host
            or address.virtual_host,
            "rabbitmq.connection.username": address.username,
            "rabbitmq.connection.password": "${BROKER_PASSWORD}",
            "rabbitmq.exchange": read.exchange,
            "rabbitmq.routingKey.source": "topic",
        }
        if address.tls:
            checked = ("ssl.enabled", "ssl.validate.server.certificate", "ssl.verify.hostname")
            sink |= {f"rabbitmq.connection.{name}": "true" for name in checked}
        return ConnectorTarget("ce-", {}, sink)


# Following bindings from exchanges to queues.


def _unroutable(published: Mapping[str, str], bindings: Sequence[Binding]) -> dict[str, str]:
    """Return a dict that maps each published topic that reaches no queue to an explanation.

    ``published`` maps topics to publisher aliases. Topics are skipped if their publisher has no
    ``EXCHANGE`` option or sends Celery tasks.
    """
    found = {}
    for topic, alias in published.items():
        options = outbox_settings().publishers[alias].options
        if "EXCHANGE" not in options or "TASKS" in options:
            continue
        exchange = str(options["EXCHANGE"])
        if not any(binding_matches(key, topic) for _, key in _queues_behind(exchange, bindings)):
            found[topic] = (
                f"{topic!r} is published to the exchange {exchange!r}, but no queue is bound to"
                " that exchange for this topic."
            )
    return found


def _bound_queues(planned: Topology, bindings: Sequence[Binding]) -> list[WorkQueue]:
    """Return every queue that ``planned.exchange`` routes to, with the patterns that lead to it.

    A queue that the settings split into several RabbitMQ queues (partitions) is returned only once,
    under its configured name.
    """
    keys: dict[str, set[str]] = {}
    for name, key in _queues_behind(planned.exchange, bindings):
        keys.setdefault(planned.work_queue(name).name, set()).add(key)
    return [
        replace(planned.work_queue(name), patterns=tuple(sorted(found)))
        for name, found in sorted(keys.items())
    ]


def _queues_behind(
    exchange: str, bindings: Sequence[Binding], passed: frozenset[str] = frozenset()
) -> Iterator[tuple[str, str]]:
    """Yield (queue, binding key) for each queue that the exchange routes to.

    This includes queues that are reached through other exchanges. The key is always that of the
    first binding on the way, which starts at ``exchange``. The keys of later bindings are ignored.
    """
    for binding in bindings:
        if binding.source != exchange:
            continue
        if not binding.to_exchange:
            yield binding.destination, binding.key
        elif binding.destination not in passed:
            behind = _queues_behind(binding.destination, bindings, passed | {exchange})
            yield from ((queue, binding.key) for queue, _ in behind)


# Finding the queue of a consumer.


def _queue_of(known: Topology, name: str, queue: str) -> tuple[WorkQueue, tuple[str, ...]]:
    """Return the queue and the topic patterns for a replay to the consumer ``name``.

    ``queue`` names the queue. If it is empty, use the queue in ``known`` that is named after the
    consumer, or else lists it, or else lists no consumers and receives all of its topics. Raise
    ``NoQueueOfConsumer`` if that gives no queue or several.
    """
    patterns = consumer_named(name).patterns if is_registered(name) else ()
    named = known.work_queue(queue) if queue else known.queue_of(name)
    if named is not None:
        return named, patterns or named.patterns or ("#",)
    if not patterns:
        queues = ", ".join(each.name for each in known.queues) or "none"
        raise NoQueueOfConsumer(
            f"No consumer {name!r} is declared in this project, and OUTBOX['TOPOLOGY'] has no"
            " queue of that name. Specify the consumer's queue with --queue. Known queues:"
            f" {queues}."
        )
    its_own = [each for each in known.queues if name in each.consumers]
    covering = [each for each in known.queues if not each.consumers and _covers(each, patterns)]
    found = its_own or covering
    if len(found) == 1:
        return found[0], patterns
    topics = ", ".join(patterns)
    which = ", ".join(each.name for each in found)
    raise NoQueueOfConsumer(
        f"The topics of {name!r} ({topics}) reach several queues: {which}. Choose one with --queue."
        if found
        else f"No queue of OUTBOX['TOPOLOGY'] is bound for all topics of {name!r} ({topics})."
        " Specify the consumer's queue with --queue."
    )


def _covers(queue: WorkQueue, patterns: tuple[str, ...]) -> bool:
    # Each pattern is matched as if it were a topic, so 'invoice.*' is covered by itself and by '#'.
    return all(any(matches(bound, pattern) for bound in queue.patterns) for pattern in patterns)
