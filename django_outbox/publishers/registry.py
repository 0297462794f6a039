"""The publishers and brokers of the settings.

A process has one publisher for each alias, made at first use and closed when the settings change.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Final

from django.core.signals import setting_changed
from django.utils.module_loading import import_string

from django_outbox.conf import OutboxSettings, outbox_settings
from django_outbox.exceptions import ImproperlyConfiguredOutbox
from django_outbox.publishers.base import Bounded, Publisher

if TYPE_CHECKING:
    from django_outbox.consumers.receiver import Receiver
    from django_outbox.publishers.broker import Broker

_publishers: dict[str, Publisher] = {}
_lock = threading.Lock()


def publisher_for(alias: str) -> Publisher:
    """The publisher of this alias. Raises ``ImproperlyConfiguredOutbox`` where it cannot be made."""
    with _lock:
        if alias not in _publishers:
            _publishers[alias] = make_publisher(alias)
        return _publishers[alias]


def make_publisher(alias: str) -> Publisher:
    """A publisher of this alias that nobody else uses; it opens no connection before it is used.

    Raises ``ImproperlyConfiguredOutbox`` where it cannot be made.
    """
    settings = outbox_settings()
    config = settings.publishers.get(alias)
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
    """Publishers that may take longer than the lease leaves them, as (problem, hint).

    A round may be begun until half of the lease is spent, so the other half has to be enough for it.
    """
    found = []
    for alias, publisher in publishers.items():
        if isinstance(publisher, Bounded) and publisher.longest_publish > settings.lease / 2:
            longest = publisher.longest_publish.total_seconds()
            problem = (
                f"OUTBOX['LEASE'] is {settings.lease.total_seconds():g} s, and publishing through"
                f" {alias!r} may take {longest:g} s of it: a second relay may send the same messages."
            )
            hint = (
                f"Messages are handed over until half of the lease is spent: make LEASE {2 * longest:g}"
                " s or more, or the publisher's time-outs shorter."
            )
            found.append((problem, hint))
    return found


def close_publishers() -> None:
    """Close every publisher of this process; the next use makes new ones."""
    with _lock:
        while _publishers:
            _publishers.popitem()[1].close()


def publisher_class(backend: str) -> type[Publisher]:
    """The class behind a BACKEND path. Raises ``ImportError`` where there is none."""
    found: type[Publisher] = import_string(backend)
    return found


def _reset(*, setting: str, **kwargs: Any) -> None:
    if setting == "OUTBOX":
        close_publishers()


setting_changed.connect(_reset, dispatch_uid="django_outbox.publishers")


# Brokers.

#: The broker that ``OUTBOX["TOPOLOGY"]`` describes. Any other has its queues among its publisher's options.
_TOPOLOGY_BROKER: Final = "django_outbox.rabbitmq.broker.RabbitMQBroker"


def all_brokers() -> list[Broker]:
    """The broker of ``OUTBOX["TOPOLOGY"]``, then one for each publisher that describes its queues itself.

    Raises ``ImproperlyConfiguredOutbox``. Loads client libraries, and connects to nothing.
    """
    brokers: list[Broker] = [import_string(_TOPOLOGY_BROKER)()]
    for alias in outbox_settings().publishers:
        try:
            path = _broker_class(alias)
        except ImportError:  # the system checks report it
            continue
        if path and path != _TOPOLOGY_BROKER:
            brokers.append(import_string(path)(alias))
    return brokers


def configured_brokers() -> list[Broker]:
    """The brokers that can be connected to. Without any the first of all, whose errors name the missing setting."""
    brokers = all_brokers()
    return [each for each in brokers if each.is_configured] or brokers[:1]


def broker_of(alias: str) -> Broker | None:
    """The broker of a publisher, if it names one. Raises ``ImproperlyConfiguredOutbox`` and ``ImportError``."""
    path = _broker_class(alias)
    return import_string(path)(alias) if path else None


def _broker_class(alias: str) -> str:
    config = outbox_settings().publishers.get(alias)
    return getattr(publisher_class(config.backend), "outbox_broker", "") if config else ""


def receiver_for(
    queues: Sequence[str],
    consumers: Sequence[str] = (),
    prefetch: int = 100,
    *,
    publisher: str = "",
    on_turn: Callable[[], object] = lambda: None,
) -> Receiver[Any]:
    """What receives from these queues, for the named consumers or for all.

    They are on the broker of the publisher: by default where ``OUTBOX["TOPOLOGY"]`` connects to, else on that
    of the publisher ``default``. Raises ``ImproperlyConfiguredOutbox``, and ``UnknownConsumer`` for a name
    without one. Connects to nothing.
    """
    settings = outbox_settings()
    if publisher and publisher not in settings.publishers:
        raise ImproperlyConfiguredOutbox(
            f"OUTBOX['PUBLISHERS'] has no {publisher!r}. Known: {', '.join(sorted(settings.publishers))}."
        )
    alias = publisher or "default"
    path = _broker_class(alias)
    connects_itself = isinstance(settings.topology, Mapping) and "URL" in settings.topology
    if not publisher and (connects_itself or path in ("", _TOPOLOGY_BROKER)):
        alias, path = "", _TOPOLOGY_BROKER
    if not path:
        raise ImproperlyConfiguredOutbox(
            f"Nothing can be received through the publisher {publisher!r}: RabbitMQ's and Kafka's can."
        )
    broker: Broker = import_string(path)(alias)
    return broker.receiver(queues, consumers, prefetch, on_turn)
