"""Count the received events that no consumer handles.

A project that has never stored an event runs no query here.
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import replace
from datetime import timedelta
from typing import Final

from django.db import connections
from django.db.models import Q

from django_outbox.conf import outbox_settings
from django_outbox.consumers.registry import REACTION_SUFFIX, is_registered
from django_outbox.databases import database_for
from django_outbox.databases.clock import as_moment
from django_outbox.models import Delivery, DestinationKind, Status
from django_outbox.operations.messages.states import MessageState
from django_outbox.operations.monitoring.figures import COUNTED, Count
from django_outbox.operations.monitoring.flow import CONSUMER
from django_outbox.operations.monitoring.stats import Stats, UnhandledTopic
from django_outbox.operations.monitoring.tallies import Cohort, Tallies

#: The maximum numbers of destinations whose topics are read, and of the topics of each.
_DESTINATIONS: Final = 20
_TOPICS: Final = 20
#: Each status has its own index, which ``status__in`` would not use.
_IS_OPEN: Final = Q(status=Status.PENDING) | Q(status=Status.BLOCKED)


def is_waiting(cohort: Cohort) -> bool:
    """Return whether the cohort's deliveries are neither done nor dead."""
    return cohort.state not in (MessageState.HANDLED, MessageState.DEAD)


def apart_from_unhandled(stats: Stats) -> Stats:
    """Move the deliveries that wait for new code from ``tallies`` to ``unhandled``, without a query.

    No worker could take them, so they are no backlog.
    """
    served = {it.consumer for each in stats.consumers if each.is_alive for it in each.reports}
    tallies = dict(stats.tallies)
    unhandled = []
    for key, each in stats.tallies.items():
        if each.kind == DestinationKind.UNHANDLED or _is_unknown_task(each, served):
            del tallies[key]
            if any(map(is_waiting, each.cohorts)):
                unhandled.append(each)
            dead = tuple(it for it in each.cohorts if it.state is MessageState.DEAD)
            if dead and each.kind == CONSUMER:
                tallies[key] = replace(each, cohorts=dead)
    return replace(stats, tallies=tallies, unhandled=tuple(unhandled))


def _is_unknown_task(tallies: Tallies, served: Collection[str]) -> bool:
    """Return whether the consumer is stored only because a Celery message has named it."""
    if tallies.kind != CONSUMER or tallies.has_patterns or tallies.runs_tasks:
        return False
    if tallies.name in served or tallies.name.endswith(REACTION_SUFFIX):
        return False
    has_events = bool(outbox_settings().celery.app) and any(map(is_waiting, tallies.cohorts))
    return has_events and not is_registered(tallies.name)


def unhandled_topics(stats: Stats, alias: str) -> tuple[UnhandledTopic, ...]:
    """Group the oldest ``COUNTED`` events at each destination in ``stats.unhandled`` by their topic."""
    found = []
    for each in stats.unhandled[:_DESTINATIONS]:
        own = Q(destination__kind=each.kind, destination__name=each.name)
        rows = Delivery.objects.using(alias).filter(_IS_OPEN, own).order_by("id")
        groups = database_for(alias).grouped(
            rows.values("topic", "created_at")[:COUNTED],
            by=("topic",),
            oldest="created_at",
            limit=_TOPICS,
        )
        for (topic,), number, oldest, total in groups:
            age = max(stats.taken_at - as_moment(oldest, connections[alias]), timedelta(0))
            count = Count(number, is_estimate=total >= COUNTED)
            found.append(UnhandledTopic(each.kind, each.name, topic, count, age))
    return tuple(found)
