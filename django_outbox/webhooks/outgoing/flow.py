"""The figures of outgoing webhooks for the dashboard, ``outbox_stats`` and the metrics.

They form one row of the *flow* table, which shows the backlog and the rates at each stage.

Its backlog includes the events of paused endpoints, and its dead deliveries are the events that
endpoints have missed.
"""

from __future__ import annotations

from datetime import timedelta
from typing import Any, Final

from django.db.models import BooleanField, Case, Q, QuerySet, When

from django_outbox.databases import database_for
from django_outbox.databases.bounded import ScalarQuery
from django_outbox.databases.clock import DatabaseNow
from django_outbox.models import Delivery, Destination, Status
from django_outbox.operations.monitoring.figures import COUNTED, Count
from django_outbox.operations.monitoring.flow import FlowRow
from django_outbox.webhooks.outgoing.models import KIND, Attempt

#: The most attempts that are counted for the rates of the last minute.
_MOST_ATTEMPTS: Final = 100_000


def flow_row(name: str, database: str, oldest: timedelta) -> FlowRow:
    """Return the backlog, retries, dead deliveries and request rates of all endpoints together.

    One query in the database with the alias ``database`` counts them, each up to a limit. ``name``
    and ``oldest``, the longest waiting time, are copied into the result.
    """
    endpoints = Destination.objects.using(database).filter(kind=KIND)
    is_webhook = Q(destination_id__in=endpoints.values("pk"))
    deliveries = Delivery.objects.using(database).order_by()
    pending = deliveries.filter(is_webhook, status=Status.PENDING)
    # No index lists the blocked deliveries of one destination.
    blocked = deliveries.filter(status=Status.BLOCKED).order_by("finished_at")
    attempts = Attempt.objects.using(database).order_by("-started_at")
    attempts = attempts.filter(started_at__gt=DatabaseNow() - timedelta(minutes=1))
    _, waiting, retrying, all_blocked, own_blocked, dead, attempted, succeeded = database_for(
        database
    ).scalars(
        [
            *_count_among(pending, Q(attempts__gt=0), COUNTED + 1),
            *_count_among(blocked, is_webhook, COUNTED + 1),
            ScalarQuery(
                deliveries.filter(is_webhook, status=Status.DEAD).values("id")[: COUNTED + 1]
            ),
            *_count_among(attempts, Q(error=""), _MOST_ATTEMPTS),
        ]
    )
    is_cut = waiting > COUNTED
    return FlowRow(
        kind="outgoing",
        name=name,
        transport="http",
        backlog=Count(waiting - retrying + own_blocked, is_cut or all_blocked > COUNTED),
        oldest=oldest,
        retrying=Count(retrying, is_cut),
        dead=Count(min(dead, COUNTED), dead > COUNTED),
        handled_per_minute=succeeded,
        failed_per_minute=attempted - succeeded,
    )


def _count_among(rows: QuerySet[Any], condition: Q, most: int) -> list[ScalarQuery]:
    """Return two queries over the first ``most`` rows of ``rows``.

    The first query counts these rows, and the second counts those that meet ``condition``.
    """
    matches = Case(When(condition, then=True), default=False, output_field=BooleanField())
    flagged = rows.annotate(is_match=matches).values("is_match")[:most]
    return [ScalarQuery(rows.values("id")[:most]), ScalarQuery(flagged, where="is_match")]
