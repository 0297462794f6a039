"""The statistics of queues, consumers and consumer processes.

A value that could not be measured is None, never zero.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from datetime import datetime, timedelta
from typing import Any, Final

from django.db import connections

from django_outbox.causes import Cause
from django_outbox.consumers.activity import (
    QUEUE_READER,
    REDELIVERY_GRACE,
    SENDER,
    ActivityReport,
    ReaderState,
)
from django_outbox.databases.clock import as_moment
from django_outbox.foundation.orm.reading_once import read_once
from django_outbox.messages.routing import DURABLE_CONSUMER
from django_outbox.models import ConsumerProcess
from django_outbox.operations.monitoring.figures import (
    MISSED,
    Count,
    ProcessSeen,
    Subject,
    in_seconds,
    missing_processes,
)

#: The maximum number of consumer processes that are read, most recently seen first.
_PROCESSES: Final = 500
#: A rate is computed over at least this many seconds, so that the first message does not inflate it.
_SHORTEST_WINDOW: Final = 10.0
#: The values of ``FlowRow.kind`` that this package creates. An extension can add others.
QUEUE: Final = "queue"
CONSUMER: Final = "consumer"
PUBLISHER: Final = "publisher"
#: The transports whose queue is a position in a log. A message counts as backlog until it is finished,
#: and is kept even if nobody has subscribed to its topic yet.
LOG_TRANSPORTS: Final = frozenset({"kafka"})


@dataclass(frozen=True, slots=True)
class ConsumerSeen(ProcessSeen):
    """The status that one consumer process last reported."""

    is_connected: bool
    problem: str
    handled: int
    failed: int
    reports: tuple[ActivityReport, ...]
    readers: tuple[ActivityReport, ...] = ()
    """The reports of its readers of the durable inbox. They handle nothing, so ``reports`` lacks them."""

    @property
    def state(self) -> str:
        """Return the process's state: ``running``, ``disconnected``, ``stopped`` or ``killed``."""
        if self.is_alive:
            return "running" if self.is_connected else "disconnected"
        return "stopped" if self.has_stopped else "killed"

    @property
    def consumes(self) -> list[str]:
        """Return what the process reads: the names of its broker queues and of its database
        consumers, and ``outgoing webhooks`` if it sends them.
        """
        reports = (*self.reports, *self.readers)
        names = sorted({each.queue or each.consumer for each in reports} - {""})
        return [*names, "outgoing webhooks"] if self.sends_webhooks else names

    @property
    def celery_name(self) -> str:
        """Return the name by which Celery knows the worker, or an empty string."""
        return next((each.celery_name for each in self.reports), "")

    def reports_on_calls(self, queue: str) -> list[ActivityReport]:
        """Return the reports which show that the process runs the durable calls of this queue now."""
        return [
            each
            for each in self.reports
            if self.state == "running" and each.consumer == DURABLE_CONSUMER
            if queue in each.celery_queues or not each.celery_queue  # outbox_consume reads all.
        ]

    @property
    def sends_webhooks(self) -> bool:
        """Return whether the process runs a webhook sender."""
        return any(each.transport == SENDER for each in self.reports)

    def is_expected(self, now: datetime) -> bool:
        """Return whether the queues that this process has read should still be monitored.

        The result is False only if the process was shut down cleanly at least an hour ago. Its
        queues are then monitored only if the settings list them or another process reports them.
        """
        return not self.has_stopped or self.seen_at > now - MISSED

    def as_json(self) -> dict[str, Any]:
        """Return the status as a JSON-serialisable dictionary."""
        return {
            "name": self.name,
            "state": self.state,
            "started_at": self.started_at.isoformat(),
            "seen_at": self.seen_at.isoformat(),
            "problem": self.problem,
            "consumes": self.consumes,
            "handled": self.handled,
            "failed": self.failed,
        }


@dataclass(frozen=True, slots=True)
class ReaderSeen:
    """One process's reader of one queue of the durable inbox."""

    process: ConsumerSeen
    report: ActivityReport
    age: timedelta
    """The time since the reader entered its state, or since its process ended."""

    @property
    def is_running(self) -> bool:
        """Return whether the reader reads its queue, or would do so if it could."""
        return self.process.is_alive and self.report.reader != ReaderState.STOPPED


def process_seen(row: Any) -> ConsumerSeen:
    """Convert a ``ConsumerProcess`` row, loaded through ``with_is_alive()``, to a ``ConsumerSeen``."""
    connection = connections[row._state.db]
    reports = list(map(ActivityReport.from_json, row.reports))
    return ConsumerSeen(
        row.name,
        as_moment(row.started_at, connection),
        as_moment(row.seen_at, connection),
        row.is_alive,
        row.stopped_at is not None,
        row.is_connected,
        row.problem,
        row.handled,
        row.failed,
        tuple(each for each in reports if each.transport != QUEUE_READER),
        tuple(each for each in reports if each.transport == QUEUE_READER),
    )


def reported_queues(processes: Sequence[ConsumerSeen], now: datetime) -> dict[str, set[str]]:
    """Return the names of the queues that consumer processes read or recently read, by transport."""
    found: dict[str, set[str]] = defaultdict(set)
    for process in processes:
        for report in process.reports:
            if report.queue and process.is_expected(now):
                found[report.transport].add(report.queue)
    return found


@read_once
def consumer_processes(alias: str) -> tuple[ConsumerSeen, ...]:
    """Return the consumer processes of the last day, most recently seen first."""
    rows = ConsumerProcess.objects.using(alias).with_is_alive().order_by("-seen_at", "name")
    return tuple(map(process_seen, rows[:_PROCESSES]))


@dataclass(frozen=True, slots=True, kw_only=True)
class FlowRow(Subject):
    """The statistics of one queue, consumer or other destination: its backlog, rates and failures."""

    kind: str
    name: str
    transport: str = ""
    """How the messages reach this destination, for example ``database``, ``rabbitmq`` or
    ``celery``.
    """
    queue: str = ""
    """The broker queue that this consumer reads, or an empty string.

    If it is set, the backlog is reported for that queue and not for the consumer.
    """
    backlog: Count | None = None
    """The number of messages that wait to be handled, without those that wait for a retry."""
    oldest: timedelta | None = None
    """How long the oldest message has waited. Brokers do not report it, so the consumers estimate it."""
    without_progress: timedelta | None = None
    """The time since a message was last finished here, if work seems to be stuck.

    Possible causes are handlers that hang or fail, and no process running.
    """
    running: int | None = None
    """The number of messages in handlers at the last heartbeats, or None without a heartbeat."""
    prefetched: int = 0
    """The number of messages that waited in workers then. They are not part of ``backlog``."""
    stranded: int = 0
    """The number of messages that killed workers have left unacknowledged on Redis."""
    retrying: Count | None = None
    unknown_to_workers: Count | None = None
    """How many of the waiting deliveries have a topic, task or version that their worker did not know."""
    dead: Count | None = None
    dead_letter_queue: str = ""
    dead_cause: str = ""
    """The most frequent ``Cause`` of the dead messages, if it is known."""
    attached: int | None = None
    """The number of workers or processes that are connected to this queue or consumer, if it is
    known.
    """
    handled_per_minute: float | None = None
    failed_per_minute: float | None = None
    recently_failed: int = 0
    """The number of attempts that failed within the last minute."""
    streak: int = 0
    """The highest number of attempts that have failed in a row in one worker, since its last success."""
    is_one_message: bool = False
    """Whether ``streak`` and ``recently_failed`` count only the attempts of one message."""
    cause: str = ""
    """The ``Cause`` of the most recent failure."""
    error: str = field(default="", repr=False)
    missing: tuple[ConsumerSeen, ...] = ()
    """The consumer processes that died within the last hour and have not been replaced."""
    last_process: ConsumerSeen | None = field(default=None, repr=False)
    """The process that has most recently reported this queue or consumer."""
    unknown: str = ""
    """Why the backlog could not be read, although the broker answered."""
    is_missing: bool = False
    """Whether the queue does not exist, and the broker therefore drops its messages."""
    unsubscribed: tuple[str, ...] = ()
    """The topic patterns that the code lists for this queue or consumer, but that nobody has subscribed."""
    unconfirmed: tuple[str, ...] = ()
    """The topic patterns that workers may not bind, and of which it is unknown whether they are bound."""
    paused: str = ""
    """Who paused this queue or consumer and why, or an empty string if it is not paused.

    Paused work is not reported as late.
    """
    stored_parts: tuple[str, ...] = ()
    """If the durable inbox stores this queue, the names of its partitions, or else its own name."""
    readers: tuple[ReaderSeen, ...] = field(default=(), repr=False)

    @property
    def is_stored(self) -> bool:
        """Return whether this is a queue of the durable inbox. Its consumers then have their own rows."""
        return bool(self.stored_parts)

    @property
    def is_judged_by_progress(self) -> bool:
        """Return whether to show ``without_progress`` instead of ``oldest`` as the waiting time.

        That is the case if the time since a message was last finished exceeds the oldest message's
        wait by at least a second. It is never the case if the backlog is empty and no worker is
        known to be connected, or during a pause.
        """
        stuck_for = self.without_progress
        if stuck_for is None or self.paused or (self.backlog == Count(0) and not self.attached):
            return False
        return stuck_for >= (self.oldest or timedelta(0)) + timedelta(seconds=1)

    @property
    def failure_ratio(self) -> float | None:
        """Return the share of the last minute's attempts that failed, from 0 to 1.

        It is 0 if there were no attempts, and None if the rates are unknown.
        """
        if self.handled_per_minute is None or self.failed_per_minute is None:
            return None
        attempts = self.handled_per_minute + self.failed_per_minute
        return self.failed_per_minute / attempts if attempts else 0.0

    def as_json(self) -> dict[str, Any]:
        """Return the figures as a JSON-serialisable dictionary."""
        counts = {"backlog": self.backlog, "retrying": self.retrying, "dead": self.dead}
        return {
            "kind": self.kind,
            "name": self.name,
            "transport": self.transport,
            "queue": self.queue,
            **{name: count and count.as_json() for name, count in counts.items()},
            "oldest_seconds": in_seconds(self.oldest),
            "without_progress_seconds": in_seconds(self.without_progress),
            "stranded": self.stranded,
            "attached": self.attached,
            "handled_per_minute": self.handled_per_minute,
            "failed_per_minute": self.failed_per_minute,
            "cause": self.cause,
            "paused": self.paused,
        }


type _Reported = list[tuple[ConsumerSeen, ActivityReport]]


def with_reports(
    rows: Iterable[FlowRow], processes: Sequence[ConsumerSeen], now: datetime
) -> Iterator[FlowRow]:
    """Add the rates and failures from the consumer processes' heartbeats to the given statistics.

    ``rows`` has the backlogs that were read from brokers and the database. In the result, each
    queue is followed by its consumers. A queue or consumer that appears only in heartbeats gets a
    row whose backlog is unknown.
    """
    reported: dict[tuple[str, str], _Reported] = defaultdict(list)
    for process in processes:
        for report in process.reports:
            key = (QUEUE, report.queue) if report.queue else (CONSUMER, report.consumer)
            reported[key].append((process, report))
    rows = list(rows)
    known = {(row.kind, row.name) for row in rows}
    for (kind, name), found in sorted(reported.items(), key=lambda each: each[0]):
        # A consumer on the database that has no stored destination was removed by an operator.
        is_expected = any(
            process.is_alive or (report.transport != "database" and process.is_expected(now))
            for process, report in found
        )
        if name and (kind, name) not in known and is_expected:
            rows.append(FlowRow(kind=kind, name=name, transport=found[0][1].transport))
    for row in rows:
        if row.kind not in (QUEUE, CONSUMER):
            yield row
            continue
        found = reported[row.kind, row.name]
        yield _measured(row, found, now)
        if row.kind == QUEUE:
            for name in sorted({each.consumer for at, each in found if at.is_alive} - {""}):
                child = FlowRow(kind=CONSUMER, name=name, transport=row.transport, queue=row.name)
                own = [each for each in found if each[1].consumer == name]
                yield _measured(child, own, now)


def _measured(row: FlowRow, found: _Reported, now: datetime) -> FlowRow:
    processes = list({process.name: process for process, _ in found}.values())
    reports = [report for process, report in found if process.is_alive]
    attached = row.attached
    if attached is None and (processes or row.transport == "database"):
        cancelled = {process.name for process, report in found if report.is_cancelled}
        attached = sum(each.state == "running" and each.name not in cancelled for each in processes)
    missing, last = missing_processes(processes, now), next(iter(processes), None)
    # Redis does not record who holds a message, so subtract those that running workers hold.
    held = sum(each.prefetched for each in reports)
    was_killed = any(each.state == "killed" for each in processes)
    stranded = max(row.stranded - held, 0) if was_killed else 0
    row = replace(row, attached=attached, missing=missing, last_process=last, stranded=stranded)
    if not reports:
        # Consumers that send no heartbeat, such as those of another service, have unknown rates.
        if attached != 0:
            return row
        gone = now - processes[0].seen_at if processes else None
        if row.backlog == Count(0) and row.oldest is None:
            row = replace(row, oldest=timedelta(0))
        return replace(row, handled_per_minute=0.0, failed_per_minute=0.0, without_progress=gone)
    worst = max(reports, key=lambda each: (each.streak, each.recently_failed))
    failure = worst
    if row.transport != "database" and not any(each.handled or each.failed for each in reports):
        # A broker stores no failures, so those of the previous process count until there is a new result.
        failure = next((each for _, each in found if each.handled or each.failed), worst)
    handled = sum(rate_per_minute(each.recently_handled, each) for each in reports)
    stuck_for = _stuck_for(row, reports)
    waiting = sum(count.number for count in (row.backlog, row.retrying) if count)
    # In an ordered queue, a failing message blocks the others while the worker looks idle. If it is
    # the only one, the consumer is failing, but it is not behind.
    has_others = waiting > 1 or (waiting and any(each.prefetched for each in reports))
    is_blocked = has_others and not handled and worst.streak and not _are_postponed(reports)
    oldest = row.oldest
    connected = [report for process, report in found if process.state == "running"]
    if oldest is None and not is_blocked:
        oldest = _estimated_wait(row, connected, handled)
    if is_blocked:
        # Another process may have handled a message since this one began to fail.
        successes = (each.last_result_ago for each in reports if not each.streak)
        stuck_for = max(stuck_for, min([worst.failing_for, *filter(None, successes)]))
    if row.is_durable:  # A task may run for hours, or keep retrying, while others work.
        stuck_for = 0.0
    return replace(
        row,
        oldest=oldest,
        running=sum(each.running for each in reports),
        prefetched=sum(each.prefetched for each in reports if each.running),
        without_progress=timedelta(seconds=stuck_for) if connected or stuck_for else None,
        handled_per_minute=_rate(found, now, lambda each: each.recently_handled),
        failed_per_minute=_rate(found, now, lambda each: each.recently_failed),
        recently_failed=sum(each.recently_failed for each in reports),
        streak=failure.streak,
        is_one_message=_is_one_message([failure, *(it for it in reports if it.recently_failed)]),
        cause=failure.cause,
        error=failure.error,
    )


def _is_one_message(failing: Sequence[ActivityReport]) -> bool:
    """Return whether the same message explains all the failures that these reports count."""
    is_repeated = all(it.repeats >= max(it.streak, it.recently_failed, 1) for it in failing)
    return is_repeated and len({each.failed_message for each in failing}) == 1


def _are_postponed(reports: Sequence[ActivityReport]) -> bool:
    """Return whether the messages that wait for another attempt were all postponed, and have not failed."""
    waiting = (it for each in reports for it in each.unfinished if it.due_at > -REDELIVERY_GRACE)
    return {each.cause for each in waiting} == {Cause.HANDLER_POSTPONED}


def _stuck_for(row: FlowRow, reports: Sequence[ActivityReport]) -> float:
    """Return the seconds for which the handlers have been running without finishing any message.

    Return 0 if no handler is running, or if no other message is waiting.
    """
    # The lag of a log includes the running messages. Other backlogs leave out the prefetched ones too.
    running = sum(each.running for each in reports if each.transport in LOG_TRANSPORTS)
    has_prefetched = any(
        each.busy_for if each.transport == "celery" else each.prefetched for each in reports
    )
    if row.backlog is not None and row.backlog.number <= running and not has_prefetched:
        return 0.0
    results = (each.last_result_ago for each in reports if each.last_result_ago is not None)
    return min([max(each.running_for for each in reports), *results])


def _rate(found: _Reported, now: datetime, number: Callable[[ActivityReport], int]) -> float:
    """Return the rate of the running processes, or the last minute's count of all if that is higher.

    Processes that are recycled or interrupted may each live for only a part of that minute.
    """
    rate = count = 0.0
    for process, report in found:
        rate += rate_per_minute(number(report), report) * process.is_alive
        left = 60 if process.is_alive else max(60 - (now - process.seen_at).total_seconds(), 0)
        count += number(report) * min(left / max(report.window, 1), 1)
    return round(max(rate, count), 2)


def rate_per_minute(number: int, report: ActivityReport) -> float:
    """Return the rate of something that has happened so often in the window of this report."""
    return round(60 * number / max(report.window, _SHORTEST_WINDOW), 2)


def _estimated_wait(
    row: FlowRow, reports: Sequence[ActivityReport], per_minute: float
) -> timedelta | None:
    """Estimate from the consumers' heartbeats how long messages wait in a broker's queue.

    ``reports`` are those of the connected processes, and ``per_minute`` is the rate at which the
    queue's messages are handled. Return None if the heartbeats give no basis for an estimate.
    """
    if row.backlog and row.backlog.number and not any(each.busy_for for each in reports):
        return None  # An idle worker knows nothing about the messages that it is not getting.
    if waits := [each.wait for each in reports if each.wait is not None]:
        return timedelta(seconds=max(waits))
    if row.backlog is None:
        return None
    # Little's law: the wait is the length of the queue divided by the rate.
    seconds = max(each.busy_for for each in reports) if row.backlog.number else 0.0
    if per_minute:
        seconds = min(seconds, 60 * row.backlog.number / per_minute)
    return timedelta(seconds=seconds)
