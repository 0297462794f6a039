"""What a worker's heartbeat says about the jobs whose queues it reads, in each outbox."""

from __future__ import annotations

import json
from collections.abc import Iterator, Sequence
from dataclasses import replace
from time import monotonic, time
from typing import Any, Final
from zlib import crc32

from django_outbox.brokers.celery import compat
from django_outbox.brokers.celery.compat import pool_name
from django_outbox.brokers.celery.log import logger
from django_outbox.brokers.celery.names import RELAY_TASK, WAKE_UP_TASK
from django_outbox.brokers.celery.state import is_ordinary
from django_outbox.brokers.celery.wakeups.jobs import Job, Work, jobs_of
from django_outbox.brokers.celery.wakeups.routes import queue_of, route_of
from django_outbox.celery_workers.heartbeats.datagrams import DATAGRAM_BYTES, fitting_error, report
from django_outbox.conf import outbox_settings
from django_outbox.consumers.activity import RELAY_READER, SENDER, Activity, ActivityReport
from django_outbox.consumers.registry import all_consumers, with_reactions
from django_outbox.databases.outboxes import OutboxTable
from django_outbox.deliveries.dispatch import Claim
from django_outbox.deliveries.runners import needed_runners
from django_outbox.foundation.libraries.guards import needs, skip
from django_outbox.foundation.libraries.names import WORKER_REPORTS
from django_outbox.messages.routing import DURABLE_CONSUMER, DURABLE_TASKS, fitting_topic

#: The most deliveries that fit into a datagram about a lease.
_MOST_IDS: Final = 400
#: By Celery's id for a call, the consumer whose slow handler it is running, and since when.
_running: dict[str, tuple[str, float]] = {}


def report_attempts(
    outbox: OutboxTable, before: Sequence[ActivityReport], after: Sequence[ActivityReport]
) -> None:
    """Send the consumers' attempts between these reports to the worker's heartbeat."""
    rows = []
    for old, new in zip(before, after, strict=False):
        handled = new.handled - old.handled
        failed = new.failed - old.failed
        if handled or failed:
            streak = min(new.streak, failed)
            message_id = new.failed_message if new.repeats >= failed else ""
            failure = [new.cause, fitting_error(new.error), message_id]
            rows.append([outbox, new.consumer, failed - streak, handled, streak, *failure])
    # Each datagram wakes the main process, so the rows share one if they fit.
    fits = len(json.dumps(rows)) <= DATAGRAM_BYTES // 5  # macOS allows little more by default.
    if rows and fits:
        report("attempts", *rows)
    else:
        for row in rows:
            report("attempts", row)


def report_running(call_id: str, consumer: str, seconds: float) -> None:
    """Tell the worker's heartbeat that a call has been in this consumer's handler for ``seconds``."""
    report("running", {call_id: [consumer, time() - seconds]})


def report_lease(call_id: str, outbox: OutboxTable, claim: Claim) -> None:
    """Ask the keeper to renew a lease. The handler's own process cannot while compiled code blocks it."""
    if compat.is_pool_process() and len(claim.deliveries) <= _MOST_IDS:
        ids = [delivery.id for delivery in claim.deliveries]
        report("lease", call_id, outbox, claim.deliveries[0].token.hex, ids)


def checksum_of(topic: str) -> int:
    """Return the number that stands for a task in a heartbeat, which may list thousands of them."""
    return crc32(topic.encode())


def task_checksums(app: Any) -> list[int]:
    """Return ``checksum_of()`` for each task whose stored calls this app can run."""
    names = [name for name, task in list(app.tasks.items()) if is_ordinary(task)]
    return [checksum_of(fitting_topic(DURABLE_TASKS, name)) for name in names]


def _jobs() -> Iterator[Job]:
    yield Job(Work.RELAY)
    yield from (Job(Work.RUNNER, name=name) for name in needed_runners())
    for consumer in with_reactions(all_consumers()):
        yield from jobs_of(consumer.name)


class JobActivity(Activity):
    """What a Celery worker reports about the jobs whose queues it currently reads."""

    def __init__(self, worker: Any) -> None:
        super().__init__("database")
        self._worker = worker
        self._queues = {job: queue_of(worker.app, job) for job in _jobs()}
        self._busy_from: float | None = None

    def served(self) -> dict[Job, str]:
        """Return the jobs whose wake-ups reach this worker, each with its queue."""
        read = self._read_queues()
        return {job: queue for job, queue in self._queues.items() if queue in read}

    @needs(WORKER_REPORTS, otherwise=lambda self: self._worker.app.amqp.queues)
    def _read_queues(self) -> Any:
        return self._worker.app.amqp.queues.consume_from

    def reports(self) -> list[ActivityReport]:
        """Return a report for each consumer, one for the relay task, and one for webhooks."""
        now = monotonic()
        served = self.served()
        running = compat.running()
        is_busy = len(running) >= (self._worker.pool.num_processes or 1)
        busy_for = self._note_busy(now, is_busy=is_busy)
        reports = self._consumer_reports(served, running)
        for job, queue in served.items():
            if job.work is Work.RELAY:
                reports.append(ActivityReport(transport=RELAY_READER, celery_queue=queue))
            elif job.work is Work.RUNNER and job.name == "webhooks":
                reports.append(ActivityReport(transport=SENDER, celery_queue=queue))
        if not reports:
            reports.append(ActivityReport(transport=self.transport))
        reports[0] = replace(reports[0], celery_tasks=task_checksums(self._worker.app))
        of_worker: dict[str, Any] = {
            "busy_for": busy_for,
            "busy_with": _oldest_task(running) if is_busy else {},
            "celery_queues": sorted(self._read_queues()),
            "celery_name": getattr(self._worker, "hostname", ""),
        }
        return [replace(job_report, **of_worker) for job_report in reports]

    def _note_busy(self, now: float, *, is_busy: bool) -> float:
        """Return the seconds for which the pool has had no free process."""
        if not is_busy:
            self._busy_from = None
        elif not self._busy_from:
            self._busy_from = now - 0.001
        return round(now - (self._busy_from or now), 3)

    def _consumer_reports(self, served: dict[Job, str], running: list[Any]) -> list[ActivityReport]:
        queues = {job.name: queue for job, queue in served.items() if job.work is Work.CONSUMER}
        for name in queues:
            self.subscribe("", name)
        handlers = [_running.get(request.id, ("", 0.0)) for request in running]
        durable_calls = [request for request in running if hasattr(request.message, "held")]
        handlers += [(DURABLE_CONSUMER, call.time_start or time()) for call in durable_calls]
        reports = []
        for counts in super().reports():
            if counts.consumer not in queues:
                continue
            starts = [since for name, since in handlers if name == counts.consumer]
            seconds = max(time() - min(starts, default=time()), 0.0)
            reports.append(
                replace(
                    counts,
                    running=len(starts),
                    running_for=round(seconds, 3),
                    wait=None,
                    celery_queue=queues[counts.consumer],
                )
            )
        return reports


def _oldest_task(running: list[Any]) -> dict[str, float]:
    """Return the value of ``ActivityReport.busy_with`` for these requests."""
    tasks = [request for request in running if request.type not in (RELAY_TASK, WAKE_UP_TASK)]
    if not tasks:
        return {}
    start, name = min((request.time_start or time(), request.type) for request in tasks)
    return {name: round(max(time() - start, 0.0), 3)}


def note_running(reported: dict[str, tuple[str, float]]) -> None:
    """Receive what ``report_running()`` has sent, and forget the calls that have ended."""
    running = compat.running()
    for ended in _running.keys() - {request.id for request in running}:
        del _running[ended]
    _running.update(reported)


@needs(WORKER_REPORTS, otherwise=skip)
def warn_of_weak_limits(worker: Any, jobs: dict[Job, str]) -> None:
    """Log the consumers with a time limit that this kind of pool cannot enforce."""
    pool = pool_name(worker)
    consumers = {consumer.name: consumer for consumer in with_reactions(all_consumers())}
    if pool == "prefork":
        return
    weak = set()
    for job in jobs:
        if job.work is Work.CONSUMER and not consumers[job.name].may_run_long:
            has_hard = bool(consumers[job.name].timeout or outbox_settings().consumers.timeout)
            route = route_of(worker.app, job)
            is_ignored = route.soft_time_limit or (route.time_limit and pool in ("solo", "thread"))
            if (is_ignored and not has_hard) or (has_hard and pool == "thread"):
                weak.add(job.name)
    if weak:
        logger.warning(
            "In the %s pool, nothing ends these consumers at their time limit if they hang while waiting"
            " for a socket: %s. Give their requests a timeout, or use the prefork pool.",
            pool,
            ", ".join(sorted(weak)),
            extra={"event": "time_limit_unsupported", "pool": pool},
        )
