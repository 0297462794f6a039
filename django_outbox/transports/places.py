"""Keep the order of an aggregate after one of its events has left a broker's partition as a dead letter.

A partition cannot wait for one aggregate. So the dead letter keeps its *place* in a table, and each later event of
the aggregate becomes a dead letter too, with a place behind it and without an attempt. A requeued event runs only
if its place is the first. A place ends when its event is acknowledged, or when an operator discards it.

A quorum queue can dead-letter a message by itself, so a message that it has redelivered gets a place at once.

A place is committed before its message is dead-lettered, and deleted before it is acknowledged, so a redelivery
repairs a crash in between. It is stored beside the consumer's inbox.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import contextmanager, suppress
from typing import Final
from uuid import UUID, uuid5

from django.db import Error as DatabaseError
from django.db.models import Q, QuerySet

from django_outbox.conf import outbox_settings
from django_outbox.consumers.inbox import database_answers, inbox_alias, inbox_name, remembered
from django_outbox.consumers.registry import Consumer
from django_outbox.databases import database_for
from django_outbox.databases.errors import describe_error
from django_outbox.foundation.orm.inserting import unless_stored
from django_outbox.messages import Message
from django_outbox.messages.routing import Ordering, Route
from django_outbox.models import DeadLetterPlace
from django_outbox.tenants import UnknownTenant, in_tenant_of, tenant_of
from django_outbox.transports.base import Source, SourceUnavailable
from django_outbox.transports.handling import Decoded

#: The hashes of aggregates are stored, so this must never change.
_NAMESPACE: Final = UUID("6f1d3b52-8c0e-4f7a-9b65-2d41c7a0e913")
#: A longer topic is malformed, and fits no column.
_TOPIC_LENGTH: Final = 255


class Places:
    """The places in the queues of one worker. Its methods raise ``SourceUnavailable`` if a database fails."""

    def __init__(self, source: Source, wait_for_database: Callable[[str], bool]) -> None:
        self._queues = {name: it.name for name, it in source.queues.items() if it.promises_order}
        self._wait_for_database = wait_for_database
        self._exist: dict[tuple[str, Consumer, str | None], bool] = {}
        """Whether a queue has any places for a consumer and a tenant."""

    def forget(self) -> None:
        """Look for places again. Call this after a fetch, because a partition may have had another owner."""
        self._exist.clear()

    def first_ahead_of(self, received: Decoded) -> UUID | None:
        """Return the id of the dead letter for which this event must wait, or None."""
        message = received.message
        for consumer in self._with_places(received):
            with self._asking(consumer), in_tenant_of(message):
                own = Q(message_id=message.id, topic=message.topic)
                rows = self._of_aggregate(received, consumer).filter(own | Q(blocks=True))
                rows = rows.order_by("id")
                first: tuple[UUID, str] | None = rows.values_list("message_id", "topic").first()
                if first and first != (message.id, message.topic) and not _has(consumer, message):
                    return first[0]
        return None

    def keep(self, received: Decoded, *, blocks: bool) -> None:
        """Give the event the last place of its aggregate, unless it has one."""
        message = received.message
        for consumer in self._relying_on_order(received):
            with self._asking(consumer), in_tenant_of(message):
                own = self._of_event(received, consumer)
                if _has(consumer, message):  # Another consumer has failed.
                    own.delete()
                elif not own.exists():
                    self.forget()
                    with unless_stored(own), database_for(own.db).atomic():
                        own.create(
                            queue=self._queues[received.item.queue],
                            consumer=inbox_name(consumer),
                            aggregate=_aggregate_of(message),
                            message_id=message.id,
                            topic=message.topic,
                            blocks=blocks,
                        )
                elif blocks:
                    own.filter(blocks=False).update(blocks=True)

    def end(self, received: Decoded) -> None:
        """Delete the event's places."""
        for consumer in self._with_places(received):
            with self._asking(consumer), in_tenant_of(received.message):
                self._of_event(received, consumer).delete()

    def _relying_on_order(self, received: Decoded) -> list[Consumer]:
        message = received.message
        if received.item.queue not in self._queues or not message.is_ordered:
            return []
        if len(message.topic) > _TOPIC_LENGTH or _route_of(message).ordering is Ordering.NONE:
            return []
        return [each for each in received.consumers if not (each.runs_tasks or each.drop_stale)]

    def _with_places(self, received: Decoded) -> list[Consumer]:
        """Return the event's consumers that have any place in its queue. That takes one query after a fetch."""
        found = []
        for consumer in self._relying_on_order(received):
            queue = self._queues[received.item.queue]
            key = (queue, consumer, tenant_of(received.message))
            if key not in self._exist:
                with self._asking(consumer), in_tenant_of(received.message):
                    self._exist[key] = _of_queue(queue, consumer).exists()
            if self._exist.get(key):
                found.append(consumer)
        return found

    def _of_aggregate(self, received: Decoded, consumer: Consumer) -> QuerySet[DeadLetterPlace]:
        rows = _of_queue(self._queues[received.item.queue], consumer)
        return rows.filter(aggregate=_aggregate_of(received.message))

    def _of_event(self, received: Decoded, consumer: Consumer) -> QuerySet[DeadLetterPlace]:
        message = received.message
        rows = self._of_aggregate(received, consumer)
        return rows.filter(message_id=message.id, topic=message.topic)

    @contextmanager
    def _asking(self, consumer: Consumer) -> Iterator[None]:
        alias = inbox_alias(consumer)
        try:
            with suppress(UnknownTenant):  # None of its events can run.
                yield
        except DatabaseError as error:
            if not database_answers(alias):
                self._wait_for_database(alias)
            problem = (
                f"Could not ask the database {alias!r} for dead letters ({describe_error(error)})"
            )
            raise SourceUnavailable(problem) from None


def blocks_when_dead(message: Message) -> bool:
    """Return whether the event's route makes later events wait for its dead letter."""
    return _route_of(message).blocks_when_dead


def end_places(queue: str, consumers: Iterable[Consumer], message: Message) -> None:
    """Let the events go on that wait for this dead letter, which was discarded or has been handled."""
    with suppress(UnknownTenant), in_tenant_of(message):
        for consumer in consumers:
            _of_queue(queue, consumer).filter(message_id=message.id, topic=message.topic).delete()


def end_places_by_id(queue: str, consumers: Iterable[Consumer], ids: Collection[UUID]) -> int:
    """Do the same for dead letters that no longer exist, in the active tenant. Return the number of places."""
    found = (_of_queue(queue, each).filter(message_id__in=ids) for each in consumers)
    return sum(rows.delete()[0] for rows in found)


def _of_queue(queue: str, consumer: Consumer) -> QuerySet[DeadLetterPlace]:
    rows = DeadLetterPlace.objects.using(inbox_alias(consumer))
    return rows.filter(queue=queue, consumer=inbox_name(consumer))


def _aggregate_of(message: Message) -> UUID:
    name = json.dumps([message.source, message.aggregate_type, message.aggregate_id])
    return uuid5(_NAMESPACE, name)


def _route_of(message: Message) -> Route:
    # A receiver needs no routes.
    return outbox_settings().routes.route_for(message.topic) or Route("#")


def _has(consumer: Consumer, message: Message) -> bool:
    """Return whether the consumer is known to have handled the message."""
    try:
        return bool(remembered(consumer, [message]))
    except DatabaseError:
        raise
    except Exception:  # Each cache backend raises its own errors when it is down.
        return False
