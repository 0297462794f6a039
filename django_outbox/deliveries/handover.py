"""Give received events to the consumers that were deployed after they had arrived.

Such an event waits as a pending delivery to a destination of the kind ``unhandled``. The delivery's
``queue`` is its topic, so each topic has a lane, and finding the waiting topics reads only a few rows for each.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from itertools import chain, islice
from typing import Final

from django_outbox.databases.clock import as_microseconds, read_clock
from django_outbox.databases.rows import chunks
from django_outbox.deliveries.fan_out import lanes_with, new_deliveries, stored_queue
from django_outbox.deliveries.loading import messages_of
from django_outbox.deliveries.store import DeliveryStore, Lane
from django_outbox.deliveries.table import NewDelivery
from django_outbox.messages import Message
from django_outbox.models import Delivery, Destination, DestinationKind, OutboxMessage, Status

#: The most ids that a handover keeps in memory.
_LISTED_ROWS: Final = 200_000
#: How many rows one statement reads to find the next topics.
_TOPIC_ROWS: Final = 20

#: A function that returns the names of a topic's consumers, by the ids of their destinations.
type Subscribers = Callable[[str], Mapping[int, str]]


def waiting_delivery(message: Message, destination_id: int) -> NewDelivery:
    """Return the delivery with which an event waits. It needs no ordering key, because the ids are the order."""
    queue = stored_queue(message.topic)
    size = len(message.body)
    return NewDelivery(destination_id, message.id, message.topic, size, queue, 0, None, False)


class Handover:
    """Moves the waiting events of the topics that have a consumer, in the order of their arrival.

    It lists their ids once, because no index has the events of several topics in that order. Several
    handovers may run at once, because each goes on only when the earlier ids of its list are gone.
    """

    def __init__(self, store: DeliveryStore, subscribers: Subscribers) -> None:
        self.subscribers = subscribers
        self._store = store
        self._alias = store.database.alias
        self._destination_ids: list[int] = []
        self._ids = deque[int]()

    @property
    def has_begun(self) -> bool:
        """Whether it has listed events that it has yet to move."""
        return bool(self._ids)

    def behind(self) -> set[int]:
        """Return the ids of the consumers for which events are waiting."""
        unhandled = Destination.objects.using(self._alias).filter(kind=DestinationKind.UNHANDLED)
        self._destination_ids = list(unhandled.values_list("id", flat=True))
        if not self._destination_ids:
            return set()
        with self._store.timed_transaction():
            found = [self._topics_at(pk) for pk in self._destination_ids]
        topics = {topic for by_queue in found for topic in by_queue.values()}
        return {pk for topic in topics for pk in self.subscribers(topic)}

    def move(self, rows: int) -> list[Lane]:
        """Move up to ``rows`` events after ``behind()`` has found some. Return the lanes of their consumers."""
        retrying = self._store.database.retrying
        if not self._ids:
            self._ids.extend(retrying(self._list))
        ids = list(islice(self._ids, rows))
        waiting: dict[int, list[NewDelivery]] = {}
        names: dict[int, str] = {}
        for pk, message in self._load(ids).items():
            waiting[pk] = []
            if message:
                consumers = self.subscribers(message.topic)
                waiting[pk] = new_deliveries([(message, consumers)], self._alias)
                names |= consumers
        since = as_microseconds(read_clock(self._alias))
        if waiting:
            retrying(partial(self._store.hand_over, self._destination_ids, waiting))
        for _ in ids:
            self._ids.popleft()
        return lanes_with(chain.from_iterable(waiting.values()), names, since=since)

    def _topics_at(self, destination_id: int) -> dict[str, str]:
        """Return the waiting topics, by the queues of their deliveries."""
        topics: dict[str, str] = {}
        after = None
        while rows := self._store.first_of_lanes(destination_id, _TOPIC_ROWS, after=after):
            topics |= {queue: topic for queue, topic, _ in rows}
            after, _, _ = rows[-1]
        return topics

    def _list(self) -> list[int]:
        """Return the ids of the first deliveries to move."""
        ids: list[int] = []
        with self._store.timed_transaction() as cursor:
            # Otherwise the list could miss the first event of a new topic, but have a later event.
            self._store.lock_destinations(cursor, self._destination_ids)
            for pk in self._destination_ids:
                topics = self._topics_at(pk)
                handled = [queue for queue, topic in topics.items() if self.subscribers(topic)]
                for queues in chunks(handled):
                    ids += self._store.ids_in_queues(pk, queues, _LISTED_ROWS)
        return sorted(ids)[:_LISTED_ROWS]

    def _load(self, ids: Sequence[int]) -> dict[int, Message | None]:
        """Return the messages of those deliveries that are still waiting, by their ids.

        This locks no row, because no timeout ends a session whose frozen client does not read a result.
        """
        deliveries = Delivery.objects.using(self._alias).filter(self._store.database.has_pk_in(ids))
        with self._store.timed_transaction():
            found = deliveries.values_list("id", "message_id", "status")
            by_id = {pk: key for pk, key, status in found if status == Status.PENDING}
            rows = OutboxMessage.objects.using(self._alias).filter(message_id__in=by_id.values())
            messages = {message.id: message for message in messages_of(rows.order_by())}
        return {pk: messages.get(key) for pk, key in by_id.items()}
