"""The statistics, problems and metrics that outgoing webhooks add to the outbox's status."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from datetime import datetime, timedelta
from typing import Final

from django.db import connections
from django.db.models import Count, F, Q
from django.db.models.functions import Coalesce, Greatest
from django.utils.translation import gettext as _
from django.utils.translation import ngettext

from django_outbox.databases import database_for
from django_outbox.databases.clock import DatabaseNow, as_moment, read_clock
from django_outbox.foundation.logs.times import in_words
from django_outbox.foundation.orm.tables import has_table
from django_outbox.operations.diagnoses import Button, Diagnosis, Level, Limits
from django_outbox.operations.diagnoses.absence import Absence, fate
from django_outbox.operations.monitoring.extensions import Gauge, StatusExtension
from django_outbox.operations.monitoring.figures import missing_processes
from django_outbox.operations.monitoring.flow import ConsumerSeen
from django_outbox.operations.monitoring.stats import Stats
from django_outbox.webhooks.outgoing.flow import flow_row
from django_outbox.webhooks.outgoing.models import Endpoint, EndpointState
from django_outbox.webhooks.outgoing.policy import UNREADABLE
from django_outbox.webhooks.outgoing.publisher import webhook_publishers
from django_outbox.webhooks.outgoing.schedule import FIRST_DUE, Schedule

_KEY: Final = "webhooks"
#: For how long a diagnosis reports that an endpoint was disabled automatically.
_NEWS: Final = timedelta(days=1)
#: The maximum number of endpoints that are inspected to find the oldest due delivery.
_INSPECTED: Final = 1000
_ACTIVE, _DISABLED = Q(state=EndpointState.ACTIVE), Q(state=EndpointState.DISABLED)
_IN_SERVICE: Final = Q(retired_at=None)
_STATES: Final = {
    "healthy": _ACTIVE & _IN_SERVICE & Q(is_failing=False),
    "failing": _ACTIVE & _IN_SERVICE & Q(is_failing=True),
    "paused": Q(state=EndpointState.PAUSED),
    "disabled": _DISABLED & _IN_SERVICE,
}
_COUNTED: Final = {
    **_STATES,
    "newly_disabled": _STATES["disabled"]
    & ~Q(disabled_reason="operator")
    & Q(state_changed_at__gt=DatabaseNow() - _NEWS),
    "unreadable": _ACTIVE & Q(last_cause=UNREADABLE),
}


@dataclass(frozen=True, slots=True)
class _Figures:
    endpoints: Mapping[str, int]
    unserved: timedelta
    """The longest time for which an endpoint with due deliveries has waited for a sending process.
    """
    oldest: timedelta
    """How long the oldest due delivery has waited, among endpoints that answer and have no rate limit."""
    senders: Sequence[ConsumerSeen]
    """The sending processes of the last day, most recently seen first."""


class WebhookStatus(StatusExtension):
    """Adds outgoing webhooks to the dashboard, the health checks and the metrics.

    It reports totals instead of single endpoints, because there may be thousands.
    """

    def extend(self, stats: Stats, database: str) -> Stats:
        """Return a copy of the statistics with the figures of outgoing webhooks added.

        ``extra`` gets the endpoint counts and waiting times, and ``flow`` gets a row for the
        deliveries. The statistics are returned unchanged if the project sends no webhooks.
        """
        if not webhook_publishers() or not has_table(Endpoint, database):
            return stats
        endpoints, now = Endpoint.objects.using(database), read_clock(database)
        counts = endpoints.aggregate(
            **{name: Count("pk", filter=condition) for name, condition in _COUNTED.items()}
        )
        since = Greatest(
            "destination__due_at",
            Coalesce("destination__not_before", F("destination__due_at")),
            Coalesce("destination__lease_expires_at", F("destination__due_at")),
        )
        unserved = Schedule(database).due().annotate(since=since).order_by("since")
        answering = endpoints.filter(
            _ACTIVE, failures=0, rate_limit=None, destination__due_at__lte=DatabaseNow()
        )
        with database_for(database).transaction() as cursor:
            database_for(database).walk_indexes(cursor)
            firsts = list(
                answering.order_by("destination__due_at").values_list(FIRST_DUE, flat=True)[
                    :_INSPECTED
                ]
            )
        senders = [each for each in stats.consumers if each.sends_webhooks]
        figures = _Figures(
            counts,
            _age(unserved.values_list("since", flat=True).first(), now, database),
            _age(min(filter(None, firsts), default=None), now, database),
            senders,
        )
        row = flow_row(_KEY, database, max(figures.unserved, figures.oldest))
        flow = (*stats.flow, replace(row, attached=sum(e.state == "running" for e in senders)))
        return replace(stats, flow=flow, extra={**stats.extra, _KEY: figures})

    def diagnose(self, stats: Stats, limits: Limits) -> Iterator[Diagnosis]:
        """Yield a diagnosis for each problem with outgoing webhooks.

        The problems are that no process is sending, that a sender was killed, that sending is slow, and that endpoints are
        failing, paused, cannot be decrypted, or were disabled automatically within the last day.
        """
        if (figures := stats.extra.get(_KEY)) is not None:
            yield from _of_senders(figures, stats.taken_at, limits)
            yield from _of_endpoints(figures.endpoints)

    def pauses(self, database: str) -> Iterator[Diagnosis]:
        """Yield one diagnosis with the number of paused endpoints, or nothing if none is paused."""
        if webhook_publishers() and has_table(Endpoint, database):
            yield from _of_paused(
                Endpoint.objects.using(database).filter(_STATES["paused"]).count()
            )

    def gauges(self, stats: Stats) -> Iterator[Gauge]:
        """Yield gauges for the number of endpoints in each state, and for how long webhooks have
        waited.
        """
        if (figures := stats.extra.get(_KEY)) is None:
            return
        counts: dict[tuple[str, ...], int] = {
            (state,): figures.endpoints[state] for state in _STATES
        }
        yield Gauge("webhook_endpoints", "Webhook endpoints, by state.", ("state",), counts)
        text = "The longest time for which a due webhook endpoint has waited for a sender."
        yield Gauge("webhook_unserved_seconds", text, (), {(): figures.unserved.total_seconds()})
        text = "How long the oldest due webhook has waited, among endpoints that answer."
        yield Gauge("webhook_oldest_seconds", text, (), {(): figures.oldest.total_seconds()})


def _age(moment: datetime | None, now: datetime, alias: str) -> timedelta:
    if moment is None:
        return timedelta(0)
    return max(now - as_moment(moment, connections[alias]), timedelta(0))


def _button(**query: str) -> Button:
    return Button(_("Show the endpoints"), "django_outbox_webhooks.endpoint", query=query)


def _of_senders(figures: _Figures, now: datetime, limits: Limits) -> Iterator[Diagnosis]:
    senders = figures.senders
    last = next(iter(senders), None)
    is_absent = not any(each.state == "running" for each in senders)
    is_unserved = figures.unserved > limits.age or (
        is_absent and Absence(figures.unserved, last, now).is_outage(limits)
    )
    if not is_unserved and (missing := missing_processes(senders, now)):
        summary = ngettext(
            "%d webhook sender has disappeared without shutting down.",
            "%d webhook senders have disappeared without shutting down.",
            len(missing),
        )
        yield Diagnosis(
            "webhook_sender_missing",
            Level.WARNING,
            _KEY,
            summary % len(missing),
            _("Check for out-of-memory kills and failed hosts, and start replacements."),
            Button(_("View the processes"), "django_outbox.consumerprocess"),
            " ".join(map(fate, missing)),
        )
    if is_unserved:
        yield Diagnosis(
            "no_webhook_sender",
            Level.ERROR,
            _KEY,
            _("Webhooks have been waiting for a sender for %s.") % in_words(figures.unserved),
            _("Start manage.py outbox_webhooks. No events are lost."),
            details=fate(last) if last and is_absent else "",
        )
    elif figures.oldest > limits.age:
        yield Diagnosis(
            "webhooks_behind",
            Level.WARNING,
            _KEY,
            _("A webhook for an endpoint that answers has waited for %s.")
            % in_words(figures.oldest),
            _(
                "This passes by itself after a pause or an outage. Otherwise raise the endpoint's concurrency"
                " limit, or start another manage.py outbox_webhooks."
            ),
        )


def _of_endpoints(counts: Mapping[str, int]) -> Iterator[Diagnosis]:
    if count := counts["unreadable"]:
        summary = ngettext(
            "The URL or secret of %d webhook endpoint could not be decrypted.",
            "The URLs or secrets of %d webhook endpoints could not be decrypted.",
            count,
        )
        advice = _("Give the senders the keyring that the web processes use. No events are lost.")
        button = _button(last_cause=UNREADABLE)
        yield Diagnosis(
            "webhook_endpoints_unreadable", Level.ERROR, _KEY, summary % count, advice, button
        )
    if count := counts["failing"]:
        summary = ngettext(
            "%d webhook endpoint is failing.", "%d webhook endpoints are failing.", count
        )
        advice = _(
            "Their events are retried. If many fail with the same error, check the senders' network, proxy"
            " and name server. Otherwise tell the owners."
        )
        button = _button(state__exact="active", is_failing__exact="1")
        yield Diagnosis(
            "webhook_endpoints_failing", Level.WARNING, _KEY, summary % count, advice, button
        )
    if count := counts["newly_disabled"]:
        summary = ngettext(
            "%d webhook endpoint was disabled within the last day.",
            "%d webhook endpoints were disabled within the last day.",
            count,
        )
        advice = _("Once an endpoint works again, resume it and replay the events that it missed.")
        button = _button(state__exact="disabled")
        yield Diagnosis(
            "webhook_endpoints_disabled", Level.WARNING, _KEY, summary % count, advice, button
        )
    yield from _of_paused(counts["paused"])


def _of_paused(count: int) -> Iterator[Diagnosis]:
    if count:
        summary = ngettext(
            "%d webhook endpoint is paused.", "%d webhook endpoints are paused.", count
        )
        advice = _("Events wait, and are not pruned, until you resume or disable the endpoint.")
        button = _button(state__exact="paused")
        yield Diagnosis(
            "webhook_endpoints_paused", Level.INFO, _KEY, summary % count, advice, button
        )
