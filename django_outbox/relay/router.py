"""Decide where claimed events go, if that depends on more than the relay's settings.

- A topic in ``SEND_TO`` also goes to the stored consumers that handle it. See deliveries/own_events.py.
- A relay with other settings may have left out one of this relay's publishers. Those events go there before the
  later ones of their aggregates. See deliveries/unsent.py.
- A publisher may have deliveries from a route that had several publishers. A later event of the same aggregate
  then becomes a delivery too, so that it cannot overtake them.

The claim itself says whether the tables have any such rows, so a project without them runs no further query.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Sequence
from time import monotonic
from typing import Final
from uuid import UUID

from django.db import InterfaceError
from django.db.models import Q, QuerySet

from django_outbox.conf import OutboxSettings
from django_outbox.databases import Database, lifecycle
from django_outbox.databases.features import uses_sql
from django_outbox.deliveries.destinations import stored_consumers
from django_outbox.deliveries.fan_out import ordering_key_of
from django_outbox.deliveries.loading import messages_of
from django_outbox.deliveries.own_events import routes_for
from django_outbox.deliveries.unsent import routed_topics, waiting_events
from django_outbox.messages.batches import Batch, Claimed, first_within
from django_outbox.messages.routing import Routes
from django_outbox.models import Delivery, DestinationKind, OutboxMessage, Status, UnsentEvent
from django_outbox.publishers.base import Outcome, Publisher, creates_deliveries
from django_outbox.publishers.several import SeveralPublishers, combined_publishers
from django_outbox.relay.breakers import Breakers
from django_outbox.relay.forwarding import Forwarder
from django_outbox.tenants import in_served_outbox, refusals

#: The seconds between two searches for unsent events.
_LOOK_INTERVAL: Final = 10.0
_UNFINISHED: Final = (
    Q(status=Status.PENDING)
    | Q(status=Status.BLOCKED)
    | Q(status=Status.DEAD, blocks_when_dead=True)
)


class Router:
    """Sets the ``target`` of the rows that one relay has claimed. Only the relay's own thread may use it."""

    def __init__(
        self,
        database: Database,
        settings: OutboxSettings,
        publishers: dict[str, Publisher],
        publisher_for: Callable[[str], Publisher],
        breakers: Breakers,
        forwarder: Forwarder,
    ) -> None:
        """Create the router. It adds each further target that it needs to ``publishers``."""
        self._database = database
        self._settings = settings
        self._publishers = publishers
        self._publisher_for = publisher_for
        self._breakers = breakers
        self._forwarder = forwarder
        self._has_deliveries = uses_sql(database.connection)
        self._routes = settings.routes
        self._consumers: dict[str, list[str]] = {}
        self._unsent: dict[str, QuerySet[UnsentEvent]] = {}
        self._looks_at = 0.0

    @property
    def routes(self) -> Routes:
        """Return the routes by which the last batch was routed."""
        return self._routes

    def look_again(self) -> None:
        """Make the next ``catch_up()`` search for unsent events."""
        self._looks_at = 0.0

    def catch_up(self) -> bool:
        """Pass on one batch of the events that other relays have left unsent. Return whether there were any."""
        if not self._unsent and monotonic() < self._looks_at:
            return False
        with in_served_outbox():
            if not self._unsent:
                self._unsent = waiting_events(self._database.alias)
                # While a queue is down, no claim would reveal a new consumer of its topics.
                if self._breakers.outages and self._settings.routes.may_gain_consumers:
                    self._read_consumers()
                self._looks_at = monotonic() + _LOOK_INTERVAL
            return self._send_unsent()

    def route(self, batch: Batch) -> bool:
        """Choose the targets of the batch's rows. Return False if the batch must wait for unsent events."""
        if not (batch.has_unsent or batch.has_consumers or batch.has_forwarded or self._consumers):
            return True
        with in_served_outbox():
            if batch.has_unsent and self._follows_unsent(batch.claimed):
                self._unsent = self._unsent or waiting_events(self._database.alias)
                if self._send_unsent():
                    return False
            if self._has_deliveries:
                self._add_own_consumers(batch.claimed)
                if batch.has_forwarded or batch.has_unsent:
                    self._keep_behind_deliveries(batch.claimed)
        return True

    # This project's consumers.

    def _add_own_consumers(self, rows: Sequence[Claimed]) -> None:
        given = self._settings.routes
        if not given.may_gain_consumers:
            return
        routes = (given.route_for(row.message.topic) for row in rows)
        if any(route and route.own_publisher for route in routes):
            self._read_consumers()
        if self._routes is not given:
            for row in rows:
                if route := self._routes.route_for(row.message.topic):
                    row.target = route.target

    def _read_consumers(self) -> None:
        if not self._has_deliveries:
            return
        consumers = dict(stored_consumers(self._database.alias).values_list("name", "patterns"))
        if consumers == self._consumers:
            return
        routes = routes_for(self._settings, consumers)
        for alias in routes.publishers:
            self._publisher(alias)
        self._publishers |= combined_publishers(routes, self._publishers)
        self._breakers.use(routes)
        self._forwarder.use(routes)
        self._routes = routes
        self._consumers = consumers

    def _publisher(self, alias: str) -> Publisher:
        if alias not in self._publishers:
            self._publishers[alias] = self._publisher_for(alias)
            self._breakers.use(self._routes)
        return self._publishers[alias]

    # Deliveries from earlier routes.

    def _keep_behind_deliveries(self, rows: Sequence[Claimed]) -> None:
        direct = defaultdict[tuple[str, int | None], list[Claimed]](list)
        for row in rows:
            route = self._routes.route_for(row.message.topic)
            if route is None or creates_deliveries(self._publishers[route.target]):
                continue
            if (key := ordering_key_of(row.message)) is not None:
                direct[route.target, key].append(row)
        if not direct:
            return
        earlier = Delivery.objects.using(self._database.alias).filter(
            _UNFINISHED,
            destination__kind=DestinationKind.PUBLISHER,
            destination__name__in={alias for alias, _ in direct},
            ordering_key__in={key for _, key in direct},
        )
        for alias, key in earlier.values_list("destination__name", "ordering_key").distinct():
            for row in direct.get((alias, key), ()):
                row.target = self._by_delivery(alias)

    def _by_delivery(self, alias: str) -> str:
        """Return a target that creates the deliveries for this publisher alone."""
        target = f"deliveries to {alias}"
        if target not in self._publishers:
            self._publishers[target] = SeveralPublishers(target, {alias: self._publisher(alias)})
            self._breakers.use(self._routes)
        self._forwarder.serve(alias)
        return target

    # Unsent events.

    def _follows_unsent(self, rows: Sequence[Claimed]) -> bool:
        keys = {ordering_key_of(row.message) for row in rows} - {None}
        unsent = UnsentEvent.objects.using(self._database.alias)
        return bool(routed_topics(unsent.filter(ordering_key__in=keys)))

    def _send_unsent(self) -> bool:
        """Pass on the first unsent events of a publisher, and return whether there were any."""
        routes = self._settings.routes.routes
        served = {alias for route in routes for alias in route.possible_publishers}
        for alias, rows in list(self._unsent.items()):
            if alias in served and self._send_first(alias, rows):
                return True
            del self._unsent[alias]
        return False

    def _send_first(self, alias: str, rows: QuerySet[UnsentEvent]) -> bool:
        first = dict(rows.values_list("message_id", "id")[: self._settings.batch_size])
        if not first:
            return False
        if not self._has_deliveries:
            return self._publish_again(first)
        stored = OutboxMessage.objects.using(self._database.alias)
        sizes = dict(stored.filter(message_id__in=first).values_list("message_id", "size"))
        pairs = [(row_id, sizes.get(message_id, 0)) for message_id, row_id in first.items()]
        taken = first_within(pairs, self._settings.batch_bytes)
        messages = messages_of(stored.filter(message_id__in=list(first)[: len(taken)]))
        refused = refusals(messages)
        wanted = [message for message in messages if message.id not in refused]
        wanted.sort(key=lambda message: first[message.id])
        # Another relay may be doing the same, which creates no second delivery.
        receipts = self._publishers[self._by_delivery(alias)].publish(wanted)
        if any(
            each.outcome is not Outcome.CONFIRMED and not each.is_unroutable for each in receipts
        ):
            raise InterfaceError("The deliveries of unsent events could not be created.")
        rows.filter(id__in=taken).delete()
        return True

    def _publish_again(self, unsent: dict[UUID, int]) -> bool:
        """Make the events pending again. Without deliveries, a route has only one publisher."""
        database = self._database
        messages = OutboxMessage.objects.using(database.alias).filter(message_id__in=list(unsent))

        def change() -> bool:
            with database.transaction():
                # The relay that has stored the row of a pending event has yet to settle it.
                pending = set(messages.pending().values_list("message_id", flat=True))
                ids = [row_id for message_id, row_id in unsent.items() if message_id not in pending]
                lifecycle.publish_again(messages)
                UnsentEvent.objects.using(database.alias).filter(id__in=ids).delete()
            return bool(ids)

        return database.retrying(change)
