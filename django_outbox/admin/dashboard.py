"""The dashboard: the problems, the counts, a chart, the queues, and the consumers and tasks.

The page works without JavaScript. With JavaScript, dashboard.js refreshes it every few seconds while it is
visible. Above the message list, the script loads the status sentence separately, so that it does not delay
the list.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import Any

from django.http import HttpRequest, HttpResponse
from django.utils.translation import gettext as _

from django_outbox.admin.base import MessagesAdmin
from django_outbox.admin.links import Links
from django_outbox.admin.lists import query_string
from django_outbox.admin.menu import other_pages
from django_outbox.admin.problems import problems
from django_outbox.admin.queues import QUEUE_KINDS, longest_wait, queue_rows
from django_outbox.admin.steps import (
    Step,
    add_activity,
    problems_first,
    steps_of,
    totals,
    visible_status,
)
from django_outbox.databases import outbox_alias
from django_outbox.databases.outboxes import listed_aliases
from django_outbox.deliveries.destinations import database_publishers
from django_outbox.foundation.logs.times import in_one_unit
from django_outbox.operations.diagnoses import Diagnosis, diagnose
from django_outbox.operations.diagnoses.merging import across_outboxes, verdict
from django_outbox.operations.diagnoses.publishing import advice_in_outbox
from django_outbox.operations.messages.changes import REQUEUE
from django_outbox.operations.messages.outcomes import has_outcomes
from django_outbox.operations.messages.selection import Selection
from django_outbox.operations.messages.states import MessageState
from django_outbox.operations.monitoring.backlog import broker_name
from django_outbox.operations.monitoring.flow import ConsumerSeen
from django_outbox.operations.monitoring.outboxes import left_out, left_out_note, unreadable
from django_outbox.operations.monitoring.stats import FailureGroup, RelaySeen, Stats
from django_outbox.operations.monitoring.status import collect_status
from django_outbox.runtime.visiting import read_each

#: Seconds between two refreshes of a visible page.
SECONDS = 5
#: The maximum number of processes that the dashboard lists. Relays and consumer processes also have
#: admin lists of their own.
_PROCESSES = 20
#: The maximum number of consumers and tasks that the dashboard lists.
STEPS = 20


def page(admin: MessagesAdmin, request: HttpRequest) -> HttpResponse:
    """Render the dashboard."""
    context = {
        "title": _("Outbox dashboard"),
        "panel_seconds": SECONDS,
        "other_pages": other_pages(admin.admin_site, request),
        "left_out": left_out_note(left_out()),
    }
    return admin.respond(request, "dashboard.html", context | _figures(admin, request))


def panel(admin: MessagesAdmin, request: HttpRequest) -> HttpResponse:
    """Render only the dashboard's content, for dashboard.js.

    With the query parameter ``brief``, render only the status sentence that the message list shows.
    """
    if "brief" in request.GET:
        level, sentence = verdict(across_outboxes(diagnose(visible_status()), _other_outboxes()))
        context = {"level": level, "sentence": sentence}
        return admin.respond(request, "status.html", context)
    return admin.respond(request, "panel.html", _figures(admin, request))


def _figures(admin: MessagesAdmin, request: HttpRequest) -> dict[str, Any]:
    stats, links = visible_status(), Links(admin.admin_site, request)
    diagnoses = diagnose(stats)
    found = across_outboxes(diagnoses, _other_outboxes())
    level, sentence = verdict(found)
    every = steps_of(stats, diagnoses, links)
    add_activity(every, stats)
    tiles = totals(every, links)
    # The queues already sum up the stored calls of all tasks.
    steps = [
        replace(each, is_part=False)
        for each in every
        if each.kind not in QUEUE_KINDS and (each.is_part or not each.runs_tasks)
    ]
    return {
        "stats": stats,
        "level": level,
        "sentence": sentence,
        "diagnoses": diagnoses,
        "wait": longest_wait(every),
        "problems": problems(admin, links, found, tiles),
        "totals": tiles,
        "queues": queue_rows(stats, every, links),
        "processes_url": links.model("django_outbox.consumerprocess"),
        "brokers": _brokers(stats),
        "steps": _most_urgent(steps),
        "every_step": len(steps),
        "states": [
            {
                "label": _outbox_label(state),
                "count": stats.counts[state],
                "link": query_string(Selection(state=state)),
            }
            for state in (MessageState.PUBLISHED, MessageState.DISCARDED, MessageState.OTHER_KIND)
            if stats.counts[state].number
        ],
        "has_rate": stats.published_per_minute is not None
        and stats.counts[MessageState.PUBLISHED].number > 0,
        "failures": [_failure(stats, group) for group in stats.failures],
        "relays": _recent(stats.relays),
        "consumers": _recent(stats.consumers),
        "can_requeue": admin.may(request, REQUEUE.name),
    }


def _outbox_label(state: MessageState) -> object:
    """Name a state of outbox rows, so that it is not mistaken for a tab that follows their deliveries."""
    labels = {
        MessageState.PUBLISHED: _("left the outbox"),
        MessageState.DISCARDED: _("discarded in the outbox"),
    }
    return labels[state] if state in labels and has_outcomes() else state.label


def _other_outboxes() -> dict[str, list[Diagnosis]]:
    """Return the problems of each listed outbox, except for the one that the page shows."""
    aliases = [each for each in listed_aliases() if each != outbox_alias()]
    found = read_each(
        aliases, lambda alias: diagnose(collect_status(database=alias, with_estimates=False))
    )
    return {
        alias: [unreadable(alias, each)] if isinstance(each, Exception) else each
        for alias, each in found.items()
    }


def _most_urgent(steps: list[Step]) -> list[Step]:
    if len(steps) <= STEPS:
        return problems_first(steps)
    ranked = sorted(steps, key=Step.urgency)
    # Half of the rows are reserved for failures, which many long backlogs would otherwise hide.
    failed = [id(it) for it in ranked if it.number("dead") or it.number("retrying")][: STEPS // 2]
    return sorted(sorted(ranked, key=lambda it: id(it) not in failed)[:STEPS], key=Step.urgency)


def _brokers(stats: Stats) -> list[tuple[str, str, str]]:
    """Return the kind, the name and the state of each publisher or broker that was checked.

    The state is an empty string if the broker is up, and the reason if it is down.
    """
    # A publisher that writes to the database cannot be down while this page is being shown.
    return [
        (_("Broker"), name, it) if (name := broker_name(alias)) else (_("Publisher"), alias, it)
        for alias, it in stats.broker_problems.items()
        if it or alias not in database_publishers()
    ]


def _recent(processes: Sequence[RelaySeen | ConsumerSeen]) -> list[RelaySeen | ConsumerSeen]:
    """Return the processes to show on the dashboard: running ones, then killed ones, then stopped
    ones.
    """
    return sorted(processes, key=lambda each: (not each.is_alive, each.has_stopped))[:_PROCESSES]


def _failure(stats: Stats, group: FailureGroup) -> dict[str, Any]:
    selection = Selection(state=group.state, topics=(group.topic,), error=group.error)
    return {
        "group": group,
        "state": group.state,
        "age": in_one_unit(stats.taken_at - group.oldest),
        "explanation": advice_in_outbox(group.cause),
        "link": query_string(selection),
    }
