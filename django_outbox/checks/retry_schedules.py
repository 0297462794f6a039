"""System checks for retry schedules that are too long for the broker queue of their consumer."""

from __future__ import annotations

from collections.abc import Iterator
from datetime import timedelta
from typing import TYPE_CHECKING, Any

from django.core import checks
from django.core.checks import CheckMessage

from django_outbox.conf import outbox_settings
from django_outbox.consumers.registry import Consumer, all_consumers
from django_outbox.exceptions import ImproperlyConfiguredOutbox
from django_outbox.messages.policies import SCHEDULE_JITTER
from django_outbox.publishers.registry import all_brokers

if TYPE_CHECKING:
    from django_outbox.transports.queues import ConsumedQueue


def check_retry_schedules(**kwargs: Any) -> Iterator[CheckMessage]:
    """Warn about consumers whose ``retry`` delays add up to more than their queue can support.

    In an ordered RabbitMQ queue, the total must not exceed RabbitMQ's ``consumer_timeout``. In a
    queue that several consumers read, it must not exceed the inbox's retention period.
    """
    try:
        consumers = all_consumers()
        if not any(each.retry for each in consumers):
            return
        queues = [queue for broker in all_brokers() for queue in broker.queues()]
    except ImproperlyConfiguredOutbox, ImportError:  # Other checks report these errors.
        return
    settings = outbox_settings()
    timeout, retention = settings.consumers.consumer_timeout, settings.retention.processed
    for queue in queues:
        if queue.name in settings.celery.receive_from:
            continue  # Its retries wait in the database.
        readers = queue.readers(consumers)
        for consumer in readers:
            total = _total_delay(consumer)
            if queue.waits_unacknowledged and total > timeout:
                yield _longer_than_timeout(consumer, queue, total, timeout)
            if len(readers) > 1 and retention is not None and total > retention:
                yield _longer_than_retention(consumer, queue, total, retention)


def _total_delay(consumer: Consumer) -> timedelta:
    """Return the longest total time that a message can wait between this consumer's retries.

    The total includes the maximum jitter. Return zero if the consumer has no ``retry`` list.
    """
    if not consumer.retry:
        return timedelta(0)
    from django_outbox.consumers.attempt import retry_policy

    repeats = retry_policy(consumer).max_attempts - 1 - len(consumer.retry)
    total = sum(consumer.retry, consumer.retry[-1] * repeats)
    return timedelta(seconds=round(total.total_seconds() * (1 + SCHEDULE_JITTER)))


def _longer_than_timeout(
    consumer: Consumer, queue: ConsumedQueue, total: timedelta, timeout: timedelta
) -> checks.Warning:
    return checks.Warning(
        f"The retries of the consumer {consumer.name!r} take up to {total}, but the ordered queue"
        f" {queue.name!r} keeps a waiting message unacknowledged, and RabbitMQ takes it back after"
        f" {timeout}. It and the messages behind it can then reach the queue's DELIVERY_LIMIT.",
        hint="Shorten the retry schedule, move the consumer to a queue without PARTITIONS, or raise"
        " both RabbitMQ's consumer_timeout and OUTBOX['CONSUMERS']['CONSUMER_TIMEOUT'].",
        id="django_outbox.W110",
    )


def _longer_than_retention(
    consumer: Consumer, queue: ConsumedQueue, total: timedelta, retention: timedelta
) -> checks.Warning:
    return checks.Warning(
        f"The retries of the consumer {consumer.name!r} take up to {total}, but the inbox detects"
        f" duplicates only for {retention}. The other consumers of the queue {queue.name!r} also"
        " receive each retry, and could process the message a second time.",
        hint="Give the consumer its own queue, or raise OUTBOX['RETENTION']['processed'].",
        id="django_outbox.W111",
    )
