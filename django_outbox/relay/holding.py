"""Hold back the claimed events that would reach a queue or a consumer before an earlier one of their aggregate.

A claim lets an event pass an unroutable one with another topic, so that a topic without a reader stalls nothing.
It also knows nothing of unsent events. The relay therefore holds an event back in two cases:

- The earlier event goes to the same queue of ``SEND_TO``, the same stored consumer, or the same exchange or Kafka
  topic that is missing or forbidden.
- The earlier event names one of this event's publishers, but this relay's route for it does not. A relay with
  other settings may be about to start. If a release has removed the topic, none will, so this wait is limited.

A held event is stored like an unroutable one, with the cause ``WAITS_FOR_EARLIER``, but it never becomes dead.
There is no query unless unroutable or unsent events exist.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from datetime import timedelta
from typing import Final

from django.db.models import Max, Min

from django_outbox.causes import Cause
from django_outbox.conf import DATABASE_PUBLISHER, OutboxSettings
from django_outbox.databases import Database
from django_outbox.databases.clock import DatabaseNow, read_clock
from django_outbox.databases.features import uses_sql
from django_outbox.databases.parking import IS_DUE
from django_outbox.deliveries.destinations import stored_consumers
from django_outbox.deliveries.fan_out import ordering_key_of
from django_outbox.deliveries.unsent import missing_publishers
from django_outbox.messages.batches import Batch, Claimed, Released, Retry, Settlement
from django_outbox.messages.routing import Kind, Ordering, Routes, subscribes
from django_outbox.models import OutboxMessage, UnsentEvent
from django_outbox.publishers.base import Publisher, failed_destination

#: How long events wait for a relay whose route for an earlier event has their publisher.
DEPLOYMENT: Final = timedelta(minutes=10)
#: The longest time between two looks at a held event. A relay that publishes the earlier event looks at once.
_LONGEST_DELAY: Final = timedelta(minutes=1)

type _Aggregate = tuple[str, str]


@dataclass(frozen=True, slots=True)
class _Event:
    """An event that has not reached all its publishers yet."""

    row_id: int
    topic: str
    missing: Sequence[str] = ()
    """The publishers for which it awaits a relay with other settings."""
    is_on_its_way: bool = False
    """Whether it is published or in this batch, so that only ``missing`` matters."""
    unroutable: str | None = None
    """The cause for which its topic was unroutable at the last attempt, if it was."""
    is_new: bool = False
    """Whether it has never been attempted."""


class Holder:
    """Decides which rows of one claimed batch must wait."""

    def __init__(
        self,
        database: Database,
        settings: OutboxSettings,
        routes: Routes,
        publishers: Mapping[str, Publisher],
    ) -> None:
        self._publishers = publishers
        self._alias = database.alias
        self._has_consumers = uses_sql(database.connection)
        self._settings = settings
        self._routes = routes
        self._patterns: list[list[str]] | None = None

    def held(self, batch: Batch, *, passes_unroutable: bool) -> dict[int, Settlement]:
        """Return the outcomes of the rows that must not be published now, by row id."""
        has_unroutable = passes_unroutable or any(
            row.unroutable_for is not None for row in batch.claimed
        )
        routed = {(row.message.topic, row.routed_to) for row in batch.claimed}
        has_missing = any(missing_publishers(*each) for each in routed)
        if not (has_unroutable or has_missing or batch.has_unsent):
            return {}
        rows = defaultdict[_Aggregate, list[Claimed]](list)
        for row in batch.claimed:
            if row.message.is_ordered and self._is_ordered(row.message.topic):
                rows[row.message.aggregate_type, row.message.aggregate_id].append(row)
        earlier = defaultdict[_Aggregate, list[_Event]](list)
        if rows and has_unroutable:
            for aggregate, event in self._unpublished(rows):
                earlier[aggregate].append(event)
        if rows and batch.has_unsent:
            for aggregate, event in self._unsent(rows):
                earlier[aggregate].append(event)
        held: dict[int, Settlement] = {}
        for aggregate, own in rows.items():
            held.update(self._held_among(own, earlier[aggregate]))
        return held

    def _held_among(
        self, rows: Sequence[Claimed], earlier: list[_Event]
    ) -> Iterator[tuple[int, Settlement]]:
        """Yield the outcomes of the waiting rows of one aggregate."""
        # Claims take new events in order, except for those of these topics.
        delayed = {row.message.topic for row in rows if row.attempts > 1}
        waiting: set[str] = set()
        sent: dict[str, _Event] = {}
        for row in rows:
            topic = row.message.topic
            is_new = row.attempts == 1
            if is_new and topic in waiting:
                yield row.row_id, Released()
                continue
            is_recent = (row.unroutable_for or timedelta(0)) < DEPLOYMENT
            missing = missing_publishers(topic, row.routed_to) if is_recent else ()
            event = _Event(row.row_id, topic, missing)
            ahead = [
                each
                for each in (*earlier, *sent.values())
                if self._must_wait(event, each)
                and not (is_new and each.is_new and each.topic not in delayed)
            ]
            if not ahead and not any(self._may_pass_unsent(event, each) for each in sent.values()):
                if topic not in sent or missing:
                    sent[topic] = replace(event, is_on_its_way=True)
                continue
            is_new = is_new and all(each.is_new for each in ahead)
            yield row.row_id, Released() if is_new or not ahead else self._retry(row, ahead[0])
            waiting.add(topic)
            delayed.add(topic)
            earlier.append(replace(event, is_new=is_new))

    def _must_wait(self, event: _Event, earlier: _Event) -> bool:
        if earlier.row_id > event.row_id:
            return False
        own = self._publishers_of(event.topic)
        if earlier.is_on_its_way:
            return not own.isdisjoint(earlier.missing)
        own.update(event.missing)
        if not own.isdisjoint(earlier.missing):
            return True
        shared = own & self._publishers_of(earlier.topic)
        if earlier.unroutable is None:
            return bool(shared)
        if not shared.isdisjoint(self._settings.celery.send_to):
            return True
        for alias in shared:
            publisher = self._publishers.get(alias)
            failed = failed_destination(publisher, earlier.topic, earlier.unroutable)
            if failed and failed == failed_destination(publisher, event.topic, earlier.unroutable):
                return True
        backends = {self._settings.publishers[alias].backend for alias in shared}
        is_local = DATABASE_PUBLISHER in backends
        return is_local and self._have_one_consumer(event.topic, earlier.topic)

    def _may_pass_unsent(self, event: _Event, sent: _Event) -> bool:
        """Return whether the event could become an unsent one, while one that is sent beside it fails."""
        if not event.missing:
            return False
        theirs = self._publishers_of(sent.topic)
        if theirs == self._publishers_of(event.topic):
            return False
        return not theirs.union(sent.missing).isdisjoint(event.missing)

    def _retry(self, row: Claimed, earlier: _Event) -> Retry:
        retry = self._settings.retry
        delay = max(retry.base, min(row.unroutable_for or retry.base, retry.cap, _LONGEST_DELAY))
        reason = f"an earlier event of its aggregate, {earlier.topic!r}, must go first"
        if earlier.missing:
            reason += f", and waits for a relay that sends it to {earlier.missing[0]!r}"
        cause = Cause.WAITS_FOR_EARLIER.value
        return Retry(delay, reason, cause, False, row.uncounted, last_cause=cause)

    def _is_ordered(self, topic: str) -> bool:
        route = self._routes.route_for(topic)
        return route is None or (route.kind is Kind.EVENT and route.ordering is not Ordering.NONE)

    def _publishers_of(self, topic: str) -> set[str]:
        route = self._routes.route_for(topic)
        return set(route.publishers) if route else set()

    def _have_one_consumer(self, *topics: str) -> bool:
        if self._patterns is None:
            self._patterns = []
            if self._has_consumers:
                self._patterns += stored_consumers(self._alias).values_list("patterns", flat=True)
        return any(
            all(any(subscribes(pattern, topic) for pattern in patterns) for topic in topics)
            for patterns in self._patterns
        )

    def _unpublished(
        self, rows: dict[_Aggregate, list[Claimed]]
    ) -> Iterator[tuple[_Aggregate, _Event]]:
        """Yield the first waiting events of each topic outside the batch, in aggregates with unroutable ones."""
        claimed = [row for own in rows.values() for row in own]
        events = OutboxMessage.objects.using(self._alias).filter(kind=Kind.EVENT).order_by()
        columns = ("aggregate_type", "aggregate_id", "topic")
        # The id of the first attempted event of each aggregate and topic, and why that is unroutable.
        heads: dict[tuple[str, ...], tuple[int, str | None]] = {}
        retried = events.filter(id__in=[row.row_id for row in claimed if row.attempts > 1])
        retried = retried.filter(unroutable_since__isnull=False)
        for *key, row_id, cause in retried.values_list(*columns, "id", "last_cause"):
            heads[tuple(key)] = (row_id, _unless_held(cause))
        others = events.filter(aggregate_type__in={kind for kind, _ in rows})
        others = others.exclude(aggregate_id="").exclude(id__in=[row.row_id for row in claimed])
        of_batch = others.filter(aggregate_id__in={identifier for _, identifier in rows})
        blocking = self._routes.topics_blocked_by_dead()
        recently = read_clock(self._alias) - DEPLOYMENT
        for is_dead in (True, False):
            # Each half has its own index.
            tried = of_batch.dead() if is_dead else of_batch.pending().filter(attempts__gt=0)
            groups = tried.values_list(*columns, "routed_to", "last_cause")
            for *key, routed_to, cause, first, since in groups.annotate(
                Min("id"), Max("unroutable_since")
            ):
                kind, identifier, topic = key
                if not self._is_ordered(topic) or (is_dead and topic not in blocking):
                    continue
                is_recent = not is_dead and since is not None and since > recently
                missing = missing_publishers(topic, routed_to) if is_recent else ()
                unroutable = _unless_held(cause) if is_dead or since else None
                if first <= heads.get(tuple(key), (first,))[0]:
                    heads[tuple(key)] = (first, unroutable)
                yield (kind, identifier), _Event(first, topic, missing, unroutable=unroutable)
        if not heads:
            return
        new = others.pending().filter(
            IS_DUE, aggregate_id__in={key[1] for key in heads}, attempts=0
        )
        for kind, identifier, topic, first in new.values_list(*columns).annotate(Min("id")):
            # An attempted event blocks the new ones of its topic, even earlier ones, which cannot go first.
            before, unroutable = heads.get((kind, identifier, topic), (0, None))
            if before < first and self._is_ordered(topic):
                yield (kind, identifier), _Event(first, topic, unroutable=unroutable, is_new=True)

    def _unsent(self, rows: dict[_Aggregate, list[Claimed]]) -> Iterator[tuple[_Aggregate, _Event]]:
        """Yield the events that were recently published, but not to all their publishers."""
        by_key = {ordering_key_of(own[0].message): aggregate for aggregate, own in rows.items()}
        unsent = UnsentEvent.objects.using(self._alias).filter(
            ordering_key__in=by_key, created_at__gt=DatabaseNow() - DEPLOYMENT
        )
        columns = ("ordering_key", "topic", "publisher")
        for key, topic, publisher in unsent.order_by().values_list(*columns).distinct():
            yield by_key[key], _Event(0, topic, (publisher,), is_on_its_way=True)


def _unless_held(cause: str) -> str | None:
    return None if cause == Cause.WAITS_FOR_EARLIER else cause
