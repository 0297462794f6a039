"""Create and look up the publishers and brokers that the settings describe.

A process has one shared publisher for each alias. The publisher is created on first use and closed
when the settings change.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Mapping, Sequence
from datetime import timedelta
from typing import TYPE_CHECKING, Any, Final, cast

from django.core.signals import setting_changed
from django.utils.module_loading import import_string

from django_outbox.conf import OutboxSettings, outbox_settings, with_call_route, with_durable_route
from django_outbox.exceptions import ImproperlyConfiguredOutbox
from django_outbox.publishers.base import Bounded, Publisher

if TYPE_CHECKING:
    from django_outbox.publishers.broker import Broker
    from django_outbox.transports import HasQueues, Receivable, Source, Worker

_publishers: dict[str, Publisher] = {}
_lock = threading.Lock()


def publisher_for(alias: str) -> Publisher:
    """Return the process's shared publisher for an alias.

    :param alias: A key of ``OUTBOX["PUBLISHERS"]``.
    :raises ImproperlyConfiguredOutbox: If the publisher cannot be created.
    """
    with _lock:
        if alias not in _publishers:
            _publishers[alias] = make_publisher(alias)
        return _publishers[alias]


def make_publisher(alias: str) -> Publisher:
    """Return a new publisher that is not shared. It does not connect until it is used.

    :param alias: A key of ``OUTBOX["PUBLISHERS"]``.
    :raises ImproperlyConfiguredOutbox: If the publisher cannot be created.
    """
    settings = outbox_settings()
    config = with_call_route(with_durable_route(settings)).publishers.get(alias)
    if config is None:
        raise ImproperlyConfiguredOutbox(f"OUTBOX['PUBLISHERS'] has no {alias!r}.")
    try:
        backend = publisher_class(config.backend)
    except ImportError as error:
        raise ImproperlyConfiguredOutbox(
            f"OUTBOX['PUBLISHERS'][{alias!r}]['BACKEND'] cannot be imported: {error}"
        ) from error
    return backend(alias, {"CONFIRM_TIMEOUT": settings.confirm_timeout, **config.options})


def lease_problems(
    settings: OutboxSettings, publishers: Mapping[str, Publisher]
) -> list[tuple[str, str]]:
    """Return a ``(problem, hint)`` pair for each publisher that may be too slow for the lease.

    The relay may call ``publish()`` at any time in the first half of the lease, so ``publish()``
    must not take longer than half of the lease. Publishers without ``longest_publish`` are not
    checked.
    """
    found = []
    for alias, publisher in publishers.items():
        if not isinstance(publisher, Bounded):
            continue
        if not isinstance(cast("object", publisher.longest_publish), timedelta):
            problem = f"longest_publish of the publisher {alias!r} is not a timedelta."
            found.append((problem, "Make it a property that returns a timedelta, or remove it."))
        elif publisher.longest_publish > settings.lease / 2:
            longest = publisher.longest_publish.total_seconds()
            problem = (
                f"OUTBOX['LEASE'] is {settings.lease.total_seconds():g} s, and publishing through"
                f" {alias!r} may take {longest:g} s of it: a second relay may send the same messages."
            )
            hint = (
                f"Publishing must fit into half of the lease. Set LEASE to {2 * longest:g} s"
                " or more, or shorten the publisher's timeouts."
            )
            found.append((problem, hint))
    return found


def close_publishers() -> None:
    """Close all shared publishers of this process. They are created again when next needed."""
    with _lock:
        while _publishers:
            _, publisher = _publishers.popitem()
            publisher.close()


def publisher_class(backend: str) -> type[Publisher]:
    """Import and return the class for a ``BACKEND`` path, or raise ``ImportError``."""
    found: type[Publisher] = import_string(backend)
    return found


def _reset(*, setting: str, **kwargs: Any) -> None:
    if setting == "OUTBOX":
        close_publishers()


setting_changed.connect(_reset, dispatch_uid="django_outbox.publishers")


# Brokers.

#: The class of the broker that ``OUTBOX["TOPOLOGY"]`` describes. The queues of other brokers are
#: configured in their publishers' options.
_TOPOLOGY_BROKER: Final = "django_outbox.brokers.rabbitmq.broker.RabbitMQBroker"


def all_brokers() -> list[Broker]:
    """Return the RabbitMQ broker of ``OUTBOX["TOPOLOGY"]``, then those of other publishers (Kafka).

    The first broker is included even if it is not configured. This function imports client
    libraries but does not connect. Raise ``ImproperlyConfiguredOutbox`` if the settings are
    invalid.
    """
    brokers: list[Broker] = [import_string(_TOPOLOGY_BROKER)()]
    for alias in outbox_settings().publishers:
        try:
            path = _broker_class(alias)
        except ImportError:  # The system checks report this error.
            continue
        if path and path != _TOPOLOGY_BROKER:
            brokers.append(import_string(path)(alias))
    return brokers


def configured_brokers() -> list[Broker]:
    """Return the brokers that have connection settings.

    If there are none, the list contains only the broker of ``OUTBOX["TOPOLOGY"]``. Using that
    broker then raises an error that names the missing setting.
    """
    brokers = all_brokers()
    return [broker for broker in brokers if broker.is_configured] or brokers[:1]


def broker_of(alias: str) -> Broker | None:
    """Return the object that manages the queues of the publisher ``alias``.

    Return None if the alias is unknown or the publisher's class has no ``outbox_broker``, like the
    local publisher. Raise ``ImproperlyConfiguredOutbox`` or ``ImportError`` if the settings are
    invalid.
    """
    path = _broker_class(alias)
    return import_string(path)(alias) if path else None


def _broker_class(alias: str) -> str:
    config = outbox_settings().publishers.get(alias)
    if config is None:
        return ""
    return getattr(publisher_class(config.backend), "outbox_broker", "")


def is_forgetful(alias: str) -> bool:
    """Return whether the publisher ``alias`` is one for tests and development, which delivers nothing."""
    return outbox_settings().publishers[alias].backend in (
        "django_outbox.publishers.console.ConsolePublisher",
        "django_outbox.publishers.locmem.LocMemPublisher",
    )


def is_own_transport(alias: str) -> bool:
    """Return whether the publisher ``alias`` is one that a user has written, with its own source."""
    try:
        backend = publisher_class(outbox_settings().publishers[alias].backend)
    except ImportError:  # The system checks report this error.
        return False
    return hasattr(backend, "create_source") and not _broker_class(alias)


def own_transports() -> dict[str, HasQueues]:
    """Return the publishers that users have written and that name their queues, by alias."""
    from django_outbox.transports import HasQueues  # It needs Django's models.

    found = {}
    for alias, config in outbox_settings().publishers.items():
        if not is_own_transport(alias):
            continue
        backend = publisher_class(config.backend)
        # Other publishers are not created here, because this also runs in web processes.
        if not any(hasattr(backend, name) for name in ("queue_names", "backlog", "requeue")):
            continue
        publisher = publisher_for(alias)
        if isinstance(publisher, HasQueues):
            found[alias] = cast("HasQueues", publisher)
    return found


def receiver_for(
    queues: Sequence[str],
    consumers: Sequence[str] = (),
    prefetch: int = 100,
    *,
    publisher: str = "",
    on_turn: Callable[[], object] = lambda: None,
) -> Worker:
    """Return a worker that passes messages from queues to consumers. It does not connect yet.

    :param queues: The names of the queues to read.
    :param consumers: The names of the consumers to call. The default is all consumers.
    :param prefetch: How many messages to fetch in advance for each queue or partition.
    :param publisher: The alias of the publisher whose broker has the queues. The default is the
        broker of ``OUTBOX["TOPOLOGY"]`` if that setting has a ``URL``, and otherwise that of the
        ``default`` publisher.
    :param on_turn: A function that is called on each iteration of the worker's loop.
    :raises ImproperlyConfiguredOutbox: If the settings are invalid.
    :raises UnknownConsumer: If a name in ``consumers`` is not registered.
    """
    settings = outbox_settings()
    if publisher and publisher not in settings.publishers:
        raise ImproperlyConfiguredOutbox(
            f"OUTBOX['PUBLISHERS'] has no {publisher!r}. Known: {', '.join(sorted(settings.publishers))}."
        )
    alias = publisher or "default"
    path = _broker_class(alias)
    topology_has_url = isinstance(settings.topology, Mapping) and "URL" in settings.topology
    if not path and (publisher or not topology_has_url) and alias in settings.publishers:
        backend = publisher_class(settings.publishers[alias].backend)
        if hasattr(backend, "create_source"):
            own = cast("Receivable", make_publisher(alias))
            return _worker(own.create_source(queues=queues, prefetch=prefetch), consumers, on_turn)
    if not publisher and (topology_has_url or path in ("", _TOPOLOGY_BROKER)):
        alias = ""
        path = _TOPOLOGY_BROKER
    if not path:
        raise ImproperlyConfiguredOutbox(
            f"Cannot receive messages through the publisher {publisher!r}. Choose a RabbitMQ"
            " or Kafka publisher, or one that has the method create_source()."
        )
    broker: Broker = import_string(path)(alias)
    return broker.receiver(queues, consumers, prefetch, on_turn)


def _worker(source: Source, consumers: Sequence[str], on_turn: Callable[[], object]) -> Worker:
    # These modules need Django's models, and this one is imported before the apps are loaded.
    from django_outbox.transports import Worker
    from django_outbox.transports.queues import named_consumers

    return Worker(source, named_consumers(consumers), on_turn=on_turn)
