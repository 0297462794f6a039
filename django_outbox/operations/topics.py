"""Where each topic goes: event types, routes, bindings, queues and consumers held against each other.

A dead end need not be a mistake: other services have queues and send events too. It is reported
because otherwise it shows only when a message goes missing.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from enum import Enum, auto

from django_outbox.conf import LOCAL_PUBLISHER, OutboxSettings, outbox_settings
from django_outbox.consumers.queues import ConsumedQueue
from django_outbox.consumers.registry import Consumer, all_consumers
from django_outbox.event_types.registry import all_event_types
from django_outbox.kafka.queues import clusters, group_queues, where
from django_outbox.rabbitmq.topology import WHERE, Binding, Topology, WorkQueue
from django_outbox.routing import covers, matches, overlap


class Gap(Enum):
    """What is missing on a topic's way."""

    ROUTE = auto()
    """An event type's topic has no route."""
    QUEUE = auto()
    """It has a route, and no queue is bound for it."""
    CONSUMER = auto()
    """A queue brings messages, and no consumer takes any of them."""
    CONSUMER_OF_TOPIC = auto()
    """A queue that is consumed brings a topic, too, that no consumer takes."""
    QUEUE_OF_CONSUMER = auto()
    """A consumer takes a topic for which no queue that it reads is bound."""
    EVENT_TYPE = auto()
    """A consumer takes a topic that is no event type of this project."""


@dataclass(frozen=True, slots=True)
class DeadEnd:
    """One place where a topic's way ends before a consumer, or begins nowhere."""

    gap: Gap
    text: str
    hint: str = ""


def dead_ends(planned: Topology, bindings: Sequence[Binding] | None = None) -> Iterator[DeadEnd]:
    """Compare everything that says where topics go.

    ``bindings``: those that the broker has, of every service. None: those that ``planned`` asks for.
    """
    if bindings is None:
        bindings = [item for item in planned.items() if isinstance(item, Binding)]
    settings, consumers = outbox_settings(), tuple(all_consumers())
    topics = sorted({event_type.topic for event_type in all_event_types()})
    yield from _of_topics(topics, settings, bindings)
    if _calls_tasks(settings, planned.exchange):
        return  # Celery's workers read the queues, and only they know their tasks
    queues = _bound_queues(planned, bindings)
    for queue in queues:
        if planned.queue_of(queue.name):  # the others are for other services to care about
            yield from _of_queue(queue, topics, consumers)
    for consumer in consumers:
        yield from _of_consumer(consumer, topics, settings, [*queues, *group_queues()])


def _of_topics(
    topics: Sequence[str], settings: OutboxSettings, bindings: Sequence[Binding]
) -> Iterator[DeadEnd]:
    exchanges = {
        alias: str(config.options["EXCHANGE"])
        for alias, config in settings.publishers.items()
        if "EXCHANGE" in config.options and "TASKS" not in config.options
    }
    kafka = clusters()
    for topic in topics:
        route = settings.routes.route_for(topic)
        if route is None:
            yield DeadEnd(Gap.ROUTE, f"{topic!r} has no route in OUTBOX['ROUTES'].")
        elif route.publisher in exchanges:
            exchange = exchanges[route.publisher]
            if not any(_matches(key, topic) for _, key in _queues_behind(exchange, bindings)):
                text = f"{topic!r} goes to the exchange {exchange!r}, and no queue is bound there for it."
                yield DeadEnd(Gap.QUEUE, text)
        elif route.publisher in kafka and kafka[route.publisher].topic_for(topic) is None:
            text = f"{topic!r} goes to {where(route.publisher)}, whose TOPICS have no Kafka topic for it."
            yield DeadEnd(Gap.QUEUE, text)


def _of_queue(
    queue: WorkQueue, topics: Sequence[str], consumers: tuple[Consumer, ...]
) -> Iterator[DeadEnd]:
    taken = [pattern for each in queue.readers(consumers) for pattern in each.patterns]
    if not any(overlap(bound, pattern) for bound in queue.patterns for pattern in taken):
        yield DeadEnd(
            Gap.CONSUMER,
            f"The queue {queue.name!r} is bound to {', '.join(queue.patterns)}, and no consumer takes any"
            " of it.",
            "Declare a consumer, or leave the queue to the service that reads it.",
        )
        return
    unwanted = [
        repr(topic)
        for topic in topics
        if any(_matches(bound, topic) for bound in queue.patterns)
        and not any(matches(pattern, topic) for pattern in taken)
    ]
    # Of what other services send, only the patterns are known.
    unwanted += [
        f"other topics under {bound!r}"
        for bound in queue.patterns
        if not any(_matches(bound, topic) for topic in topics) and not covers(taken, bound)
    ]
    if unwanted and not queue.acknowledges_unwanted:
        yield DeadEnd(
            Gap.CONSUMER_OF_TOPIC,
            f"The queue {queue.name!r} brings {', '.join(unwanted)}, which no consumer takes:"
            f" such messages end in {queue.dead_letter_queue!r}.",
            f"Name CONSUMERS in place of BINDINGS in {WHERE}['QUEUES'][{queue.name!r}], or set its"
            " WITHOUT_CONSUMER to 'acknowledge'. A binding that the broker has already stays until"
            " somebody removes it there.",
        )


def _of_consumer(
    consumer: Consumer,
    topics: Sequence[str],
    settings: OutboxSettings,
    queues: Sequence[ConsumedQueue],
) -> Iterator[DeadEnd]:
    bound = [
        pattern for queue in queues if queue.readers((consumer,)) for pattern in queue.patterns
    ]
    local = [
        route.pattern
        for route in settings.routes.routes
        if settings.publishers[route.publisher].backend == LOCAL_PUBLISHER
    ]
    for pattern in consumer.patterns:
        if not any(overlap(pattern, each) for each in (*bound, *local)):
            yield DeadEnd(
                Gap.QUEUE_OF_CONSUMER,
                f"The consumer {consumer.name!r} takes {pattern!r}, and no queue that it reads is bound"
                " for it.",
                f"Name the consumer among the CONSUMERS of a queue of {WHERE} or of a publisher to Kafka, and"
                " run outbox_topology.",
            )
        if topics and not any(matches(pattern, topic) for topic in topics):
            yield DeadEnd(
                Gap.EVENT_TYPE,
                f"The consumer {consumer.name!r} takes {pattern!r}, which is no event type of this"
                " project: another service sends it, or it is misspelt.",
            )


def _calls_tasks(settings: OutboxSettings, exchange: str) -> bool:
    return any(
        "TASKS" in config.options and config.options.get("EXCHANGE") == exchange
        for config in settings.publishers.values()
    )


def _bound_queues(planned: Topology, bindings: Sequence[Binding]) -> list[WorkQueue]:
    """Every queue behind the exchange, with the patterns that the bindings have."""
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
    """Queues and the key by which the exchange leads there, also by way of other exchanges."""
    for binding in bindings:
        if binding.source != exchange:
            continue
        if not binding.to_exchange:
            yield binding.destination, binding.key
        elif binding.destination not in passed:
            behind = _queues_behind(binding.destination, bindings, passed | {exchange})
            yield from ((queue, binding.key) for queue, _ in behind)


def _matches(key: str, topic: str) -> bool:
    """Whether the binding's key covers the topic. Others may have bound what is no pattern of ours."""
    try:
        return matches(key, topic)
    except ValueError:
        return key == topic
