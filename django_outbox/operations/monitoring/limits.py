"""Find the consumers and tasks whose messages wait because of their limits."""

from __future__ import annotations

from collections.abc import Iterator
from datetime import datetime, timedelta
from math import ceil, inf
from typing import Final

from django.db import connections

from django_outbox.consumers.registry import consumer_named, is_registered
from django_outbox.databases.clock import as_moment
from django_outbox.deliveries.limits import governs_any, limits_of, taken_places
from django_outbox.messages.routing import fitting_topic
from django_outbox.models import Quota
from django_outbox.operations.monitoring.figures import Count
from django_outbox.operations.monitoring.flow import CONSUMER
from django_outbox.operations.monitoring.stats import LimitSeen, Stats
from django_outbox.operations.monitoring.tallies import TASK

#: For how many seconds a place or a start may go unused while the limit still counts as reached.
_SLACK: Final = 1.0


def reached_limits(stats: Stats, alias: str) -> Iterator[LimitSeen]:
    """Yield each consumer or task that is not paused, and whose limit keeps deliveries waiting."""

    def since(time: datetime | None) -> float:
        if time is None:
            return inf
        return (stats.taken_at - as_moment(time, connections[alias])).total_seconds()

    stored = Quota.objects.using(alias).select_related("destination").order_by("id")
    for quota in stored if stats.tallies else ():
        task = fitting_topic(quota.task)
        kind, name = (TASK, task) if task else (CONSUMER, quota.destination.name)
        tallies, held = stats.tallies.get((kind, name)), max(-since(quota.held_until), 0.0)
        if tallies is None or tallies.is_paused:
            continue
        interval, places = limits_of(quota).interval, quota.max_concurrency
        per_place = quota.seconds / places if places else 0.0
        is_reached = since(quota.reached_at) < interval + _SLACK
        is_paced = interval and (is_reached or since(quota.started_at) < interval - _SLACK)
        states = ("due", "blocked", "postponed") if held else ("due", "blocked")
        counts = [tallies[each].count for each in states]
        backlog = Count(sum(it.number for it in counts), any(it.is_estimate for it in counts))
        if not backlog.number or (quota.task and not held and not governs_any(quota)):
            continue
        if held:
            limit = ""
        elif is_paced and interval >= per_place:
            limit = f"max_rate={quota.max_rate}"
        elif places and (is_reached or len(taken_places(quota)) >= places):
            limit = f"max_concurrency={places}"
        else:
            continue
        batch = consumer_named(name).batch if kind == CONSUMER and is_registered(name) else None
        seconds = ceil(backlog.counted / (batch or 1)) * max(interval, per_place)
        duration = timedelta(seconds=held + seconds) if seconds else None
        yield LimitSeen(kind, name, limit, timedelta(seconds=held), backlog, duration)
