"""Keep a replay from repeating effects whose inbox rows may have been deleted.

Pruning keeps an inbox row while it finds the row's message in the outbox. But releases up to 0.5.0 did not,
a cache does not, and some inbox rows have another id than their message. So for a message that is older than
the inbox's retention period, a missing row does not prove that the consumer has yet to handle it.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import datetime
from functools import cache, partial
from uuid import UUID

from django_outbox.causes import Cause
from django_outbox.conf import outbox_settings
from django_outbox.consumers.inbox import remembered
from django_outbox.consumers.registry import Consumer, consumer_named, consumers_for, is_registered
from django_outbox.databases.clock import DatabaseNow
from django_outbox.deliveries.destinations import (
    database_publishers,
    has_deliveries,
    stored_consumers,
)
from django_outbox.deliveries.replay import deliver_again
from django_outbox.messages import Message
from django_outbox.messages.routing import TASK_CONSUMER, subscribes
from django_outbox.models import (
    Delivery,
    DeliveryStatus,
    Destination,
    OutboxMessage,
    OutboxMessageQuerySet,
)
from django_outbox.operations.messages.loading import in_parts


@dataclass(slots=True)
class Forgotten:
    """The old messages that a consumer may have handled, although its inbox does not record them."""

    ids: set[UUID] = field(default_factory=set)
    owed: dict[int, list[int]] = field(default_factory=lambda: defaultdict(list))
    """For each destination that has failed on some of them or was added later, their primary keys."""

    def deliver_owed(self, using: str) -> None:
        """Replay the messages to those destinations, for which no effect can be repeated."""
        for destination_id, pks in self.owed.items():
            for messages in in_parts(OutboxMessage.objects.using(using).filter(pk__in=pks)):
                deliver_again(messages, destination_id, using)


def forgotten_among(rows: OutboxMessageQuerySet, only: Consumer | None = None) -> Forgotten:
    """Find the forgotten messages in one chunk of the outbox, for all known consumers or for ``only``."""
    found, age = Forgotten(), outbox_settings().retention.processed
    if age is None:
        return found
    old = rows.published().filter(created_at__lt=DatabaseNow() - age)
    facts = {row[0]: row[1:] for row in old.values_list("message_id", "pk", "published_at")}
    if not facts:
        return found
    history = _History(list(facts), rows.db)
    receivers = cache(partial(history.receivers_of, only=only))
    for messages in in_parts(old):
        unproven: dict[Consumer, list[Message]] = defaultdict(list)
        owed: list[tuple[Destination, UUID]] = []
        for message in messages:
            if message.id not in facts:
                continue  # It has only just become old.
            for consumer in receivers(message.topic):
                stored, published_at = history.stored.get(consumer.name), facts[message.id][1]
                if history.may_have_handled(stored, message.id, published_at):
                    unproven[consumer].append(message)
                elif stored and history.is_owed(stored, message):
                    owed.append((stored, message.id))
        for consumer, its in unproven.items():
            found.ids |= {each.id for each in its} - remembered(consumer, its)
        for stored, message_id in owed:
            if message_id in found.ids:
                found.owed[stored.pk].append(facts[message_id][0])
    return found


class _History:
    """What the stored consumers and their deliveries say about some messages."""

    def __init__(self, message_ids: Sequence[UUID], using: str) -> None:
        self.stored: dict[str, Destination] = {}
        self._deliveries: dict[tuple[int, UUID], Delivery] = {}
        if has_deliveries(using):
            self.stored = {each.name: each for each in stored_consumers(using)}
            rows = Delivery.objects.using(using).filter(message_id__in=message_ids)
            rows = rows.only("destination_id", "message_id", "status", "started_at", "last_cause")
            self._deliveries = {(each.destination_id, each.message_id): each for each in rows}

    def receivers_of(self, topic: str, only: Consumer | None) -> list[Consumer]:
        """Return the consumers of this project that a replay of the topic may reach."""
        if only is not None:
            return [only] if not only.patterns or only.handles(topic) else []
        found = {each.name: each for each in (*consumers_for(topic), *_celery_tasks_of(topic))}
        if _has_deliveries(topic):
            for name, stored in self.stored.items():
                if any(subscribes(each, topic) for each in stored.patterns):
                    found.setdefault(name, consumer_or_default(name))
        found.pop(TASK_CONSUMER, None)  # A task's stored result keeps it from running again.
        return list(found.values())

    def may_have_handled(
        self, stored: Destination | None, message_id: UUID, published_at: datetime | None
    ) -> bool:
        """Return False if the consumer has not finished the message, or was added after it."""
        if stored is None:
            return True
        if delivery := self._deliveries.get((stored.pk, message_id)):
            return delivery.status == DeliveryStatus.DONE
        return published_at is None or stored.created_at <= published_at

    def is_owed(self, stored: Destination, message: Message) -> bool:
        """Return whether a replay to all consumers would run this one, which has not handled the message."""
        delivery = self._deliveries.get((stored.pk, message.id))
        if delivery is None:
            return _has_deliveries(message.topic)
        has_failed = delivery.started_at is not None and delivery.last_cause != Cause.STOPPED
        return delivery.status == DeliveryStatus.DEAD or (
            delivery.status == DeliveryStatus.DISCARDED and has_failed
        )


def consumer_or_default(name: str) -> Consumer:
    """Return the consumer with this name, or one with default options if this process lacks its code."""
    return consumer_named(name) if is_registered(name) else Consumer(name=name, handler=id)


def _has_deliveries(topic: str) -> bool:
    route = outbox_settings().routes.route_for(topic)
    return route is not None and not set(route.publishers).isdisjoint(database_publishers())


def _celery_tasks_of(topic: str) -> Iterator[Consumer]:
    """Yield the consumers of the tasks that a ``CeleryPublisher`` calls for this topic."""
    settings = outbox_settings()
    route = settings.routes.route_for(topic)
    for alias in route.publishers if route else ():
        options = settings.publishers[alias].options if alias in settings.publishers else {}
        tasks = options.get("TASKS")
        if isinstance(tasks, Mapping):
            from django_outbox.brokers.celery.events.format import task_for
            from django_outbox.brokers.celery.task import consumer_task_named

            name = task_for(tasks, topic)
            if name and (task := consumer_task_named(name, options.get("APP", ""))):
                yield task.outbox_consumer
