"""The table of queues, in which a row counts a queue's calls, its events and its broker's messages."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field, replace
from datetime import timedelta
from typing import Final

from django.utils.translation import gettext as _
from django.utils.translation import ngettext

from django_outbox.admin.links import Links
from django_outbox.admin.steps import LETTERS, OUTBOX, Figure, Step
from django_outbox.conf import outbox_settings
from django_outbox.operations.diagnoses import Level
from django_outbox.operations.monitoring.figures import Count
from django_outbox.operations.monitoring.flow import CONSUMER, QUEUE
from django_outbox.operations.monitoring.queue_table import StoredQueue, stored_queues
from django_outbox.operations.monitoring.stats import Stats
from django_outbox.operations.monitoring.tallies import STATES, TASK

#: The kinds of step that are rows of this table.
QUEUE_KINDS: Final = (OUTBOX, QUEUE, LETTERS)


@dataclass(slots=True)
class QueueRow:
    """One row of the table."""

    step: Step
    workers: int | None
    """The number of workers, or of relays for the outbox. It is None if it is unknown."""
    worker_names: list[str] = field(default_factory=list)
    contents: list[tuple[str, str]] = field(default_factory=list)
    """What the due messages are, such as "3 calls", each with a URL or an empty string."""
    members: set[tuple[str, str]] = field(default_factory=set)
    """The kind and the name of each of the queue's tasks and consumers."""

    @property
    def level(self) -> Level | None:
        """Return the level of the most urgent problem that the row's figures do not show already."""
        found = (it.level for it in self.step.problems if it.code not in _SHOWN_BY_FIGURES)
        return min(set(found) - {Level.INFO}, key=list(Level).index, default=None)

    @property
    def breakdown(self) -> list[tuple[str, str]]:
        """Return the contents, unless they would only repeat the number of due messages."""
        return [(text, url) for text, url in self.contents if url or len(self.contents) > 1]

    @property
    def is_late(self) -> bool:
        """Return whether a message has waited for longer than ``ALERT_LAG``."""
        return not self.step.is_paused and _wait(self.step) > outbox_settings().alert_lag


_SHOWN_BY_FIGURES: Final = ("no_consumer", "too_old", "dead", "dead_letters", "retrying", "blocked")


def queue_rows(stats: Stats, steps: Sequence[Step], links: Links) -> list[QueueRow]:
    """Return the outbox and then each queue, the late ones first. ``steps`` are from ``steps_of()``."""
    stored = {each.name: each for each in stored_queues(stats)}
    rows = []
    for step in (each for each in steps if each.kind in (QUEUE, LETTERS)):
        own = stored.pop(step.name, None) if step.kind == QUEUE else None
        if own and own.parts:
            rows.append(_with_broker(_of_stored(own, steps, links), step))
        else:
            rows.append(QueueRow(step, step.flow.attached if step.flow else None))
    rows += [_of_stored(each, steps, links) for each in stored.values()]
    # Short waits are ignored, so that the rows do not move with every refresh.
    rows.sort(key=lambda it: (-_wait(it.step) * it.is_late, not it.step.problems, it.step.name))
    outbox = _of_outbox(steps, stats)
    # Celery's workers are their own relay, so an empty outbox says nothing.
    is_needed = not outbox_settings().celery.app or any(map(outbox.step.number, STATES))
    return [outbox, *rows] if is_needed else rows


def longest_wait(steps: Sequence[Step]) -> timedelta:
    """Return how long the oldest due message of these steps has waited."""
    return max(map(_wait, steps))


def _wait(step: Step) -> timedelta:
    due = step.figures.get("due")
    if not (due and due.number):
        return timedelta(0)
    return due.oldest or (step.flow.oldest if step.flow else None) or timedelta(0)


def _of_outbox(steps: Sequence[Step], stats: Stats) -> QueueRow:
    """Return the row of the outbox's messages that no queue counts."""
    sharing = [steps[0], *(each for each in steps if each.runs_tasks)]
    figures = {}
    for state, figure in steps[0].figures.items():
        number = max(figure.number - sum(each.shared.get(state, 0) for each in sharing), 0)
        figures[state] = replace(
            figure, count=figure.count and replace(figure.count, number=number)
        )
    if own := [each for each in stats.unrouted if not each.consumers]:
        count = Count(sum(each.count.number for each in own), own[0].count.is_estimate)
        figures["due"] = replace(figures["due"], count=count, oldest=max(it.oldest for it in own))
    relays = [each.label for each in stats.relays_alive]
    return QueueRow(replace(steps[0], figures=figures), len(relays), relays)


def _of_stored(queue: StoredQueue, steps: Sequence[Step], links: Links) -> QueueRow:
    url = links.page("consumers", queue=queue.name)
    step = Step(QUEUE, queue.name, url, processes_url=links.model("django_outbox.consumerprocess"))
    for state in STATES:
        tally = queue.tally(state)
        step.figures[state] = Figure(state, tally.count, f"{url}&state={state}", tally.oldest)
    consumers = (each for each in steps if each.kind == CONSUMER)
    step.problems = [it for each in consumers for it in each.problems if queue.name in it.queues]
    contents = [(each, "") for each in _contents(queue)]
    members = {(each.kind, each.name) for each in queue.parts}
    return QueueRow(step, len(queue.workers), sorted(queue.workers), contents, members)


def _contents(queue: StoredQueue) -> Iterator[str]:
    calls, events = (queue.tally("due", kind).count for kind in (TASK, CONSUMER))
    if calls.number:
        yield ngettext("%s call", "%s calls", calls.number) % calls
    if events.number:
        yield ngettext("%s event", "%s events", events.number) % events


def _with_broker(row: QueueRow, broker: Step) -> QueueRow:
    """Add the messages that only the broker has, such as the calls of tasks that are not durable."""
    step = row.step
    for state, figure in broker.figures.items():
        own = step.figures[state]
        if own.count is None or not (more := figure.number - broker.shared.get(state, 0)):
            continue
        count = replace(own.count, number=own.number + more)
        step.figures[state] = replace(own, count=count, url=own.url if own.number else figure.url)
        if state == "due":
            row.contents.append((_("%s in the broker") % Count(more), broker.url))
            step.flow = None if own.number else broker.flow  # Its wait is only an estimate.
    step.problems += broker.problems
    step.is_paused = broker.is_paused
    row.members.add((QUEUE, broker.name))
    row.workers = row.workers or (broker.flow.attached if broker.flow else 0) or 0
    return row
