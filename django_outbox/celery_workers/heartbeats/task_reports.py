"""What a worker's heartbeat says about its queues and the results of its tasks."""

from __future__ import annotations

from collections import Counter
from dataclasses import replace
from time import monotonic
from typing import Any, Final

from celery import signals, states

from django_outbox.brokers.celery import compat
from django_outbox.brokers.celery.events.queues import queue_of_delivery
from django_outbox.brokers.celery.names import RELAY_TASK, WAKE_UP_TASK
from django_outbox.brokers.rabbitmq.topology import Binding, topology
from django_outbox.causes import Cause
from django_outbox.celery_workers.heartbeats.datagrams import report
from django_outbox.conf import celery_app_path
from django_outbox.consumers.activity import Activity, ActivityReport
from django_outbox.consumers.history.recorder import Recorder
from django_outbox.databases import outbox_alias
from django_outbox.foundation.logs import class_name


class TaskActivity(Activity):
    """The task counts and running times that a Celery worker reports in its heartbeats."""

    def __init__(self) -> None:
        super().__init__("celery")
        self.queues: dict[str, str] = {}
        """Maps a routing key or queue name to the queue name under which tasks are reported."""
        self.bindings: dict[str, dict[str, bool]] = {}
        """For each queue, the topic patterns that the worker has tried to bind, and whether it could."""
        self.consumer: Any = None
        """Celery's consumer object, or None while the worker is not connected."""
        self.recorder = Recorder(outbox_alias())
        self._held: Counter[str] = Counter()
        """On Redis, how many messages of each queue the worker has held since the previous heartbeat."""
        self._tags: set[str] = set()
        self._running_since: dict[str, float] = {}
        self._busy_from: float | None = None

    def queue_of(self, routing_key: str | None) -> str:
        """Return the name of the queue that a task with this routing key came from.

        Celery does not report the queue. For an unknown routing key, return the worker's first
        queue, or ``"celery"`` if no queue is known yet.
        """
        return self.queues.get(routing_key or "") or next(iter(self.queues.values()), "celery")

    def connect(self, consumer: Any) -> None:
        """Note the worker's queues. The first time, bind their topics in ``OUTBOX["TOPOLOGY"]``."""
        queues = consumer.app.amqp.queues.consume_from.values()
        # The partitions of a queue in OUTBOX["TOPOLOGY"] are reported as one queue.
        names = {queue.name: topology().work_queue(queue.name).name for queue in queues}
        self.queues = {queue.routing_key: names[queue.name] for queue in queues} | names
        for name in names.values():
            self.subscribe(name, "")
            if name not in self.bindings and consumer.conninfo.transport.driver_type == "amqp":
                wanted = topology().topic_bindings(topology().work_queue(name))
                self.bindings[name] = {
                    binding.key: _bind(consumer.connection, binding) for binding in wanted
                }
        self.consumer = consumer

    def _inspect_connection(self) -> set[str] | None:
        """Count the held messages. Return the queues that the worker reads, if it is connected."""
        consumer = self.consumer
        if consumer is None:
            return None
        messages = compat.held_messages(consumer)
        self._held = Counter(
            queue_of_delivery(consumer.app, messages[tag].delivery_info)
            for tag in self._tags & messages.keys()
        )
        self._tags = set(messages)
        return {self.queues.get(name, name) for name in compat.consumed_queues(consumer)}

    def _faults_of(self, queue: str) -> dict[str, Any]:
        """Return the fields of a report that say what is wrong with a queue."""
        faults: dict[str, Any] = {}
        keeper = getattr(self.consumer, "outbox_queues", None)
        if keeper and (declared := keeper.declared.get(queue)):
            faults |= {"fault": declared.fault, "refusal": declared.refusal}
        calls = getattr(self.consumer, "outbox_calls", None)
        if calls and (held := calls.held()[queue]):
            faults |= {"held": held, "fault": calls.problems.get(queue, "")}
        return faults

    def count_result(
        self, routing_key: str | None, name: str, cause: str | None, error: str, seconds: float
    ) -> None:
        """Count a result that the pool has reported."""
        queue = self.queue_of(routing_key)
        self.count(queue, name, cause, error, "")
        self.recorder.add_running_time(name, "", seconds)
        self.recorder.add_attempt(queue, name, has_failed=cause is not None)

    def reports(self) -> list[ActivityReport]:
        """Return the heartbeat data for each queue and task: counts and current running times."""
        now = monotonic()
        consumed = self._inspect_connection()
        for name in consumed or ():  # An operator can add queues.
            self.queues.setdefault(name, name)
            self.subscribe(name, "")
        running = compat.running()
        waiting = compat.prefetched()
        if celery_app_path():
            running = [
                request for request in running if request.type not in (RELAY_TASK, WAKE_UP_TASK)
            ]
        self._running_since = {
            request.id: self._running_since.get(request.id, now) for request in running
        }
        if not waiting:
            self._busy_from = None
        elif not self._busy_from:
            self._busy_from = now
        busy_for = round(now - (self._busy_from or now), 3)
        longest = self._longest_running(running, now)
        reports = []
        for counts in super().reports():
            fields = longest.get((counts.queue, counts.consumer), {})
            if counts.consumer:
                fields |= {"is_cancelled": False, "prefetched": 0, "bindings": {}}
            else:  # It is the report of the queue itself.
                fields |= self._faults_of(counts.queue)
                fields["is_cancelled"] = consumed is not None and counts.queue not in consumed
                fields["prefetched"] = self._held[counts.queue]
                fields["bindings"] = self.bindings.get(counts.queue, {})
            reports.append(replace(counts, **fields, busy_for=busy_for, wait=None))
        return reports

    def _longest_running(
        self, running: list[Any], now: float
    ) -> dict[tuple[str, str], dict[str, Any]]:
        """Return the fields that describe the oldest running call of each queue and task."""
        longest: dict[tuple[str, str], dict[str, Any]] = {}
        for request in sorted(running, key=lambda request: -self._running_since[request.id]):
            task = request.task
            key = self.queue_of(request.delivery_info.get("routing_key")), task.name
            limits = (*request.time_limits, task.time_limit, task.soft_time_limit)
            longest[key] = {
                "running": longest.get(key, {}).get("running", 0) + 1,
                "running_for": round(now - self._running_since[request.id], 3),
                "time_limit": next(filter(None, limits), None),
            }
            self.subscribe(*key)
        return longest


def _note_start(task: Any, **kwargs: Any) -> None:
    task.request.outbox_began = monotonic()


def _send_result(task: Any, state: str | None, retval: Any, **kwargs: Any) -> None:
    request = task.request
    if request.is_eager or state == states.IGNORED:
        return
    if task.name in (RELAY_TASK, WAKE_UP_TASK) and celery_app_path():
        return  # Their jobs are reported instead.
    cause = None if state == states.SUCCESS else Cause.RAISED
    error = class_name(retval) if cause and isinstance(retval, BaseException) else ""
    routing_key = (request.delivery_info or {}).get("routing_key")
    report("result", routing_key, task.name, cause, error, monotonic() - request.outbox_began)


RECEIVERS: Final[dict[Any, Any]] = {
    signals.task_prerun: _note_start,
    signals.task_postrun: _send_result,
}


def report_results() -> None:
    """Make this process report the result of each task."""
    for signal, receiver in RECEIVERS.items():
        signal.connect(receiver)


def _bind(connection: Any, binding: Binding) -> bool:
    """Declare the binding, and return whether RabbitMQ has accepted it."""
    # A refusal closes the channel, so the worker's own channel must not be used.
    with connection.channel() as channel:
        bind = channel.exchange_bind if binding.to_exchange else channel.queue_bind
        try:
            bind(binding.destination, binding.source, binding.key)
        except connection.channel_errors:
            return False
    return True
