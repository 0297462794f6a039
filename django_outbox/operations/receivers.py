"""Find out from the settings which consumers a message reaches without a delivery."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import suppress
from importlib.util import find_spec

from django_outbox.conf import celery_app_path, has_receive_setting, outbox_settings
from django_outbox.consumers.registry import (
    Consumer,
    all_consumers,
    consumers_for,
    registry_problems,
)
from django_outbox.deliveries.destinations import database_publishers
from django_outbox.deliveries.own_events import declared_routes
from django_outbox.exceptions import ImproperlyConfiguredOutbox
from django_outbox.messages.routing import EVENT_KINDS, TASK_CONSUMER, Kind, Route, covers, overlap
from django_outbox.parts import uses_celery
from django_outbox.publishers.base import ConsumersPublisher, InProcessPublisher
from django_outbox.publishers.local import LocalPublisher
from django_outbox.publishers.registry import (
    all_brokers,
    is_forgetful,
    is_own_transport,
    own_transports,
    publisher_class,
)
from django_outbox.transports.queues import ConsumedQueue, binding_matches


def broker_queues() -> list[ConsumedQueue]:
    """Return the queues that the settings define on all brokers."""
    return [queue for broker in all_brokers() for queue in broker.queues()]


def is_received(topic: str) -> bool:
    """Return whether a consumer would get the topic from the durable inbox, for which it needs no route."""
    return has_receive_setting() and not registry_problems() and bool(consumers_for(topic))


def queues_of(topic: str) -> list[ConsumedQueue]:
    """Return those of the brokers' queues that are bound for this topic."""
    queues = broker_queues()
    return [it for it in queues if any(binding_matches(key, topic) for key in it.patterns)]


def task_consumers() -> dict[str, Consumer]:
    """Return the consumer of each of this project's consumer tasks, by the name of the task."""
    if not (uses_celery() and find_spec("celery")):
        return {}
    from django_outbox.brokers.celery.task import consumer_tasks

    named = [each.options.get("APP", "") for each in outbox_settings().publishers.values()]
    found: dict[str, Consumer] = {}
    for path in dict.fromkeys(["", celery_app_path(), *named]):
        # A worker reports a broken module. Its tasks count as another service's, which is safe.
        with suppress(Exception):
            found |= {task.name: task.outbox_consumer for task in consumer_tasks(path)}
    return found


def called_tasks(topic: str) -> Iterator[Consumer]:
    """Yield the consumers of this project's tasks that a ``CeleryPublisher`` calls for this topic."""
    return filter(None, (_called_task(alias, topic) for alias in publishers_of(topic)))


def _called_task(alias: str, topic: str) -> Consumer | None:
    tasks = outbox_settings().publishers[alias].options.get("TASKS")
    if not isinstance(tasks, Mapping):
        return None
    from django_outbox.messages.routing import task_for

    name = task_for(tasks, topic)
    return task_consumers().get(name) if name else None


def routes_of(pattern: str) -> list[Route]:
    """Return the routes that at least one topic matching this pattern would use."""
    routes = declared_routes().routes
    found = []
    for position, route in enumerate(routes):
        earlier = [each.pattern for each in routes[:position]]
        is_hidden = covers(earlier, pattern) or covers(earlier, route.pattern)
        if overlap(route.pattern, pattern) and not is_hidden:
            found.append(route)
    return found


def publishers_of(topic: str) -> list[str]:
    """Return the aliases of the publishers in the topic's route."""
    settings = outbox_settings()
    route = declared_routes().route_for(topic)
    return [each for each in route.publishers if each in settings.publishers] if route else []


def outward_publishers(topic: str) -> list[str]:
    """Return the aliases of the publishers through which events of this topic may reach other services."""
    route = outbox_settings().routes.route_for(topic)
    is_task = any(each.name == TASK_CONSUMER for each in consumers_for(topic))
    if route is None or route.kind not in EVENT_KINDS or is_task:
        return []
    if route.kind is Kind.DEBEZIUM:
        return list(route.publishers)
    return [alias for alias in publishers_of(topic) if is_outward(alias, topic)]


def external_publishers() -> list[str]:
    """Return the aliases of the publishers that send messages out of this process, as to a broker."""
    return [it for it in outbox_settings().publishers if not _is_a(InProcessPublisher, it)]


def is_outward(alias: str, topic: str) -> bool:
    """Return whether this publisher may take an event of this topic to another service."""
    if alias not in external_publishers():
        return False
    # Any service can bind a queue to an exchange.
    has_exchange = bool(outbox_settings().publishers[alias].options.get("EXCHANGE"))
    return has_exchange or not _called_task(alias, topic)


def bypasses_deliveries(name: str, topic: str) -> bool:
    """Return whether this consumer, which has had deliveries of the topic, may now get it in another way."""
    if any(each.name == name for each in called_tasks(topic)):
        return True
    declared = [each for each in consumers_for(topic) if each.name == name]
    publishers = publishers_of(topic)
    if declared and any(map(is_local, publishers)):
        return True
    if all(_is_a(InProcessPublisher, alias) for alias in publishers):
        return bool(outward_publishers(topic))  # Debezium needs no publisher of its own.
    if not declared or set(publishers).isdisjoint(database_publishers()):
        return True  # It may have moved to another service.
    return any(queue.readers(declared) for queue in queues_of(topic))


def may_come_without_delivery(consumer: Consumer, pattern: str) -> bool:
    """Return whether a publisher, or a queue that is not stored, brings the consumer such topics directly."""
    settings = outbox_settings()
    for route in routes_of(pattern):
        for alias in route.publishers if route.kind in EVENT_KINDS else ():
            if is_local(alias) or is_own_transport(alias):
                return True
    return any(
        overlap(key, pattern)
        for queue in broker_queues()
        if queue.name not in settings.celery.receive_from and queue.readers([consumer])
        if queue.consumers or not consumer.is_celery_task  # Otherwise, Celery's workers read it.
        for key in queue.patterns or ["#"]  # The bindings may be made outside the settings.
    )


def is_only_for_tests(pattern: str) -> bool:
    """Return whether all topics of this pattern are routed to publishers for tests and development."""
    aliases = [alias for route in routes_of(pattern) for alias in route.publishers]
    return bool(aliases) and all(map(is_forgetful, aliases))


def sharing_a_queue(name: str, queue: str = "") -> set[str]:
    """Return the names of the other consumers that get what is sent to this consumer's queue."""
    found: set[str] = set()
    for each in broker_queues():
        names = {it.name for it in each.receivers(all_consumers())}
        if each.name == (queue or name) or (name in names and not queue):
            found |= names
    return found - {name}


def is_consumed_directly(topic: str) -> bool:
    """Return whether the topic's route has both a broker and a way to this project's consumers without one."""
    is_direct = any(_is_a(ConsumersPublisher, alias) for alias in publishers_of(topic))
    return is_direct and bool(outward_publishers(topic))


def uses_broker() -> bool:
    """Return whether the project sends to a broker or reads from one, or its settings are invalid."""
    try:
        is_reading = outbox_settings().celery.receive_from or own_transports() or broker_queues()
        return bool(is_reading) or _sends_to_broker()
    except ImproperlyConfiguredOutbox:
        return True


def sends_to_others() -> bool:
    """Return whether another service can get the project's events, or its settings are invalid."""
    try:
        publishers = outbox_settings().routes.of_kind(*EVENT_KINDS).publishers
        return _sends_to_broker() or not all(_is_a(ConsumersPublisher, it) for it in publishers)
    except ImproperlyConfiguredOutbox:
        return True


def _sends_to_broker() -> bool:
    routes = outbox_settings().routes
    is_captured = bool(routes.of_kind(Kind.DEBEZIUM).routes)
    return is_captured or not all(map(is_in_process, routes.publishers))


def is_in_process(alias: str) -> bool:
    """Return whether this publisher needs no broker."""
    return _is_a(InProcessPublisher, alias)


def is_local(alias: str) -> bool:
    """Return whether this publisher runs the consumers inside the relay."""
    return _is_a(LocalPublisher, alias)


def _is_a(base: type, alias: str) -> bool:
    with suppress(ImportError, KeyError):  # The system checks report it.
        backend: object = publisher_class(outbox_settings().publishers[alias].backend)
        return isinstance(backend, type) and issubclass(backend, base)
    return False
