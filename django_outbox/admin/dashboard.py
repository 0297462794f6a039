"""The dashboard: one status sentence, the flow from the outbox to the consumers, and the current problems.

The page works without JavaScript. With JavaScript, dashboard.js refreshes it every few seconds while it is
visible. Above the message list, the script loads the status sentence separately, so that it does not delay
the list.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from datetime import timedelta
from typing import Any
from urllib.parse import urlencode

from django.http import HttpRequest, HttpResponse
from django.urls import NoReverseMatch, reverse
from django.utils.cache import add_never_cache_headers
from django.utils.translation import gettext as _

from django_outbox.admin.base import MessagesAdmin
from django_outbox.admin.lists import query_string
from django_outbox.admin.menu import other_pages
from django_outbox.conf import outbox_settings
from django_outbox.encryption.tenancy import confined_tenant
from django_outbox.operations.advice import advice_for
from django_outbox.operations.diagnoses import Button, Diagnosis, Level, diagnose, headline
from django_outbox.operations.messages.changes import REQUEUE
from django_outbox.operations.messages.selection import Selection
from django_outbox.operations.messages.states import MessageState
from django_outbox.operations.monitoring.flow import ConsumerSeen, FlowRow
from django_outbox.operations.monitoring.stats import (
    FailureGroup,
    RelaySeen,
    Stats,
)
from django_outbox.operations.monitoring.status import collect_status
from django_outbox.routing import EVERY_TOPIC
from django_outbox.times import in_words

#: Seconds between two refreshes of a visible page.
SECONDS = 5
#: The maximum number of processes that the dashboard lists. Relays and consumer processes also have
#: admin lists of their own.
_PROCESSES = 20


def page(admin: MessagesAdmin, request: HttpRequest) -> HttpResponse:
    """Render the dashboard."""
    context = {
        "title": _("Outbox dashboard"),
        "panel_seconds": SECONDS,
        "other_pages": other_pages(admin.admin_site, request),
    }
    return _respond(admin, request, "dashboard.html", context | _figures(admin, request))


def panel(admin: MessagesAdmin, request: HttpRequest) -> HttpResponse:
    """Render only the dashboard's content, for dashboard.js.

    With the query parameter ``brief``, render only the status sentence that the message list shows.
    """
    if "brief" in request.GET:
        level, sentence = headline(diagnose(_status()))
        context = {"level": level, "sentence": sentence, "is_brief": True}
        return _respond(admin, request, "status.html", context)
    return _respond(admin, request, "panel.html", _figures(admin, request))


def _status() -> Stats:
    """Return the statistics that the active tenant may see. A broker's queues serve all tenants."""
    return collect_status(with_brokers=confined_tenant() is None)


def _respond(
    admin: MessagesAdmin, request: HttpRequest, template: str, context: dict[str, Any]
) -> HttpResponse:
    response = admin.respond(request, template, context)
    add_never_cache_headers(response)
    return response


def _figures(admin: MessagesAdmin, request: HttpRequest) -> dict[str, Any]:
    stats = _status()
    diagnoses = diagnose(stats)
    level, sentence = headline(diagnoses)
    return {
        "stats": stats,
        "level": level,
        "sentence": sentence,
        "diagnoses": diagnoses,
        "problems": [(each, _url(admin, request, each.button)) for each in diagnoses],
        "outbox": _outbox_row(stats),
        "outbox_level": _worst(
            diagnoses, lambda each: each.code in _OF_THE_OUTBOX and not each.subject
        ),
        "relay_level": _worst(diagnoses, lambda each: each.code in _OF_THE_RELAYS),
        "brokers": _brokers(stats),
        "flow": [(row, _level_of(row, diagnoses)) for row in stats.flow],
        "states": [
            {
                "state": state,
                "count": stats.counts[state],
                "link": query_string(Selection(state=state)),
            }
            for state in MessageState
            if state not in (MessageState.OTHER_KIND, MessageState.PAUSED)
            or stats.counts[state].number
        ],
        "failures": [_failure(stats, group) for group in stats.failures],
        "relays": _recent(stats.relays),
        "consumers": _recent(stats.consumers),
        "can_requeue": admin.may(request, REQUEUE.name),
    }


_OF_THE_OUTBOX = ("dead", "too_old", "retrying", "blocked")
_OF_THE_RELAYS = ("no_relay", "relay_missing")


def _worst(diagnoses: list[Diagnosis], applies: Callable[[Diagnosis], bool]) -> Level | None:
    return next((each.level for each in diagnoses if applies(each)), None)


def _level_of(row: FlowRow, diagnoses: list[Diagnosis]) -> Level | None:
    names = {row.name, row.dead_letter_queue} - {""}
    return _worst(
        diagnoses, lambda each: each.subject in names and not each.code.startswith("broker_")
    )


def _outbox_row(stats: Stats) -> FlowRow:
    return FlowRow(
        kind="outbox",
        name="",
        backlog=stats.counts[MessageState.READY],
        oldest=stats.oldest_due or timedelta(0),
        retrying=stats.counts[MessageState.RETRYING],
        dead=stats.counts[MessageState.DEAD],
    )


def _brokers(stats: Stats) -> dict[str, str | None]:
    """Return the state of each publisher's broker, by alias.

    The value is an empty string if the broker is up, the reason if it is down, and None if it has
    not been checked.
    """
    routes = outbox_settings().routes
    routed = dict.fromkeys(routes.publishers_of(EVERY_TOPIC)) if routes.are_relayed else {}
    return {**routed, **stats.broker_problems}


def _recent(processes: Sequence[RelaySeen | ConsumerSeen]) -> list[RelaySeen | ConsumerSeen]:
    """Return the processes to show on the dashboard: running ones, then killed ones, then stopped
    ones.
    """
    return sorted(processes, key=lambda each: (not each.is_alive, each.has_stopped))[:_PROCESSES]


def _url(admin: MessagesAdmin, request: HttpRequest, button: Button | None) -> str:
    """Return the URL of the admin page to which the button next to a problem on the dashboard
    leads.

    Return an empty string if there is no button, if the user may not view that page, or if the
    admin site lacks it.
    """
    if button is None:
        return ""
    app, model = button.model.split(".")
    if not request.user.has_perm(f"{app}.view_{model}"):
        return ""
    try:
        name = f"admin:{app}_{model}_{button.view}"
        path = reverse(name, args=button.args, current_app=admin.admin_site.name)
    except NoReverseMatch:
        return ""
    if button.selection is not None:
        return path + query_string(button.selection)
    return f"{path}?{urlencode(button.query)}" if button.query else path


def _failure(stats: Stats, group: FailureGroup) -> dict[str, Any]:
    selection = Selection(state=group.state, topics=(group.topic,), error=group.error)
    return {
        "group": group,
        "state": group.state,
        "age": in_words(stats.taken_at - group.oldest),
        "explanation": advice_for(group.cause),
        "link": query_string(selection),
    }
