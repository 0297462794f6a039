"""The events that a relay has published, but not to every publisher that the enqueuing process named.

During a deployment, the two processes have different settings. Nobody can tell whether a release is adding the
publisher, removing it or being rolled back. So the relay publishes by its own route, and stores an ``UnsentEvent``
for the rest. That row counts as waiting work only for a process whose own route has the publisher, and a process
without it prunes the row later. While it is new, later events for that publisher wait. See relay/holding.py.
"""

from __future__ import annotations

import json
from collections import defaultdict
from collections.abc import Iterable, Sequence
from datetime import timedelta
from functools import lru_cache

from django.db.models import Q, QuerySet

from django_outbox.conf import outbox_settings
from django_outbox.context import fitted
from django_outbox.databases import Database
from django_outbox.databases.clock import DatabaseNow, read_clock
from django_outbox.deliveries.fan_out import ordering_key_of
from django_outbox.messages import Message
from django_outbox.messages.batches import Claimed
from django_outbox.models import UnsentEvent

#: How long the row of a removed publisher stays if published messages are kept forever.
_KEPT = timedelta(days=7)


def left_out(rows: Iterable[Claimed]) -> list[tuple[Message, str]]:
    """Return each message with each of its publishers that this process's route does not have."""
    return [
        (row.message, publisher)
        for row in rows
        for publisher in missing_publishers(row.message.topic, row.routed_to)
    ]


def missing_publishers(topic: str, routed_to: str | None) -> Sequence[str]:
    """Return the publishers in an event's ``routed_to`` that this process's route does not have."""
    if not routed_to:
        return ()
    route = outbox_settings().routes.route_for(topic)
    return _unknown(routed_to, route.possible_publishers if route else ())


@lru_cache(maxsize=256)
def _unknown(routed_to: str, known: tuple[str, ...]) -> list[str]:
    return [alias for alias in json.loads(routed_to) if alias not in known]


def store_unsent(database: Database, unsent: Iterable[tuple[Message, str]]) -> None:
    """Record that these messages have not been sent to these publishers. Repeating that changes nothing."""
    now = read_clock(database.alias)
    rows = [
        UnsentEvent(
            message_id=message.id,
            publisher=fitted(publisher, 255),
            topic=message.topic,
            ordering_key=ordering_key_of(message),
            created_at=now,
        )
        for message, publisher in unsent
    ]

    def store() -> None:
        with database.transaction():
            database.insert_missing(rows, in_order=True)

    database.retrying(store)


def routed_topics(rows: QuerySet[UnsentEvent]) -> dict[str, list[str]]:
    """Return, by publisher, the topics of those rows that this process's routes send to their publisher."""
    routes = outbox_settings().routes
    found = defaultdict[str, list[str]](list)
    for publisher, topic in rows.order_by().values_list("publisher", "topic").distinct():
        if routes.leads_to(topic, publisher):
            found[publisher].append(topic)
    return dict(found)


def waiting_events(alias: str) -> dict[str, QuerySet[UnsentEvent]]:
    """Return, by publisher, the rows that a relay with this process's settings would send."""
    rows = UnsentEvent.objects.using(alias)
    return {
        publisher: rows.filter(publisher=publisher, topic__in=topics).order_by("id")
        for publisher, topics in routed_topics(rows).items()
    }


def expired_events(alias: str) -> QuerySet[UnsentEvent] | None:
    """Return the old rows that this process's routes do not want, or None if no row is old."""
    settings = outbox_settings()
    retention = settings.retention.published
    age = max(_KEPT if retention is None else retention, settings.unroutable_timeout)
    old = UnsentEvent.objects.using(alias).filter(created_at__lt=DatabaseNow() - age)
    if not old.exists():
        return None
    wanted = Q(pk__in=())
    for publisher, topics in routed_topics(old).items():
        wanted |= Q(publisher=publisher, topic__in=topics)
    return old.exclude(wanted).order_by("id")
