"""The page "Dead letters": one table of everything that has failed for good, by consumer and error.

Its rows lead to a consumer's dead deliveries (deliveries.py), to a dead-letter queue (letter_queues.py)
or to the dead messages of the outbox.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import nullcontext
from dataclasses import dataclass, replace
from typing import Any, Final

from django.core.paginator import Paginator
from django.db import connections
from django.db.models import Count, Min
from django.http import HttpRequest, HttpResponse, HttpResponseRedirect
from django.utils.translation import gettext as _
from django.utils.translation import gettext_lazy

from django_outbox.admin import letter_queues
from django_outbox.admin.base import MessagesAdmin
from django_outbox.admin.confirming import AdminAction
from django_outbox.admin.deliveries import actions_on, visible
from django_outbox.admin.delivery_actions import action_for
from django_outbox.admin.links import Links
from django_outbox.admin.lists import LetterForm, query_parameters, query_string
from django_outbox.admin.steps import KINDS, OUTBOX
from django_outbox.databases import outbox_alias
from django_outbox.databases.clock import as_moment, read_clock
from django_outbox.exceptions import OutboxError
from django_outbox.foundation.orm.reading_once import reading_once
from django_outbox.operations.dead_letters.deliveries import DeadDeliveries
from django_outbox.operations.dead_letters.table import end_handled
from django_outbox.operations.messages.faults import Fault, FaultGroup, fault_groups, summarised
from django_outbox.operations.messages.selection import Selection
from django_outbox.operations.messages.states import MessageState
from django_outbox.operations.monitoring.flow import QUEUE
from django_outbox.publishers.registry import all_brokers

#: The number of rows on one page.
PER_PAGE = 50
_LABELS: Final = {**KINDS, QUEUE: gettext_lazy("Dead-letter queue"), OUTBOX: ""}


@dataclass(frozen=True, slots=True)
class Row:
    """A group of dead letters, with the links that this user can follow."""

    group: FaultGroup
    label: str
    url: str
    """The URL of the list of these dead letters."""
    actions: list[tuple[AdminAction, str]]
    """Each action on the whole group, with the URL of its confirmation page."""


def page(admin: MessagesAdmin, request: HttpRequest) -> HttpResponse:
    """Show the table of all dead letters, or the queue or the dead letter that the URL names."""
    # A POST runs an action, which must see what it has changed.
    with reading_once() if request.method == "GET" else nullcontext():
        return _page(admin, request)


def _page(admin: MessagesAdmin, request: HttpRequest) -> HttpResponse:
    form, links = LetterForm(request.GET), Links(admin.admin_site, request)
    selection, dead = form.selection(), DeadDeliveries.stored_in(outbox_alias())
    if selection is not None and (url := _of_deliveries(links, dead, form, selection)):
        return HttpResponseRedirect(url)
    end_handled(outbox_alias())
    if request.method == "POST" or request.GET.get("queue") or request.GET.get("id"):
        return letter_queues.page(admin, request)
    context: dict[str, Any] = {"title": _("Dead letters"), "form": form, "unknown": []}
    if selection is not None:
        selection = replace(selection, after=0)
        groups = [*_in_outbox(admin, request, selection), *_in_queues(selection, context)]
        if dead.destinations:
            groups += fault_groups(visible(admin, request, dead.everywhere(selection)))
        name = form.cleaned_data["name"].casefold()
        groups = summarised(each for each in groups if name in each.name.casefold())
        shown = Paginator(groups, PER_PAGE).get_page(request.GET.get("page"))
        context |= {
            "page": shown,
            "rows": [_row(admin, links, each, selection) for each in shown],
            "total": sum(each.number for each in groups),
            "is_filtered": bool(name) or selection != Selection(),
            "now": read_clock(outbox_alias()),
        }
    return admin.respond(request, "dead_letters.html", context)


def _of_deliveries(links: Links, dead: DeadDeliveries, form: LetterForm, filters: Selection) -> str:
    """Return where a URL leads that names dead deliveries as a queue, or an empty string."""
    queue, message_id = form.cleaned_data["queue"], form.cleaned_data["id"]
    if queue in dead.destinations and not message_id:
        kind, _colon, name = queue.partition(":")
        return links.consumer(kind, name, "dead", **query_parameters(filters))
    if message_id and dead.destinations and (not queue or queue in dead.destinations):
        is_dead = dead.everywhere(Selection(message_ids=(message_id,))).exists()
        return links.message(message_id) if queue or is_dead else ""
    return ""


def _in_outbox(admin: MessagesAdmin, request: HttpRequest, filters: Selection) -> list[FaultGroup]:
    rows = replace(filters, state=MessageState.DEAD).messages(admin.get_queryset(request))
    found = rows.aggregate(number=Count("id"), since=Min("created_at"))
    if not found["number"]:
        return []
    fault = Fault(_("The relay has given up on these messages."))
    since = as_moment(found["since"], connections[rows.db])
    return [FaultGroup(OUTBOX, _("Outbox"), fault, found["number"], since)]


def _in_queues(filters: Selection, context: dict[str, Any]) -> Iterator[FaultGroup]:
    """Yield the groups of the brokers' dead letters, and tell ``context`` what cannot be counted."""
    try:
        stores = letter_queues.stores(any(each.is_configured for each in all_brokers()))
        numbers = stores.count(stores.of_brokers())
    except OutboxError as error:
        context["problem"] = str(error)  # It names queues, hosts and settings, but no message data.
        return
    in_table = []
    for queue, number in numbers.items():
        if number == 0:
            continue
        is_on_broker = stores.is_on_broker(queue)
        if number is None or filters.aggregate_id or (is_on_broker and filters != Selection()):
            context["unknown"].append(queue)
        elif is_on_broker:
            fault = Fault(_("The errors are on the broker. Open the queue to read them."))
            yield FaultGroup(QUEUE, queue, fault, number)
        else:
            in_table.append(queue)
    if stores.table:
        for queue, reason, count, since, latest in stores.table.reasons(in_table, filters):
            yield FaultGroup(QUEUE, queue, Fault(reason), count, since, latest)


def _row(admin: MessagesAdmin, links: Links, group: FaultGroup, filters: Selection) -> Row:
    query, actions = query_parameters(filters), []
    if group.kind == OUTBOX:
        url = links.page("changelist") + query_string(
            replace(filters, state=MessageState.DEAD, cause="")
        )
    elif group.kind == QUEUE:
        if group.since and group.fault.error:
            query["error"] = group.fault.error[:255]
        url = links.page("dead_letters", **query, queue=group.name)
    elif group.other_errors:
        url = links.consumer(group.kind, group.name, "dead", **query) + "#outbox-failures"
    else:
        query["fault"] = group.fault.key
        url = links.consumer(group.kind, group.name, "dead", **query) + "#outbox-list"
        query |= {"kind": group.kind, "name": group.name, "state": "dead", "everything": "1"}
        actions = [
            (action_for(each, "dead"), links.page("deliveries", each, **query, from_table="1"))
            for each in actions_on(admin, links.request, "dead")
        ]
    return Row(group, str(_LABELS[group.kind]), url, actions)
