"""Compare event types, routes, bindings, queues and consumers to find topics that are not
delivered.

A finding, called a dead end, is not always a mistake, because other services also own queues and
send events. It is reported because a real mistake would otherwise be noticed only when a message
goes missing.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from enum import Enum, auto

from django_outbox.conf import DATABASE_PUBLISHER, OutboxSettings, outbox_settings
from django_outbox.consumers.registry import Consumer, all_consumers
from django_outbox.deliveries.own_events import declared_routes
from django_outbox.event_types.registry import all_event_types
from django_outbox.messages.routing import (
    DOCUMENT_PREFIXES,
    DURABLE_TASKS,
    EVENT_KINDS,
    covers,
    matches,
    overlap,
)
from django_outbox.operations.receivers import is_local, is_received
from django_outbox.publishers.broker import Bindings, Broker
from django_outbox.publishers.registry import all_brokers, broker_of, is_forgetful, is_own_transport
from django_outbox.transports.queues import ConsumedQueue, binding_matches


class Gap(Enum):
    """The part of the configuration that is missing between a topic's producer and its consumer."""

    ROUTE = auto()
    """An event type's topic has no route."""
    QUEUE = auto()
    """A topic has a route, but no queue is bound to it."""
    CONSUMER = auto()
    """A queue receives messages, but no consumer handles any of them."""
    CONSUMER_OF_TOPIC = auto()
    """A queue has consumers, but it also receives a topic that none of them handles."""
    QUEUE_OF_CONSUMER = auto()
    """A consumer handles a topic, but neither a queue nor a publisher passes that topic to it."""
    EVENT_TYPE = auto()
    """A consumer handles a topic that matches no event type of this project."""


@dataclass(frozen=True, slots=True)
class DeadEnd:
    """A finding that a topic does not reach a consumer, or that no event type matches a consumer's topic."""

    gap: Gap
    text: str
    hint: str = ""


def all_bindings(*, ask_brokers: bool = False) -> list[Bindings]:
    """Return a ``Bindings`` object for each broker, which says which topics reach which of its queues.

    They come from the settings. With ``ask_brokers``, they are read from RabbitMQ's management API
    instead if its URL is configured, and then include the bindings of other services.
    """
    routes = outbox_settings().routes
    routed = {
        each.topic: route.publishers
        for each in all_event_types()
        if (route := routes.route_for(each.topic))
    }
    return [
        broker.bindings(
            {topic: _alias_at(broker, aliases) for topic, aliases in routed.items()},
            ask_broker=ask_brokers,
        )
        for broker in all_brokers()
    ]


def _alias_at(broker: Broker, aliases: Sequence[str]) -> str:
    """Return the publisher alias in ``aliases`` that sends to ``broker``, or else the first alias.

    ``aliases`` are the publishers of one route.
    """
    if broker.alias in aliases:
        return broker.alias
    with suppress(ImportError):  # The system checks report it.
        for alias in aliases if len(aliases) > 1 and not broker.alias else ():
            if isinstance(broker_of(alias), type(broker)):
                return alias
    return aliases[0]


def dead_ends(bindings: Sequence[Bindings]) -> Iterator[DeadEnd]:
    """Yield a ``DeadEnd`` for each mismatch between event types, routes, queues and consumers.

    ``bindings`` is the result of ``all_bindings()``. If Celery tasks read the queues of any broker,
    consumers are not checked, and only topics that lack a route or a queue are reported.
    """
    settings, consumers = outbox_settings(), tuple(all_consumers())
    topics = sorted({event_type.topic for event_type in all_event_types()})
    unroutable = {topic: why for each in bindings for topic, why in each.unroutable.items()}
    for topic in topics:
        if settings.routes.route_for(topic) is None and not is_received(topic):
            yield DeadEnd(Gap.ROUTE, f"{topic!r} has no route in OUTBOX['ROUTES'].")
        elif topic in unroutable:
            yield DeadEnd(Gap.QUEUE, unroutable[topic])
    if any(each.is_read_by_tasks for each in bindings):
        return
    for each in bindings:
        for queue in each.need_consumers:
            # An event that no consumer handles waits in the durable inbox, and the status reports it.
            if queue.name not in settings.celery.receive_from:
                yield from _of_queue(queue, each.where, topics, consumers)
    queues = [queue for each in bindings for queue in each.queues]
    for consumer in consumers:
        yield from _of_consumer(consumer, topics, settings, queues)


def _of_queue(
    queue: ConsumedQueue, where: str, topics: Sequence[str], consumers: tuple[Consumer, ...]
) -> Iterator[DeadEnd]:
    taken = [pattern for each in queue.readers(consumers) for pattern in each.patterns]
    if not any(overlap(bound, pattern) for bound in queue.patterns for pattern in taken):
        yield DeadEnd(
            Gap.CONSUMER,
            f"The queue {queue.name!r} is bound to {', '.join(queue.patterns)}, but no"
            " consumer handles any of these topics.",
            "Declare a consumer. If another service reads the queue, declare the queue in"
            " that service instead.",
        )
        return
    unwanted = [
        repr(topic)
        for topic in topics
        if any(binding_matches(bound, topic) for bound in queue.patterns)
        and not any(matches(pattern, topic) for pattern in taken)
    ]
    # For events from other services, only the binding patterns are known, not the topics.
    unwanted += [
        f"other topics matching {bound!r}"
        for bound in queue.patterns
        if not any(binding_matches(bound, topic) for topic in topics) and not covers(taken, bound)
    ]
    if unwanted and not queue.acknowledges_unwanted:
        yield DeadEnd(
            Gap.CONSUMER_OF_TOPIC,
            f"The queue {queue.name!r} receives {', '.join(unwanted)}, which no consumer"
            " handles. These messages are moved to the dead-letter queue"
            f" {queue.dead_letter_queue!r}.",
            f"Use CONSUMERS instead of BINDINGS in {where}['QUEUES'][{queue.name!r}], or set"
            " the queue's WITHOUT_CONSUMER option to 'acknowledge'. A binding that already"
            " exists on the broker must be removed manually.",
        )


def _of_consumer(
    consumer: Consumer,
    topics: Sequence[str],
    settings: OutboxSettings,
    queues: Sequence[ConsumedQueue],
) -> Iterator[DeadEnd]:
    bound = [
        pattern
        for queue in queues
        if queue.readers((consumer,))
        for pattern in queue.patterns or ["#"]  # The bindings may be made outside the settings.
    ]
    for pattern in consumer.patterns:
        if pattern.startswith((*DOCUMENT_PREFIXES, f"{DURABLE_TASKS}.")):
            continue  # Incoming webhooks and durable calls have neither a queue nor an event type.
        # A sender needs no binding to reach the durable inbox.
        is_bound = settings.celery.receives_from_others and not consumer.runs_tasks
        is_bound |= any(overlap(pattern, each) for each in bound)
        for part in () if is_bound else (pattern, *_parts_for_tasks(pattern, settings)):
            if not _is_published_to(consumer, part, settings):
                yield _unreached(consumer, part)
                break
        if topics and not any(matches(pattern, topic) for topic in topics):
            yield DeadEnd(
                Gap.EVENT_TYPE,
                f"The consumer {consumer.name!r} handles {pattern!r}, which matches no event"
                " type of this project. Either another service sends it, or it is misspelt.",
            )


def _parts_for_tasks(pattern: str, settings: OutboxSettings) -> Iterator[str]:
    """Yield the patterns in any ``TASKS`` that could take some of the pattern's topics to another task."""
    for publisher in settings.publishers.values():
        if isinstance(tasks := publisher.options.get("TASKS"), Mapping):
            yield from (each for each in map(str, tasks) if covers([pattern], each))


def _is_published_to(consumer: Consumer, pattern: str, settings: OutboxSettings) -> bool:
    """Return whether a publisher passes a topic of the pattern to the consumer, without a binding."""
    routes = [(each.pattern, each) for each in declared_routes().routes if each.kind in EVENT_KINDS]
    for route in _first_matches(pattern, routes):
        for alias in route.publishers:
            publisher = settings.publishers[alias]
            if publisher.backend == DATABASE_PUBLISHER or is_local(alias):
                return True
            if is_own_transport(alias) or is_forgetful(alias):
                return True  # The settings do not say what it reaches in production.
            tasks = publisher.options.get("TASKS")
            if consumer.is_celery_task and isinstance(tasks, Mapping):
                # The check of the publishers reports a key that is not a pattern.
                called = _first_matches(pattern, ((str(key), tasks[key]) for key in tasks))
                if any(name in (consumer.name, consumer.task_name) for name in called):
                    return True
    return False


def _first_matches[Target](pattern: str, rules: Iterable[tuple[str, Target]]) -> Iterator[Target]:
    """Yield the targets of the rules that overlap the pattern, until they cover all its topics."""
    earlier: list[str] = []
    for rule, target in rules:
        if overlap(rule, pattern) and not covers(earlier, pattern):
            yield target
        earlier.append(rule)


def _unreached(consumer: Consumer, pattern: str) -> DeadEnd:
    if consumer.is_celery_task:
        problem = "no route sends that topic to the database or to this task"
        hint = (
            "Add a DatabasePublisher to the topic's route in OUTBOX['ROUTES']. If no other task needs"
            " the topic, you can instead name this task in the TASKS of the route's CeleryPublisher."
        )
    else:
        problem = "none of its queues is bound to that topic"
        hint = (
            "Add the consumer to the CONSUMERS of a queue in OUTBOX['TOPOLOGY'] or in a"
            " Kafka publisher's settings, then run outbox_topology. If your own code passes it the"
            " events, or this service does not run it, silence this check."
        )
    text = f"The consumer {consumer.name!r} handles {pattern!r}, but {problem}."
    return DeadEnd(Gap.QUEUE_OF_CONSUMER, text, hint)
