"""The list of consumers, tasks and queues, and the page of each."""

from __future__ import annotations

import sys
from collections import defaultdict
from dataclasses import replace
from typing import Any, Final

from django.core.paginator import Paginator
from django.http import HttpRequest, HttpResponse
from django.utils import timezone
from django.utils.translation import gettext as _
from django.utils.translation import gettext_lazy

from django_outbox.admin import deliveries
from django_outbox.admin.arguments import may_reveal_arguments
from django_outbox.admin.base import MessagesAdmin
from django_outbox.admin.consumer_pauses import may_pause, offer_pauses, own_pauses
from django_outbox.admin.links import Links
from django_outbox.admin.lists import SECONDS, query_string
from django_outbox.admin.problems import problems
from django_outbox.admin.queues import queue_rows
from django_outbox.admin.rows import age, id_link, short_ids
from django_outbox.admin.running_times import times_of
from django_outbox.admin.steps import (
    KINDS,
    Figure,
    Step,
    add_activity,
    events_in_outbox,
    pauses_of,
    problems_first,
    steps_of,
    totals,
    visible_destinations,
)
from django_outbox.admin.tabs import Tab
from django_outbox.consumers.registry import all_consumers
from django_outbox.databases import alias_for
from django_outbox.foundation.orm.reading_once import reading_once
from django_outbox.foundation.orm.tables import has_table
from django_outbox.foundation.orm.tenancy import confined_tenant
from django_outbox.messages.routing import TASK_CONSUMERS, overlap
from django_outbox.models import ProcessedMessage, StoredFailure
from django_outbox.operations.diagnoses import diagnose
from django_outbox.operations.diagnoses.merging import by_cause
from django_outbox.operations.messages.counts import count_each
from django_outbox.operations.messages.delivery_lists import GROUPED
from django_outbox.operations.messages.faults import Fault
from django_outbox.operations.messages.selection import Selection
from django_outbox.operations.messages.task_names import (
    declared_durable_tasks,
    patterns_of_task,
    task_of,
)
from django_outbox.operations.monitoring.backlog import delivery_row
from django_outbox.operations.monitoring.figures import COUNTED, Count
from django_outbox.operations.monitoring.flow import CONSUMER, QUEUE
from django_outbox.operations.monitoring.stats import Stats
from django_outbox.operations.monitoring.tallies import STATES, TASK
from django_outbox.operations.pauses.status import recent_topics

TITLE: Final = gettext_lazy("Consumers and tasks")
#: The number of rows on one page of the list.
PER_PAGE = 50
#: The maximum numbers of processes, groups of failures and messages of a group on a consumer's page.
_PROCESSES, _GROUPS, _EXAMPLES = 20, 20, 5


@reading_once()
def list_page(admin: MessagesAdmin, request: HttpRequest) -> HttpResponse:
    """List the consumers, tasks and queues with their figures, those that need attention first."""
    links, stats = Links(admin.admin_site, request), visible_destinations()
    state, text = request.GET.get("state", ""), request.GET.get("q", "").strip()
    tasks = map(task_of, recent_topics(admin.get_queryset(request)))
    steps = steps_of(stats, diagnose(stats), links, {*tasks, *declared_durable_tasks()})
    queue = request.GET.get("queue", "")
    rows = queue_rows(stats, steps, links) if queue else []
    queues = [each for each in rows if (each.step.kind, each.step.name) == (QUEUE, queue)]
    of_states = {name: str(state.label) for name, state in STATES.items()}
    labels = {"": _("all"), "problems": _("with problems"), **of_states}
    lists = {
        key: [each for each in _steps_in(key, steps) if text.casefold() in each.name.casefold()]
        for key in labels
    }
    if queue:
        own = {member for each in queues for member in each.members}
        lists = {
            key: sorted((it for it in found if (it.kind, it.name) in own), key=Step.urgency)
            for key, found in lists.items()
        }
    # The tabs count messages, like the figures that lead here.
    counted = _apart(lists[""]) if text else [each.step for each in queues] if queue else steps
    counts = {each.state: each.count for each in totals(counted, links)}
    state = state if state in lists else ""
    page = Paginator(lists[state], PER_PAGE).get_page(request.GET.get("page"))
    offer_pauses(page, stats)
    add_activity(page, stats)
    context = {
        "title": TITLE,
        "page": page,
        "steps": page.object_list,
        "queues": queues,
        "is_nested": not (state or text or queue) and page.paginator.num_pages == 1,
        "state": state,
        "text": text,
        "tabs": [
            Tab(
                key,
                label,
                links.page("consumers", state=key, q=text, queue=queue),
                counts.get(key),
                key == state,
            )
            for key, label in labels.items()
        ],
        "can_pause": may_pause(admin, request) and any(it.can_be_paused for it in page),
    }
    return admin.respond(request, "consumers.html", context)


def _apart(steps: list[Step]) -> list[Step]:
    """Prepare some steps for being added up without the others."""
    runners = {each.name for each in steps if each.runs_tasks}
    return [replace(each, is_part=each.run_by in runners, shared={}) for each in steps]


def _steps_in(tab: str, steps: list[Step]) -> list[Step]:
    """Return the rows of one tab, in their order."""
    if tab in STATES:
        return sorted((it for it in steps if it.number(tab)), key=lambda it: -it.number(tab))
    if tab == "problems":
        return sorted((each for each in steps if each.problems), key=Step.urgency)
    found = problems_first(steps[1:])
    return sorted(found, key=Step.urgency) if len(found) > PER_PAGE else found


@reading_once()
def page(admin: MessagesAdmin, request: HttpRequest, kind: str) -> HttpResponse:
    """Show the problems, figures, failures and messages of one consumer, task, queue or publisher."""
    links, stats = Links(admin.admin_site, request), visible_destinations()
    name = request.GET.get("name", "")
    tasks = [name] if kind == TASK and _may_be_task(admin, request, stats, name) else []
    # A consumer's tabs list its deliveries. Its events in the outbox get a link of their own.
    steps = steps_of(_with_unhandled(replace(stats, unrouted=())), diagnose(stats), links, tasks)
    same = [each for each in steps if (each.kind, each.name) == (kind, name) and kind in KINDS]
    if not same:
        text = _("There is no such consumer, task or queue. It may have been removed.")
        return admin.redirect_with_message(request, text, links.page("consumers"))
    step = same[0]
    offer_pauses([step], stats)
    reader = (CONSUMER, step.run_by) if kind == TASK else (kind, name)
    declared = next((it for it in all_consumers() if (CONSUMER, it.name) == (kind, name)), None)
    patterns = declared.patterns if declared else ()
    own = list(pauses_of(step, stats))
    of_topics = [
        each
        for each in stats.pauses
        if each not in own and any(overlap(held, it) for held in each.topics for it in patterns)
    ]
    related = _related(steps, step, reader)
    # A step with deliveries has tabs in place of its own row.
    add_activity(related if step.has_deliveries else [step, *related], stats)
    context: dict[str, Any] = {
        "title": step.label if step.runs_tasks else f"{step.label} {name}",
        "subject": step,
        "taken_at": stats.taken_at,
        "patterns": patterns,
        "problems": [
            replace(each, links=[link for link in each.links if not link[1].startswith(step.url)])
            for each in problems(admin, links, by_cause(step.problems), step.figures.values())
        ],
        "pauses": [*own, *of_topics],
        "pauses_url": links.model("django_outbox.pause"),
        "can_pause": step.can_be_paused and may_pause(admin, request),
        "is_paused": bool(own_pauses(kind, name, stats.pauses)),
        "related": related[:PER_PAGE],
        "processes": [
            each
            for each in stats.consumers
            if each.is_alive
            and any(
                reader in ((CONSUMER, it.consumer), (QUEUE, it.queue))
                for it in (*each.reports, *each.readers)
            )
        ][:_PROCESSES],
    }
    if kind == TASK:
        queues = [each for each in stats.task_queues if any(it.name == name for it in each.tasks)]
        if queues:
            readers = (
                it for it in stats.consumers if any(it.reports_on_calls(q.name) for q in queues)
            )
            context["processes"] = list(readers)[:_PROCESSES]
        context["can_search_calls"] = may_reveal_arguments(admin, request)
        context["outbox_url"] = links.page("changelist", task=name)
        context["in_outbox"] = _in_outbox(admin, links, stats, step)
    elif events := events_in_outbox(step, stats, links):
        context["in_outbox"] = [events]
    if kind in (TASK, CONSUMER):
        rows = queue_rows(stats, steps, links)
        context["queues"] = [each for each in rows if (kind, name) in each.members]
        context["times"] = times_of(kind, name, stats.taken_at)
    if step.has_deliveries:
        context |= deliveries.context(admin, links, step)
    else:
        names = [each.name for each in (step, *related) if each.kind == CONSUMER]
        context["stored"] = _stored_failures(admin, request, names, step)
    return admin.respond(request, "consumer.html", context)


def _with_unhandled(stats: Stats) -> Stats:
    """Give each task name that no code has a row, so that its page can list its events."""
    tasks = {(each.kind, each.name): each for each in stats.unhandled if each.kind == CONSUMER}
    flow = (*map(delivery_row, tasks.values()), *stats.flow)
    return replace(stats, tallies={**stats.tallies, **tasks}, flow=flow)


def _may_be_task(admin: MessagesAdmin, request: HttpRequest, stats: Stats, name: str) -> bool:
    """Return False if this process has no task with this name, and no message calls one."""
    if not deliveries.is_name(name):
        return False
    # The name comes from the URL, so its module is not imported.
    module, _dot, attribute = name.rpartition(".")
    declared = getattr(sys.modules.get(module), "__dict__", {}).get(attribute)
    if (TASK, name) in stats.tallies or hasattr(type(declared), "module_path"):
        return True
    if name in declared_durable_tasks() or times_of(TASK, name, stats.taken_at):
        return True
    found = Selection(topics=tuple(patterns_of_task(name, *TASK_CONSUMERS))).find(
        among=admin.get_queryset(request), newest_first=True, most=1, seconds=SECONDS
    )
    return bool(found.matches) or found.looked_to is not None


def _in_outbox(admin: MessagesAdmin, links: Links, stats: Stats, task: Step) -> list[Figure]:
    """Count a task's calls in the outbox that its own figures and lists do not include."""
    among, selections = admin.get_queryset(links.request), {}
    for state, own in STATES.items():
        is_listed = task.has_deliveries and state in (*deliveries.WITH_OUTBOX, "blocked")
        if stats.counts[own].number and not is_listed:
            selections[state] = Selection(state=own, task=task.name)
    lists = [each.messages(among).order_by() for each in selections.values()]
    numbers = count_each(lists, COUNTED + 1)
    url = links.page("changelist")
    return [
        Figure(state, Count(number, number > COUNTED), url + query_string(selection))
        for (state, selection), number in zip(selections.items(), numbers, strict=True)
        if number
    ]


def _related(steps: list[Step], step: Step, reader: tuple[str, str]) -> list[Step]:
    """Return a queue's consumers, the queues of a consumer or task, or the tasks of their runner."""
    if step.kind == QUEUE:
        return [each for each in steps if each.flow and each.flow.queue == step.name]
    queues = {each.flow.queue for each in steps if each.flow and (each.kind, each.name) == reader}
    found = [each for each in steps if each.kind == QUEUE and each.name in queues]
    if step.kind == CONSUMER:
        found += sorted((each for each in steps if each.run_by == step.name), key=Step.urgency)
    return found


def _stored_failures(
    admin: MessagesAdmin, request: HttpRequest, consumers: list[str], step: Step
) -> list[dict[str, Any]]:
    """Group the latest failures of these consumers, or of the task that ``step`` stands for."""
    alias = alias_for(ProcessedMessage)
    if confined_tenant(StoredFailure) is not None or not has_table(StoredFailure, alias):
        return []
    names = [step.run_by] if step.kind == TASK else consumers
    stored = StoredFailure.objects.using(alias).filter(consumer__in=names).defer("traceback")
    rows = list(stored.order_by("-failed_at")[:GROUPED])
    ours = admin.get_queryset(request).filter(message_id__in=[each.message_id for each in rows])
    known = {id_: (pk, topic) for id_, pk, topic in ours.values_list("message_id", "pk", "topic")}
    groups = defaultdict(list)
    for each in rows:
        pk, topic = known.get(each.message_id, (None, ""))
        if step.kind != TASK or task_of(topic) == step.name:
            groups[Fault(each.exception or each.reason, each.location)].append((each, pk))
    largest = sorted(groups.items(), key=lambda each: -len(each[1]))[:_GROUPS]
    short, now = short_ids(known), timezone.now()

    def example(row: StoredFailure, pk: int | None) -> tuple[object, str]:
        # Another service's message has no page, so its full id must be there to copy.
        full = row.message_id
        shown = id_link(full, short[full], admin.page_address(pk)) if pk else full
        return shown, age(row.failed_at, now)

    return [
        {
            "fault": fault,
            "rows": [row for row, _ in own],
            "examples": [example(*it) for it in own[:_EXAMPLES]],
        }
        for fault, own in largest
    ]
