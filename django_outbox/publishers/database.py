"""The publisher of the database transport, which needs no broker.

It creates a delivery for each consumer that handles a message's topic. Celery's workers or
``outbox_consume`` then run these deliveries. It is the default on SQL databases.

The system checks of every command import this class, so its methods import the code for deliveries.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import ClassVar

from django.db import Error as DatabaseError
from django.db import IntegrityError

from django_outbox.conf import celery_app_path, outbox_settings
from django_outbox.databases.errors import is_unmigrated
from django_outbox.deliveries.destinations import store_destinations
from django_outbox.exceptions import ImproperlyConfiguredOutbox
from django_outbox.foundation.logs import class_name
from django_outbox.messages import Message
from django_outbox.messages.routing import DURABLE_CONSUMER, DURABLE_TASKS
from django_outbox.models import DestinationKind, OutboxMessage
from django_outbox.publishers.base import ConsumersPublisher, Outcome, Receipt

__all__ = ["DatabasePublisher"]


class DatabasePublisher(ConsumersPublisher):
    """Writes one delivery row for each consumer of a message, instead of using a broker.

    A message counts as published once these rows exist.

    The consumers are read from the database and not from this process's code, which may be older than that of
    the workers. If no stored consumer handles a topic, its messages are unroutable: they wait, and end up dead
    after ``OUTBOX["UNROUTABLE_TIMEOUT"]``. The option ``{"WITHOUT_CONSUMER": "confirm"}`` drops them instead.
    """

    creates_deliveries: ClassVar[bool] = True
    """Tells the relay to hand over a whole batch in one call, and to keep the messages in the outbox."""

    def publish(self, messages: Sequence[Message]) -> list[Receipt]:
        """Create the deliveries of all messages, and return a receipt per message.

        The deliveries keep the order of the messages. If they cannot be written, every receipt has
        the outcome ``BROKER_DOWN``.
        """
        from django_outbox.deliveries.fan_out import fan_out, note_lanes

        try:
            by_topic = self._consumers_by_topic({message.topic for message in messages})
            rows = fan_out((message, by_topic[message.topic]) for message in messages)
        except (DatabaseError, ImproperlyConfiguredOutbox) as error:
            return fan_out_failed(error, messages)
        names_by_id: dict[int, str] = {}
        for consumers in by_topic.values():
            names_by_id.update(consumers)
        note_lanes(rows, names_by_id)
        return [self._receipt(message, bool(by_topic[message.topic])) for message in messages]

    @classmethod
    def destinations_of(cls, message: OutboxMessage, using: str) -> list[int]:
        """Return the ids of the consumers that would get the message if it were published now."""
        from django_outbox.deliveries.vendors import store_for

        return list(store_for(using).subscribers(DestinationKind.CONSUMER)(message.topic))

    def _consumers_by_topic(self, topics: set[str]) -> dict[str, Mapping[int, str]]:
        from django_outbox.deliveries.fan_out import fan_out_alias
        from django_outbox.deliveries.vendors import store_for

        store = store_for(fan_out_alias())
        kind = DestinationKind.CONSUMER
        consumers_of = store.subscribers(kind)
        if self.alias == DURABLE_TASKS and not all(map(consumers_of, topics)):
            # A web process may use durable tasks before migrate or a worker has stored their consumer.
            patterns: dict[str, tuple[str, ...]] = {DURABLE_CONSUMER: (f"{DURABLE_TASKS}.#",)}
            store_destinations(kind, patterns, using=store.database.alias)
            consumers_of = store.subscribers(kind)
        return {topic: _without_called(consumers_of(topic), topic, self.alias) for topic in topics}

    def _receipt(self, message: Message, has_consumers: bool) -> Receipt:
        if has_consumers:
            return Receipt(message.id, Outcome.CONFIRMED)
        reason = "no stored consumer handles the topic: declare one in consumers.py and run migrate"
        if outbox_settings().celery.send_to:
            reason = (
                "no stored consumer handles the topic: correct the patterns in"
                " OUTBOX['CELERY']['SEND_TO'], or add it to a task's topics and run migrate"
            )
        elif celery_app_path():
            reason = (
                "no stored consumer handles the topic: add it to a task's topics and run migrate"
            )
        return self._unhandled(message, reason)


def _without_called(consumers: Mapping[int, str], topic: str, alias: str) -> Mapping[int, str]:
    """Leave out the consumers whose own task gets this topic through a queue of ``SEND_TO``."""
    route = outbox_settings().routes.route_for(topic)
    if route is None or route.own_publisher != alias:
        return consumers
    from django_outbox.deliveries.own_events import comes_through_queue

    return {
        key: name for key, name in consumers.items() if not comes_through_queue(name, topic, route)
    }


def fan_out_failed(error: Exception, messages: Sequence[Message]) -> list[Receipt]:
    """Return a ``BROKER_DOWN`` receipt for each message, because its deliveries could not be written.

    The relay counts no attempt for this outcome.
    """
    reason = _reason(error)
    return [Receipt(message.id, Outcome.BROKER_DOWN, reason) for message in messages]


def _reason(error: Exception) -> str:
    if isinstance(error, ImproperlyConfiguredOutbox):
        return str(error)
    if is_unmigrated(error):
        return "the tables for deliveries do not exist: run migrate"
    if isinstance(error, IntegrityError):
        return "the id of a new delivery is taken: reset the sequences with sqlsequencereset"
    return f"the deliveries could not be written ({class_name(error.__cause__ or error)})"
