"""The lists of deliveries on the page of a consumer, a task or a publisher."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Any, Final
from uuid import UUID

from django.core.exceptions import BadRequest
from django.db.models import Exists, OuterRef, Q, QuerySet, Value
from django.http import HttpRequest, QueryDict
from django.utils.translation import gettext_lazy as _

from django_outbox.admin import rows as cells
from django_outbox.admin.badges import (
    TIMES,
    Summary,
    badge_of,
    for_summary,
    note_outcomes,
    queue_of_destination,
    summary_of_delivery,
)
from django_outbox.admin.base import MessagesAdmin
from django_outbox.admin.links import Links
from django_outbox.admin.lists import LetterForm, query_parameters, query_string
from django_outbox.admin.steps import Step
from django_outbox.admin.tabs import Tab
from django_outbox.causes import Cause
from django_outbox.databases import outbox_alias
from django_outbox.databases.clock import DatabaseNow
from django_outbox.messages.routing import form_problem
from django_outbox.models import Delivery, DestinationKind, OutboxMessage, Status
from django_outbox.operations.advice import advice_for
from django_outbox.operations.messages import counts, delivery_lists
from django_outbox.operations.messages.delivery_lists import (
    FAILED,
    FINISHED,
    DeliveryList,
    blockers_of,
)
from django_outbox.operations.messages.faults import Fault, fault_groups, having_fault, with_fault
from django_outbox.operations.messages.outcomes import has_delivery, has_outcomes, unpublished
from django_outbox.operations.messages.selection import Selection
from django_outbox.operations.messages.states import (
    DELIVERY_STATES,
    MessageState,
    listed_state,
    with_state,
)
from django_outbox.operations.messages.story import running_time
from django_outbox.operations.messages.task_names import all_calls_of, task_of
from django_outbox.operations.monitoring.blocking import among_deliveries
from django_outbox.operations.monitoring.figures import COUNTED, Count
from django_outbox.operations.monitoring.tallies import TASK

#: The number of deliveries on one page.
PER_PAGE = 50
#: The maximum number of groups of failures that are shown.
_GROUPS: Final = 10

#: The lists that offer each action, by the name of its permission.
OFFERED_ON: Final = {
    "requeue": ("retrying", "postponed", "dead", "discarded"),
    "discard": ("due", "blocked", "retrying", "postponed", "paused", "dead"),
}
#: The lists in the order of their tabs.
_MEANINGS: Final = {
    "due": _("These messages are ready, and wait for a process to take them."),
    "postponed": _("These messages are due later. They have not used an attempt."),
    "retrying": _(
        "These messages have failed or wait for an outage to end. They continue automatically."
    ),
    "blocked": _("These messages wait for an earlier message of their aggregate."),
    "paused": _("These messages wait until a pause ends."),
    "running": _("These messages are being handled now."),
    "dead": _(
        "These messages will not be tried again unless you requeue them. Fix the cause first."
    ),
    "handled": _("These are the messages that were handled most recently."),
    "discarded": _("These messages were discarded, stopped or cancelled, or have expired."),
}
#: The lists of a task that include its calls without a delivery.
WITH_OUTBOX: Final = ("due", "postponed", "paused", "discarded")


def is_name(text: str) -> bool:
    """Return whether the text can be the name of a task, which is a part of a topic."""
    return 0 < len(text) <= 255 and form_problem(text) is None


def actions_on(admin: MessagesAdmin, request: HttpRequest, state: str) -> list[str]:
    """Return the names of the actions that the user may apply to the deliveries of this list."""
    return [name for name, on in OFFERED_ON.items() if state in on and admin.may(request, name)]


def may_stop(admin: MessagesAdmin, request: HttpRequest, kind: str, state: str) -> bool:
    """Return whether the user may stop the handlers of the deliveries in this list."""
    return state == "running" and kind != DestinationKind.PUBLISHER and admin.may(request, "stop")


def visible(
    admin: MessagesAdmin, request: HttpRequest, rows: QuerySet[Delivery]
) -> QuerySet[Delivery]:
    """Leave out the deliveries of messages that a subclass of the admin hides from this user."""
    if type(admin).get_queryset is MessagesAdmin.get_queryset:
        return rows
    return rows.filter(
        Exists(admin.get_queryset(request).filter(message_id=OuterRef("message_id")))
    )


def filters_in(query: QueryDict) -> Selection:
    """Return the filters on deliveries in a query string or form. Raise ``BadRequest`` if invalid."""
    found = LetterForm(query).selection()
    if found is None:
        raise BadRequest("The filters are not valid.")
    return replace(found, after=0)


def events_of(
    admin: MessagesAdmin, request: HttpRequest, ids: Iterable[UUID]
) -> dict[UUID, OutboxMessage]:
    """Return the outbox messages with these ids that still exist, to name and link their aggregates."""
    rows = admin.get_queryset(request).filter(message_id__in=set(ids))
    return {each.message_id: each for each in rows}


@dataclass(frozen=True, slots=True)
class Blocker:
    """The delivery for which a blocked one waits."""

    delivery: Delivery
    state: MessageState
    url: str


def blockers(links: Links, deliveries: Sequence[Delivery]) -> dict[int, Blocker]:
    """Return what blocks each of these deliveries that is blocked, by its id."""
    return {
        pk: Blocker(first, listed_state(first), links.message(first.message_id))
        for pk, first in blockers_of(deliveries).items()
    }


@dataclass(frozen=True, slots=True)
class _Group:
    """The deliveries in one state that have failed in the same way."""

    state: str
    label: str
    fault: Fault
    count: Count
    url: str
    advice: str


def context(admin: MessagesAdmin, links: Links, step: Step) -> dict[str, Any]:
    """Return the template context for the groups of failures, and for the list that the URL names.

    If the URL names no list, the first that needs attention is shown.
    """
    request = links.request
    state = request.GET.get("state", "")
    if state not in DELIVERY_STATES:
        order = ("retrying", "dead", "blocked", "paused", "running", "due", "postponed")
        state = next((each for each in order if step.number(each)), "handled")
    key = request.GET.get("fault", "") if state in FAILED else ""
    filters = filters_in(request.GET) if state == "dead" else Selection()
    shown, query = DeliveryList(step.kind, step.name, state, filters), query_parameters(filters)
    groups = sorted(_groups(admin, links, step, shown), key=lambda each: -each.count.number)
    number = _page_number(request)
    rows = with_fault(having_fault(visible(admin, request, shown.in_order()), key))
    part = slice((number - 1) * PER_PAGE, number * PER_PAGE + 1)
    found = list(rows.annotate(clock=DatabaseNow())[part])
    calls = None if key else _calls_in_outbox(admin, request, step, state)
    rest = []
    if calls is not None:  # They follow the deliveries.
        start = 0 if found or not part.start else max(part.start - rows.count(), 0)
        # Even a full page reads one call, to learn whether the list has any.
        room = max(PER_PAGE - len(found), 0)
        rest = list(calls[start : start + room + 1])
    # A list with rows of both tables is changed through its messages. Only the action on messages
    # can restore the calls of one discard.
    uses_messages = calls is not None and (rest or (state == "discarded" and has_outcomes()))
    has_next, found = len(found) + len(rest) > PER_PAGE, found[:PER_PAGE]
    matching = [it for it in groups if key in ("", it.fault.key)]
    return {
        "state": state,
        "state_label": DELIVERY_STATES[state].label,
        "tabs": _tabs(admin, links, step, state),
        "meaning": _MEANINGS[state],
        "groups": groups[:_GROUPS],
        "has_more_groups": len(groups) > _GROUPS,
        "fault_key": key,
        "group": matching[0] if key and matching else None,
        "unfiltered": links.consumer(step.kind, step.name, state),
        "parts": list(filters.parts()),
        "carried": query.items(),
        "total": Count(
            sum(it.count.number for it in matching), any(it.count.is_estimate for it in matching)
        ),
        "time_heading": TIMES[DELIVERY_STATES[state]][0],
        "is_timed": state == "handled" and step.kind != DestinationKind.PUBLISHER,
        "lines": _lines(admin, links, step, state, found, rest[: PER_PAGE - len(found)]),
        "message_filters": _filters(step, DELIVERY_STATES[state]) if uses_messages else "",
        "backlog_filters": _filters(step, MessageState.WAITING)
        if _has_backlog(step) and admin.may(request, "discard")
        else "",
        "previous_page": number - 1,
        "next_page": number + 1 if has_next and number * PER_PAGE < COUNTED else 0,
        "actions": actions_on(admin, request, state),
        "can_stop": may_stop(admin, request, step.kind, state),
    }


def _calls_in_outbox(
    admin: MessagesAdmin, request: HttpRequest, step: Step, state: str
) -> QuerySet[Any] | None:
    """Return a task's calls in this list that have no delivery, or None if it cannot have any."""
    if not _has_calls(step) or state not in WITH_OUTBOX:
        return None
    selection = replace(_calls_of(step), state=DELIVERY_STATES[state])
    calls = _calls_of(step).messages(admin.get_queryset(request))
    rows = unpublished(DELIVERY_STATES[state], calls).order_by(*selection.index_order)
    if state == "discarded":  # A cancelled call may have a delivery, which is already listed.
        rows = rows.filter(~has_delivery(Q()))
    return with_state(rows)


def _tabs(admin: MessagesAdmin, links: Links, step: Step, current: str) -> list[Tab]:
    known = {state: figure.count for state, figure in step.figures.items()}
    known |= _count_finished(admin, links.request, step)
    return [
        Tab(
            state,
            DELIVERY_STATES[state].label,
            links.consumer(step.kind, step.name, state),
            known.get(state, Count(0)),
            state == current,
            _MEANINGS[state],
        )
        for state in _MEANINGS
    ]


def _count_finished(admin: MessagesAdmin, request: HttpRequest, step: Step) -> dict[str, Count]:
    """Count the lists for which the statistics have no figure."""
    lists: list[tuple[str, QuerySet[Any]]] = []
    for state in FINISHED:
        rows = DeliveryList(step.kind, step.name, state).in_order()
        lists.append((state, visible(admin, request, rows)))
        if (calls := _calls_in_outbox(admin, request, step, state)) is not None:
            lists.append((state, calls))
    numbers = counts.count_each([rows for _state, rows in lists], counts.CAP + 1)
    totals = Counter[str]()
    for (state, _rows), number in zip(lists, numbers, strict=True):
        totals[state] += number
    return {state: counts.capped(total) for state, total in totals.items()}


def _lines(
    admin: MessagesAdmin, links: Links, step: Step, state: str, found: list[Any], calls: list[Any]
) -> list[dict[str, Any]]:
    """Return the rows of one page: its deliveries, followed by its calls that have none."""
    short = cells.short_ids(each.message_id for each in (*found, *calls))
    blocking = blockers(links, found)
    waiting = _waiting_for([each for each in found if each.status == Status.DEAD])
    events = events_of(admin, links.request, (each.message_id for each in found))
    queue = "" if _has_calls(step) else queue_of_destination(step.kind, step.name)
    # In the list's own query, the database could compute these annotations for the whole backlog.
    rows = for_summary(Delivery.objects.using(outbox_alias())).select_related("destination")
    rows = rows.annotate(rank=Value(DELIVERY_STATES[state].rank))
    details = rows.in_bulk([it.pk for it in found])
    note_outcomes(calls)

    def line(row: Any, event: OutboxMessage | None, summary: Summary) -> dict[str, Any]:
        url = links.message(row.message_id)
        return {
            "delivery": row,
            "event": event,
            "url": url,
            "name": cells.name(task_of(row.topic) or row.topic, cells.note_of(event)),
            "badge": badge_of(summary.state),
            "id_link": cells.id_link(row.message_id, short[row.message_id], url),
            "queue": summary.queue or queue,
            "age": cells.age(summary.at, row.clock, summary.time_label),
        }

    return [
        line(it, events.get(it.message_id), summary_of_delivery(details[it.pk]))
        | {
            "fault": Fault.parse(it.fault),
            "blocker": blocking.get(it.pk),
            "waiting": waiting.get(it.message_id),
            "running_time": running_time(it),
        }
        for it in found
        if it.pk in details
    ] + [line(each, each, each.summary) for each in calls]


def _waiting_for(dead: Sequence[Delivery]) -> dict[UUID, int]:
    """Return how many events wait for each of these dead deliveries, by the id of its message."""
    ids = [each.pk for each in dead if each.blocks_when_dead]
    rows = Delivery.objects.using(outbox_alias()).filter(pk__in=ids)
    return {each.message_id: each.waiting for each in among_deliveries(rows)}


def _has_calls(step: Step) -> bool:
    return step.kind == TASK or step.runs_tasks


def _calls_of(step: Step) -> Selection:
    if step.runs_tasks:
        return Selection(topics=(all_calls_of(step.name),))
    return Selection(task=step.name)


def _filters(step: Step, outcome: MessageState) -> str:
    return query_string(replace(_calls_of(step), outcome=outcome))


def _has_backlog(step: Step) -> bool:
    states = (each for each in OFFERED_ON["discard"] if each != "dead")
    return step.kind == TASK and any(map(step.number, states)) and has_outcomes()


def _groups(
    admin: MessagesAdmin, links: Links, step: Step, shown: DeliveryList
) -> Iterator[_Group]:
    """Yield the groups of the list that is shown: of all dead deliveries, or of the first of any others."""
    state, query = shown.state, query_parameters(shown.filters)
    if state not in FAILED or not (query or step.number(state)):
        return
    rows = visible(admin, links.request, shown.in_order())
    is_sample = state != "dead" and step.number(state) > delivery_lists.GROUPED
    if is_sample:
        rows = rows.filter(id__in=list(rows.values_list("id", flat=True)[: delivery_lists.GROUPED]))
    for each in fault_groups(rows, by_task=False):
        advice = advice_for(each.fault.cause, each.name)
        if each.fault.error or state != "due":
            yield _Group(
                state,
                str(DELIVERY_STATES[state].label),
                each.fault,
                Count(each.number, is_sample),
                links.consumer(step.kind, step.name, state, **query, fault=each.fault.key),
                # The advice for an ordinary exception only says where to find its traceback.
                "" if each.fault.cause == Cause.RAISED else advice,
            )


def _page_number(request: HttpRequest) -> int:
    try:
        return min(max(int(request.GET.get("page", "")), 1), COUNTED // PER_PAGE)
    except ValueError:
        return 1
