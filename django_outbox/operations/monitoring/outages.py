"""Find the consumers and tasks whose messages wait for a service that is down."""

from __future__ import annotations

from collections.abc import Iterator

from django.db import connections

from django_outbox.causes import Cause
from django_outbox.databases.clock import as_moment
from django_outbox.deliveries.lifecycle import concerned_by
from django_outbox.deliveries.outages import is_down
from django_outbox.models import Delivery, DeliveryQuerySet, Outage, Status
from django_outbox.operations.messages.task_names import task_of
from django_outbox.operations.monitoring.flow import CONSUMER
from django_outbox.operations.monitoring.stats import OutageSeen, Stats
from django_outbox.operations.monitoring.tallies import TASK


def waiting_for(outage: Outage, alias: str) -> DeliveryQuerySet:
    """Return the deliveries that wait for the end of this outage."""
    rows = Delivery.objects.using(alias).filter(concerned_by(outage))
    return rows.filter(status=Status.PENDING, last_cause=Cause.SERVICE_DOWN.value)


def outages(stats: Stats, alias: str) -> Iterator[OutageSeen]:
    """Yield the stored outages for which a delivery waits, and those that workers on brokers report."""
    stored = Outage.objects.using(alias).exclude(since=None).select_related("destination")
    for each in stored.order_by("id") if stats.tallies else ():
        if each.since and waiting_for(each, alias).exists():
            kind, name = (
                (TASK, task_of(each.topic)) if each.topic else (CONSUMER, each.destination.name)
            )
            since = as_moment(each.since, connections[alias])
            yield OutageSeen(kind, name, since, each.error, is_down(each), each.pk)
    for tallies in stats.reported:
        waiting = [each for each in tallies.cohorts if each.cause == Cause.SERVICE_DOWN]
        first = max(waiting, key=lambda each: each.since_first_attempt, default=None)
        if first and first.example:
            since = stats.taken_at - first.since_first_attempt
            yield OutageSeen(tallies.kind, tallies.name, since, first.example.error)
