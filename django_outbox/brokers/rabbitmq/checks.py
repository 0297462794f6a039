"""System checks for ``OUTBOX["TOPOLOGY"]``.

The checks of Celery import this module, so it must not import pika at module level.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING, Any, Final

from django.core import checks
from django.core.checks import CheckMessage

from django_outbox.conf import outbox_settings
from django_outbox.consumers.registry import consumer_named
from django_outbox.exceptions import ImproperlyConfiguredOutbox

if TYPE_CHECKING:
    from django_outbox.brokers.rabbitmq.topology import Topology

DEAD_LETTER_ARGUMENT: Final = "x-dead-letter-exchange"


def valid_topology() -> Topology | None:
    """Return the configured topology, or None if it is invalid.

    ``check_topology`` reports the errors.
    """
    from django_outbox.brokers.rabbitmq.topology import topology

    try:
        return topology()
    except ImproperlyConfiguredOutbox:
        return None


def check_partitions(**kwargs: Any) -> Iterator[CheckMessage]:
    """Report each queue that needs order and has more than 64 partitions.

    With that many, a restart of RabbitMQ can move an aggregate to another partition, so that its
    events are handled out of order.
    """
    if outbox_settings().topology and (planned := valid_topology()):
        for queue in planned.queues:
            if queue.needs_order and queue.is_ordered and not queue.has_buckets:
                yield too_many_partitions(queue.name, queue.partitions)


def check_order(**kwargs: Any) -> Iterator[CheckMessage]:
    """Report each queue that names consumers for ``outbox_consume``, and would not keep the order of their events."""
    planned = valid_topology()
    for queue in planned.queues if planned else ():
        if queue.name not in outbox_settings().celery.receive_from:
            # Celery's workers may read the queue of a task, and they store its events in order.
            listed = [it for it in map(consumer_named, queue.consumers) if not it.is_celery_task]
            if queue.loses_order_of(listed):
                yield unordered_queue(queue.name)


def check_dead_letters(**kwargs: Any) -> Iterator[CheckMessage]:
    """Warn about configured queues without a dead-letter exchange.

    Only the settings are inspected, not the broker.
    """
    if planned := valid_topology():
        for queue in planned.queues:
            if not planned.arguments_of(queue)[DEAD_LETTER_ARGUMENT]:
                for name in queue.names:
                    yield no_dead_letters(name)


def unordered_queue(queue: str) -> checks.Error:
    return checks.Error(
        f"outbox_consume cannot keep the order of events in the queue {queue!r}, because a later event"
        " overtakes one that is retried, or that another process is handling.",
        hint=f'In OUTBOX["TOPOLOGY"]["QUEUES"], give the queue {queue!r} an option such as "PARTITIONS": 8, as'
        ' docs/howto/rabbitmq.md describes. If its consumers need no order, give it "NEEDS_ORDER": False.',
        id="django_outbox.E225",
    )


def too_many_partitions(queue: str, number: int) -> checks.Error:
    return checks.Error(
        f"The queue {queue!r} has {number} partitions. With more than 64, a restart of RabbitMQ"
        " can move an aggregate to another partition, so its events may be handled out of order.",
        hint="Use at most 64 partitions, as docs/howto/rabbitmq.md describes. If the queue's consumers need"
        ' no order, give it "NEEDS_ORDER": False.',
        id="django_outbox.E031",
    )


def no_dead_letters(queue: str) -> checks.Warning:
    return checks.Warning(
        f"OUTBOX['TOPOLOGY'] gives the queue {queue!r} no dead-letter exchange, so RabbitMQ discards"
        " rejected messages.",
        hint=f"Remove {DEAD_LETTER_ARGUMENT!r} from the queue's ARGUMENTS.",
        id="django_outbox.W025",
    )
