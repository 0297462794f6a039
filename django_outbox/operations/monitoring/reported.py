"""Describe the messages that workers on a broker report in the same terms as stored deliveries.

A broker cannot list the messages that are running, retrying or postponed. The heartbeats name the oldest
of them, so that the rules in diagnoses/deliveries.py apply to every transport.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import replace
from datetime import datetime, timedelta
from uuid import UUID

from django_outbox.causes import Cause
from django_outbox.consumers.activity import (
    REDELIVERY_GRACE,
    REPORTED,
    ActivityReport,
    Attempted,
    Unfinished,
)
from django_outbox.deliveries.dispatch import TASK_CONSUMER
from django_outbox.operations.messages.states import MessageState
from django_outbox.operations.messages.task_names import task_of
from django_outbox.operations.monitoring.flow import (
    CONSUMER,
    LOG_TRANSPORTS,
    QUEUE,
    ConsumerSeen,
    FlowRow,
)
from django_outbox.operations.monitoring.stats import Stats
from django_outbox.operations.monitoring.tallies import (
    MANY_ATTEMPTS,
    TASK,
    Cohort,
    Example,
    Tallies,
)

type _Reports = Sequence[tuple[ConsumerSeen, ActivityReport]]
#: A message, and the seconds for which later messages have waited for it.
type _Found = tuple[Cohort, float]


def reported_tallies(stats: Stats) -> tuple[Tallies, ...]:
    """Return the tallies of each consumer and Django task that has such messages in a broker's queue."""
    by_queue = defaultdict[str, list[tuple[ConsumerSeen, ActivityReport]]](list)
    for process in stats.consumers:
        for report in process.reports:
            if report.consumer:
                by_queue[report.queue].append((process, report))
    queues = (row for row in stats.flow if row.kind == QUEUE and not row.paused)
    return tuple(
        each for row in queues for each in _of_queue(row, by_queue[row.name], stats.taken_at)
    )


def _of_queue(row: FlowRow, reports: _Reports, now: datetime) -> Iterator[Tallies]:
    living = [report for process, report in reports if process.is_alive]
    backlog = row.backlog.number if row.backlog else 0
    # Kafka's lag includes the messages that are being tried, and RabbitMQ counts those that wait in
    # a worker as prefetched. Neither says to which partition the other messages belong.
    blocking = {each.id for report in living for each in report.unfinished if each.is_blocking}
    is_log = row.transport in LOG_TRANSPORTS
    if is_log:
        running = {each.running_message.id: each.running for each in living if each.running_message}
        are_waiting = backlog > sum((dict.fromkeys(blocking, 1) | running).values())
    else:
        are_waiting = backlog > 0 or any(
            each.prefetched > sum(it.is_blocking for it in each.unfinished)
            for each in living
            if each.unfinished
        )
    groups = defaultdict[tuple[str, str], list[Cohort]](list)
    for consumer in sorted({report.consumer for _, report in reports}):
        own = [each for each in reports if each[1].consumer == consumer]
        for cohort, waited in (
            *_running(own, is_waited_for=is_log and are_waiting),
            *_unfinished(own, now, is_waited_for=are_waiting),
        ):
            task = consumer == TASK_CONSUMER and cohort.example and task_of(cohort.example.topic)
            cohorts = groups[(TASK, task) if task else (CONSUMER, consumer)]
            cohorts.append(replace(cohort, is_blocking=waited > 0))
            if waited:
                cohorts.append(_cohort(MessageState.BLOCKED, waited))
    for (kind, name), cohorts in groups.items():
        capped = frozenset({"due"} if len(cohorts) >= REPORTED else ())
        run_by = TASK_CONSUMER if kind == TASK else ""
        yield Tallies(kind, name, tuple(cohorts), capped=capped, queue=row.name, run_by=run_by)


def _running(reports: _Reports, *, is_waited_for: bool) -> Iterator[_Found]:
    for process, report in reports:
        message, seconds = report.running_message, report.running_for
        if process.is_alive and message and seconds > (report.time_limit or 0):
            cohort = _cohort(MessageState.IN_FLIGHT, seconds, _example(message, process.name))
            yield cohort, seconds if is_waited_for else report.prefetched_for


def _unfinished(reports: _Reports, now: datetime, *, is_waited_for: bool) -> Iterator[_Found]:
    """Yield each message that waits for another attempt.

    Its attempts may have been made by several processes, including some that have ended since.
    """
    attempts = defaultdict[str, list[tuple[Unfinished, str]]](list)
    for process, report in reports:
        ago = (now - process.seen_at).total_seconds()
        for each in report.unfinished:
            times = {name: getattr(each, name) - ago for name in ("first_at", "last_at", "due_at")}
            if each.is_blocking and not process.is_alive:
                # It waited in that process's memory, so the next worker gets it at once.
                times["due_at"] = min(times["due_at"], -ago)
            attempts[each.id].append((replace(each, **times), process.name))
    for known in attempts.values():
        last, worker = max(known, key=lambda each: each[0].last_at)
        if last.due_at < -REDELIVERY_GRACE:
            continue
        # Nothing is known about the time after its next attempt became due.
        seconds = min(last.due_at, 0) - min(each.first_at for each, _ in known)
        has_crashed = all(each.cause == Cause.CRASHED for each, _ in known)
        is_postponed = last.cause in (Cause.HANDLER_POSTPONED, Cause.SERVICE_DOWN)
        state = MessageState.SCHEDULED if is_postponed else MessageState.RETRYING
        message = Attempted(last.id, last.topic, last.attempt - (state is MessageState.SCHEDULED))
        cohort = replace(
            _cohort(state, seconds, _example(message, worker, last.error)),
            was_interrupted=has_crashed,
            cause="" if has_crashed else last.cause,
            since_last_attempt=timedelta(seconds=-last.last_at),
        )
        yield cohort, seconds if last.is_blocking and is_waited_for else 0.0


def _example(message: Attempted, worker: str, error: str = "") -> Example:
    try:
        message_id: UUID | str = UUID(message.id)
    except ValueError:
        message_id = message.id
    return Example(message_id, message.topic, message.attempt, worker, error)


def _cohort(state: MessageState, seconds: float, example: Example | None = None) -> Cohort:
    age = timedelta(seconds=seconds)
    return Cohort(
        state=state,
        attempts=min(example.attempts, MANY_ATTEMPTS) if example else 0,
        number=1,
        age=age,
        since_first_attempt=age,
        since_last_attempt=age,
        example=example,
    )
