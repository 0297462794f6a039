"""The rows of the tables of figures: the outbox, and each queue, consumer, task and publisher after it.

The dashboard, the list of consumers and a consumer's page all show these rows, so their figures agree.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from datetime import timedelta
from typing import Final

from django.utils.translation import gettext_lazy as _

from django_outbox.admin.links import Links
from django_outbox.admin.lists import query_string
from django_outbox.conf import celery_app_path
from django_outbox.consumers.history.figures import ANY_TASK, IDLE, UNKNOWN, Series
from django_outbox.consumers.history.table import last_minute
from django_outbox.consumers.registry import all_consumers
from django_outbox.databases import outbox_alias
from django_outbox.foundation.orm.tenancy import confined_tenant
from django_outbox.messages.routing import DURABLE_CONSUMER, TASK_CONSUMER, overlap
from django_outbox.models import HistoryInterval, PauseKind
from django_outbox.operations.dead_letters.queues import IN_TABLE
from django_outbox.operations.diagnoses import Diagnosis, Level
from django_outbox.operations.diagnoses.merging import LEFTOVERS
from django_outbox.operations.diagnoses.workers import OF_WORKERS
from django_outbox.operations.messages.selection import Selection
from django_outbox.operations.messages.states import MessageState
from django_outbox.operations.messages.task_names import (
    declared_durable_tasks,
    patterns_of_task,
    task_of,
)
from django_outbox.operations.monitoring.figures import Count, Subject
from django_outbox.operations.monitoring.flow import CONSUMER, PUBLISHER, QUEUE, FlowRow
from django_outbox.operations.monitoring.stats import PauseSeen, Stats
from django_outbox.operations.monitoring.status import collect_status, status_of_destinations
from django_outbox.operations.monitoring.tallies import (
    STATES,
    TASK,
    Tallies,
    with_all_calls,
)
from django_outbox.operations.monitoring.waiting_events import events_for, with_events_in_outbox

OUTBOX: Final = "outbox"
LETTERS: Final = "dead_letters"
#: The kinds of step that have a page.
KINDS: Final = {
    CONSUMER: _("Consumer"),
    TASK: _("Task"),
    QUEUE: _("Queue"),
    PUBLISHER: _("Forwarding to"),
}
_OTHER_KINDS: Final = {OUTBOX: "", "outgoing": _("Outgoing"), LETTERS: _("Dead-letter queue")}
#: A step with this many messages is listed early, even before it has a problem.
_MANY: Final = 100
_OF_THE_OUTBOX: Final = ("dead", "too_old", "retrying", "blocked")


@dataclass(frozen=True, slots=True)
class Figure:
    """The number of messages in one state, and the URL of their list."""

    state: str
    count: Count | None
    """None if the number is unknown."""
    url: str
    oldest: timedelta | None = None

    @property
    def label(self) -> str:
        """Return the state's name in the current language."""
        return str(STATES[self.state].label)

    @property
    def number(self) -> int:
        """Return the number of messages, or 0 if it is unknown."""
        return self.count.number if self.count else 0


@dataclass(slots=True)
class Step(Subject):
    """One row of a table of queues, consumers or tasks."""

    kind: str
    name: str
    url: str
    figures: dict[str, Figure] = field(default_factory=dict)
    """The figure of each state that applies to this step."""
    flow: FlowRow | None = None
    is_part: bool = False
    """Whether the step's messages are also counted in the step above it."""
    has_deliveries: bool = False
    problems: list[Diagnosis] = field(default_factory=list)
    is_paused: bool = False
    can_be_paused: bool = False
    """Whether a page offers to pause or resume the step. ``offer_pauses()`` sets it."""
    processes_url: str = ""
    failures_url: str = ""
    run_by: str = ""
    """The consumer that runs a task."""
    shared: dict[str, int] = field(default_factory=dict)
    """How many of the messages in each state another step counts too, so that totals must skip them."""

    @property
    def consumer(self) -> str:
        """The name of the consumer that runs this task, or else the step's own name."""
        return self.run_by or self.name

    @property
    def label(self) -> str:
        """Return the name of the step's kind in the current language."""
        if self.runs_tasks:
            return str(_("All durable tasks") if self.is_durable else _("All Django tasks"))
        return str({**KINDS, **_OTHER_KINDS}.get(self.kind, self.kind.capitalize()))

    @property
    def level(self) -> Level | None:
        """Return the level of the step's most urgent problem, other than those of its queue."""
        return next((each.level for each in self.problems if not self._inherits(each)), None)

    def _inherits(self, problem: Diagnosis) -> bool:
        if self.kind == TASK:
            return problem.code in OF_WORKERS
        return self.kind == CONSUMER and not self.runs_tasks and problem.cause is not None

    @property
    def held(self) -> list[Figure]:
        """Return the figures that have no column of their own, unless they are 0."""
        found = (self.figures.get(state) for state in ("blocked", "postponed", "paused"))
        return [each for each in found if each and each.number]

    def number(self, state: str) -> int:
        """Return the number of messages in this state, or 0 if that is unknown."""
        return self.figures[state].number if state in self.figures else 0

    @property
    def load(self) -> int:
        """Return the number of messages that are late, running or failed, and not waiting on purpose."""
        return sum(map(self.number, ("due", "running", "blocked", "retrying", "dead")))

    def urgency(self) -> tuple[int, ...]:
        """Return a key that sorts the steps that most need attention first."""
        # A few old dead letters matter less than a flood, although they are an error.
        own = [each for each in self.problems if not self._inherits(each)]
        is_stuck = any(it.level is Level.ERROR and it.code not in LEFTOVERS for it in own)
        has_failed = self.number("retrying") or self.number("dead")
        stands_out = own or self.is_paused or has_failed or self.load >= _MANY
        return (
            self.kind != OUTBOX,
            not (is_stuck or self.load >= _MANY),
            not stands_out,
            not (stands_out or self.problems),
            -self.load,
        )


def visible_status() -> Stats:
    """Return the statistics that the active tenant may see.

    A broker's queues, the messages that its workers report and the database server's sessions serve all tenants.
    """
    sees_all = confined_tenant() is None
    stats = collect_status(with_brokers=sees_all, with_estimates=False)  # Pages say "10,000+".
    return stats if sees_all else replace(stats, vacuum_holders=(), reported=())


def visible_destinations() -> Stats:
    """Return the part of ``visible_status()`` that the pages of consumers, tasks and queues show."""
    sees_all = confined_tenant() is None
    stats = status_of_destinations(with_brokers=sees_all)
    return stats if sees_all else replace(stats, reported=())


def steps_of(
    stats: Stats, diagnoses: Sequence[Diagnosis], links: Links, tasks: Iterable[str] = ()
) -> list[Step]:
    """Return the steps in the order in which messages pass them.

    Declared consumers, paused tasks and ``tasks`` are included even if they have no messages.
    """
    rows = list(stats.flow)
    known = {row.name for row in rows if row.kind == CONSUMER}
    others = [Step(CONSUMER, each.name, "") for each in all_consumers() if each.name not in known]
    names = {name for kind, name in stats.tallies if kind == TASK}
    names |= {*tasks, *(task_of(each.name) for each in stats.pauses)}
    steps = [_outbox(stats, links)]
    by_runner = _by_runner(names - {""}, stats, known | {each.name for each in others})
    for step in (*(_of_flow(row, stats, links) for row in rows), *others):
        steps.append(step)
        if step.kind == CONSUMER:
            steps += [_of_task(name, step, stats, links) for name in by_runner.pop(step.name, ())]
    steps += _unclaimed_letters(stats, links)
    about = _by_step(diagnoses)
    for step in steps:
        if step.kind in KINDS:
            step.url = links.consumer(step.kind, step.name)
            step.processes_url = f"{step.url}#outbox-processes"
            step.failures_url = f"{step.url}#outbox-failures"
        if step.kind == PUBLISHER:  # Its page lists no processes, because every relay serves it.
            step.processes_url = links.model("django_outbox.relayprocess")
        step.is_paused = bool(step.flow and step.flow.paused) or any(pauses_of(step, stats))
        step.problems = _problems_of(step, about)
    return steps


def add_activity(steps: Iterable[Step], stats: Stats) -> None:
    """Give each task the number of its workers, and its attempts in the last complete minute.

    This takes a query, so pass only the steps whose rows the page shows.
    """
    tasks = [each for each in steps if each.kind == TASK]
    history = {}
    if tasks and confined_tenant(HistoryInterval) is None:
        wanted = [ANY_TASK, *(Series(TASK, each.name) for each in tasks)]
        history = last_minute(outbox_alias(), wanted, stats.taken_at)
    workers = defaultdict[str, set[str]](set)
    for queue in stats.task_queues:
        for each in queue.tasks:
            workers[each.name].update(queue.workers)
    # A durable task's queue is known only from its calls.
    attached = {row.name: row.attached for row in stats.flow if row.is_django_task}
    # Only running workers record attempts, and without them there are none.
    default = UNKNOWN if any(each.is_alive for each in stats.consumers) else IDLE
    for step in tasks:
        own = history.get(Series(TASK, step.name), UNKNOWN).merged(history.get(ANY_TASK, UNKNOWN))
        own = own.merged(default) if step.has_deliveries else own
        step.flow = FlowRow(
            kind=TASK,
            name=step.name,
            attached=len(workers[step.name]) if step.name in workers else attached.get(step.run_by),
            handled_per_minute=own.handled,
            failed_per_minute=own.failed,
        )


def _by_runner(tasks: set[str], stats: Stats, consumers: set[str]) -> dict[str, list[str]]:
    """Return the sorted names of the tasks by the one of ``consumers`` that runs them."""
    found, durable = defaultdict(list), declared_durable_tasks()
    for name in sorted(tasks):
        is_durable = name in durable or TASK_CONSUMER not in consumers
        counted = stats.tallies.get((TASK, name))
        guess = DURABLE_CONSUMER if is_durable else TASK_CONSUMER
        found[counted.consumer if counted else guess].append(name)
    return found


def problems_first(steps: Sequence[Step]) -> list[Step]:
    """Return the steps with those that have problems or failed messages first. Parts follow their step."""
    groups: list[list[Step]] = []
    for step in steps:
        if step.is_part and groups:
            groups[-1].append(step)
        else:
            groups.append([step])
    groups.sort(key=lambda group: min(map(_severity, group)))
    return [step for whole, *parts in groups for step in (whole, *sorted(parts, key=_severity))]


def _severity(step: Step) -> tuple[int, ...]:
    """Return a sort key that ignores small backlogs, so that rows do not move with every refresh."""
    has_failures = step.number("retrying") or step.number("dead")
    flood = step.load if step.kind == TASK and step.load >= _MANY else 0
    return -flood, step.level is not Level.ERROR, step.level is not Level.WARNING, not has_failures


def pauses_of(step: Step, stats: Stats) -> Iterator[PauseSeen]:
    """Yield the pauses that stop all or some of a task's messages, or a whole consumer or queue."""
    for each in (it for it in stats.pauses if not it.problem):
        if step.kind == TASK:
            patterns = patterns_of_task(step.name, step.run_by)
            is_held = any(overlap(held, own) for held in each.topics for own in patterns)
            if is_held or (each.kind, each.name) == (PauseKind.CONSUMER, step.run_by):
                yield each
        elif (each.kind, each.name) in ((step.kind, step.name), (QUEUE, _queue_of(step))) or (
            step.kind == QUEUE and step.name in each.queues
        ):
            yield each


def _queue_of(step: Step) -> str:
    return step.flow.queue if step.flow else ""


def _outbox(stats: Stats, links: Links) -> Step:
    url = links.page("changelist")
    figures = {
        state: Figure(state, stats.counts[own], url + query_string(Selection(state=own)))
        for state, own in STATES.items()
    }
    row = FlowRow(kind=OUTBOX, name="", oldest=stats.oldest_due or timedelta(0))
    relays = links.model("django_outbox.relayprocess")
    shared = {"due": sum(each.count.number for each in stats.unrouted if each.consumers)}
    return Step(OUTBOX, str(_("Outbox")), url, figures, row, processes_url=relays, shared=shared)


def events_in_outbox(step: Step, stats: Stats, links: Links) -> Figure | None:
    """Return the number of a consumer's due events that have no delivery yet, if there are any."""
    if not (events := events_for(stats, step.kind, step.name)):
        return None
    count = Count(sum(each.count.number for each in events), events[0].count.is_estimate)
    selection = Selection(state=MessageState.READY, topics=tuple(each.topic for each in events))
    return Figure("due", count, links.page("changelist") + query_string(selection))


def _of_flow(row: FlowRow, stats: Stats, links: Links) -> Step:
    step = Step(row.kind, row.name, "", flow=row, is_part=bool(row.queue))
    if row.queue:
        return step
    if tallies := stats.tallies.get((row.kind, row.name)):
        whole = with_all_calls(stats.tallies, tallies)
        step.figures = _of_tallies(whole, links)
        # The outbox counts these calls as due even if their consumer is paused.
        unsent = Tallies(TASK, "", tuple(each for each in whole.cohorts if each.is_in_outbox))
        step.shared = {state: each.count.number for state, each in unsent.items()}
        if events := events_in_outbox(step, stats, links):
            step.figures = _of_tallies(with_events_in_outbox(stats, tallies), links)
            if step.number("due") == events.number:
                step.figures["due"] = replace(step.figures["due"], url=events.url)
        step.has_deliveries = True
        return step
    if row.kind == "outgoing":
        step.url = links.model("django_outbox_webhooks.endpoint")
        step.processes_url = links.model("django_outbox.consumerprocess")
        step.failures_url = links.model("django_outbox_webhooks.attempt")
    url = links.consumer(row.kind, row.name) if row.kind in KINDS else step.url
    letters = links.page(LETTERS, queue=row.dead_letter_queue) if row.dead_letter_queue else url
    step.figures = {
        "due": Figure("due", row.backlog, url),
        "retrying": Figure("retrying", row.retrying, url),
        "dead": Figure("dead", row.dead, letters),
    }
    if row.kind == QUEUE:  # The broker also counts the envelopes of durable calls.
        calls = sum(it.calls["due"].count.number for it in stats.task_queues if it.name == row.name)
        step.shared = {"due": min(calls, step.number("due"))}
    if row.paused and row.backlog is not None:
        step.figures["due"] = Figure("due", Count(0), url)
        step.figures["paused"] = Figure("paused", row.backlog, url)
        step.shared = {"paused": step.shared.get("due", 0)}
    if row.running is not None:
        step.figures["running"] = Figure("running", Count(row.running), url)
    if row.transport == "celery" and celery_app_path():
        # The consumers' own rows have their retries and dead letters, so nothing is missing here.
        step.figures = {
            state: it for state, it in step.figures.items() if _is_measured(step, state)
        }
    return step


def _of_task(name: str, runner: Step, stats: Stats, links: Links) -> Step:
    step = Step(
        TASK, name, "", is_part=True, has_deliveries=runner.has_deliveries, run_by=runner.name
    )
    if runner.has_deliveries:
        step.figures = _of_tallies(stats.tallies.get((TASK, name), Tallies(TASK, name)), links)
    return step


def _of_tallies(tallies: Tallies, links: Links) -> dict[str, Figure]:
    url = links.consumer(tallies.kind, tallies.name)
    return {
        state: Figure(state, tally.count, f"{url}&state={state}", tally.oldest)
        for state, tally in tallies.items()
    }


def _unclaimed_letters(stats: Stats, links: Links) -> Iterator[Step]:
    """Yield a step for each queue with dead letters that no other step counts."""
    counted = {row.dead_letter_queue for row in stats.flow}
    for queue, number in stats.dead_letters.items():
        if number and queue.removesuffix(IN_TABLE) not in counted:
            url = links.page(LETTERS, queue=queue)
            yield Step(LETTERS, queue, url, {"dead": Figure("dead", Count(number), url)})


def _by_step(diagnoses: Sequence[Diagnosis]) -> dict[tuple[str, str], list[Diagnosis]]:
    """Return the problems by the kind and name of their step. The kind is "" if it is not known."""
    found = defaultdict(list)
    for each in diagnoses:
        for task in {each.task, *each.affected_tasks} - {""}:
            found[TASK, task].append(each)
        if (each.consumer or each.subject) and not each.code.startswith("broker_"):
            for name in {each.consumer, each.subject} - {""}:
                found["", name].append(each)
        elif each.code in _OF_THE_OUTBOX:
            found[OUTBOX, ""].append(each)
    return found


def _problems_of(step: Step, about: dict[tuple[str, str], list[Diagnosis]]) -> list[Diagnosis]:
    if step.kind in (OUTBOX, TASK):
        return about.get((step.kind, step.name if step.kind == TASK else ""), [])
    names = dict.fromkeys([step.name, step.flow.dead_letter_queue if step.flow else ""])
    found = [each for name in names for each in about.get(("", name), [])]
    return sorted(found, key=lambda each: list(Level).index(each.level))


def totals(steps: Sequence[Step], links: Links) -> list[Figure]:
    """Return the number of messages in each state, in all steps together."""
    found = []
    for state in STATES:
        # Several queues can share one dead-letter queue. Their figures then have the same URL.
        own = {
            step.figures[state].url or id(step): step.figures[state]
            for step in steps
            if state in step.figures and not step.is_part and _is_measured(step, state)
        }.values()
        is_estimate = any(each.count is None or each.count.is_estimate for each in own)
        number = sum(each.number for each in own) - sum(it.shared.get(state, 0) for it in steps)
        is_unknown = not number and any(each.count is None for each in own)
        count = None if is_unknown else Count(number, is_estimate)
        found.append(Figure(state, count, _url_of_total(state, steps, links)))
    return found


def _url_of_total(state: str, steps: Sequence[Step], links: Links) -> str:
    """Return the URL of a page that shows the same number, and if possible the messages themselves."""
    filled = [each for each in steps if each.number(state) and not each.is_part]
    urls = {each.figures[state].url for each in filled}
    only = urls.pop() if len(urls) == 1 else ""
    if state == "dead":
        return only or links.page(LETTERS)
    if only and filled[0].kind != OUTBOX:
        return only
    if filled and all(_is_listed_alike(each, steps) for each in filled):
        return links.page("changelist", state=STATES[state].value)
    return links.page("consumers", state=state)


def _is_listed_alike(step: Step, steps: Sequence[Step]) -> bool:
    """Return whether the list of messages has a row, in the same state, for all that the step counts.

    It lacks what a broker holds, and has only one row for an event that several consumers wait for.
    """
    if not step.has_deliveries:
        return step.kind == OUTBOX
    of_events = (it for it in steps if it.has_deliveries and not (it.is_part or it.runs_tasks))
    return step.runs_tasks or not any(it.load or it.held for it in of_events if it is not step)


def _is_measured(step: Step, state: str) -> bool:
    """Return False for a figure that a broker never reports, although it has answered."""
    due = step.figures.get("due")
    return step.figures[state].count is not None or due is None or due.count is None
