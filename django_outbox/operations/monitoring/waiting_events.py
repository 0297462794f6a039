"""Find the consumers of the due events that are still in the outbox.

With ``OUTBOX["CELERY"]["APP"]``, the workers are also the relay. While they are stopped, events get no
deliveries, although they wait for their consumers' queues just as calls do.
"""

from __future__ import annotations

from collections import defaultdict
from dataclasses import replace
from datetime import datetime, timedelta

from django.db import DatabaseError, connections

from django_outbox.conf import outbox_settings
from django_outbox.databases.clock import as_moment
from django_outbox.databases.errors import is_unmigrated
from django_outbox.deliveries.destinations import database_publishers
from django_outbox.deliveries.own_events import routes_for
from django_outbox.deliveries.unsent import waiting_events
from django_outbox.messages.routing import TASK_CONSUMERS, TopicSelection, subscribes
from django_outbox.models import OutboxMessage
from django_outbox.operations.messages.states import MessageState
from django_outbox.operations.messages.task_names import is_call
from django_outbox.operations.monitoring.figures import COUNTED, Count
from django_outbox.operations.monitoring.flow import CONSUMER
from django_outbox.operations.monitoring.stats import Stats
from django_outbox.operations.monitoring.tallies import Cohort, Tallies, Unrouted, stored_patterns
from django_outbox.operations.monitoring.waits import due_in_outbox


def unsent_events(stats: Stats, alias: str) -> dict[str, tuple[Count, timedelta]]:
    """Return, by publisher, how many events wait for a relay with these settings, and the longest wait."""
    try:
        waiting = waiting_events(alias)
    except DatabaseError as error:
        if not is_unmigrated(error):
            raise
        return {}
    found = {}
    for publisher, rows in waiting.items():
        if times := list(rows.values_list("created_at", flat=True)[:COUNTED]):
            waited = stats.taken_at - as_moment(min(times), connections[alias])
            count = Count(len(times), is_estimate=len(times) == COUNTED)
            found[publisher] = (count, max(waited, timedelta(0)))
    return found


def unrouted_events(stats: Stats, alias: str) -> tuple[Unrouted, ...]:
    """Group the oldest ``COUNTED`` due events by their topic, in at most two queries."""
    settings = outbox_settings()
    if not (settings.celery.app and stats.tallies and stats.counts[MessageState.READY].number):
        return ()
    ready = MessageState.READY.messages(OutboxMessage.objects.using(alias)).exclude(is_call())
    rows = ready.order_by("available_at", "id").values_list("topic", due_in_outbox())[:COUNTED]
    times = defaultdict[str, list[datetime]](list)
    for topic, since in rows:
        times[topic].append(since)
    consumers = [each for each in stored_patterns(alias) if each.kind == CONSUMER]
    stored = [each for each in consumers if each.name not in TASK_CONSUMERS]
    routes = routes_for(settings, {each.name: each.patterns for each in stored})
    delivered = routes.topics_of(database_publishers())
    paused = TopicSelection.only(topic for each in stats.pauses for topic in each.topics)

    def consumers_of(topic: str) -> frozenset[str]:
        found = (it.name for it in stored if any(subscribes(each, topic) for each in it.patterns))
        return frozenset(found if topic in delivered else ())

    return tuple(
        Unrouted(
            topic,
            consumers_of(topic),
            Count(len(own), is_estimate=len(rows) == COUNTED),
            max(stats.taken_at - as_moment(min(own), connections[alias]), timedelta(0)),
        )
        for topic, own in times.items()
        if topic not in paused
    )


def events_for(stats: Stats, kind: str, name: str) -> list[Unrouted]:
    """Return the events in the outbox that this consumer will get. Other kinds get none."""
    return [each for each in stats.unrouted if kind == CONSUMER and name in each.consumers]


def with_events_in_outbox(stats: Stats, own: Tallies) -> Tallies:
    """Return a consumer's tallies as they will be once the due events have their deliveries."""
    events = events_for(stats, own.kind, own.name)
    cohorts = (
        Cohort(
            state=MessageState.READY,
            attempts=0,
            is_in_outbox=True,
            number=each.count.number,
            age=each.oldest,
            since_first_attempt=timedelta(0),
            since_last_attempt=timedelta(0),
        )
        for each in events
    )
    capped = {"paused" if own.is_paused else "due" for each in events if each.count.is_estimate}
    return replace(own, cohorts=(*own.cohorts, *cohorts), capped=own.capped | capped)
