"""What a worker's heartbeat says about its queues and the results of its tasks."""

from __future__ import annotations

import threading
from dataclasses import replace
from datetime import timedelta
from time import monotonic
from typing import Any, Final

from celery import bootsteps, signals, states
from celery.exceptions import Retry

from django_outbox.brokers.celery import compat
from django_outbox.brokers.celery.names import RELAY_TASK, WAKE_UP_TASK
from django_outbox.brokers.celery.spawning import inherit
from django_outbox.brokers.celery.task import ConsumerMixin
from django_outbox.brokers.rabbitmq.topology import Binding, topology
from django_outbox.causes import Cause
from django_outbox.celery_workers.heartbeats.reading import Reading
from django_outbox.celery_workers.heartbeats.writing import WritesHeartbeats, fitting_error, report
from django_outbox.conf import celery_app_path
from django_outbox.consumers.activity import Activity, ActivityReport, Attempted, attempted
from django_outbox.consumers.policy import Ack, Failed, Postpone, RetryLater, has_run
from django_outbox.databases import outbox_alias
from django_outbox.history.recorder import Recorder
from django_outbox.logs import class_name
from django_outbox.signals import consumer_failed
from django_outbox.transports.headers import still_to_wait

_failure: Final = threading.local()


class _WorkerActivity(Activity):
    """The task counts and running times that a Celery worker reports in its heartbeats."""

    def __init__(self) -> None:
        super().__init__("celery")
        self.queues: dict[str, str] = {}
        """Maps a routing key or queue name to the queue name under which tasks are reported."""
        self.bindings: dict[str, dict[str, bool]] = {}
        """For each queue, the topic patterns that the worker has tried to bind, and whether it could."""
        self.reading = Reading()
        self._running_since: dict[str, float] = {}
        self._busy_from: float | None = None

    def queue_of(self, routing_key: str | None) -> str:
        """Return the name of the queue that a task with this routing key came from.

        Celery does not report the queue. For an unknown routing key, return the worker's first
        queue, or ``"celery"`` if no queue is known yet.
        """
        return self.queues.get(routing_key or "") or next(iter(self.queues.values()), "celery")

    def reports(self) -> list[ActivityReport]:
        """Return the heartbeat data for each queue and task: counts and current running times."""
        now = monotonic()
        self.reading.update(self.queues)
        for name in self.reading.consumed or ():  # An operator can add queues.
            self.queues.setdefault(name, name)
            self.subscribe(name, "")
        running, waiting = compat.running_and_waiting()
        if celery_app_path():
            running = [each for each in running if each.type not in (RELAY_TASK, WAKE_UP_TASK)]
        self._running_since = {each.id: self._running_since.get(each.id, now) for each in running}
        self._busy_from = (self._busy_from or now) if waiting else None
        longest: dict[tuple[str, str], dict[str, Any]] = {}
        for request in sorted(running, key=lambda each: -self._running_since[each.id]):
            key = self.queue_of(request.delivery_info.get("routing_key")), _name_of(request.task)
            task, retries = request.task, request.request_dict.get("retries")
            limits = (*request.time_limits, task.time_limit, task.soft_time_limit)
            longest[key] = {
                "running": longest.get(key, {}).get("running", 0) + 1,
                "running_for": round(now - self._running_since[request.id], 3),
                "running_message": _message_of(task, request.id, request.args, retries),
                "time_limit": next(filter(None, limits), None),
            }
            self.subscribe(*key)
        return [
            replace(
                each,
                **longest.get((each.queue, each.consumer), {}),
                **({} if each.consumer else self.reading.of_queue(each.queue)),
                busy_for=round(now - (self._busy_from or now), 3),
                wait=None,
                bindings={} if each.consumer else self.bindings.get(each.queue, {}),
            )
            for each in super().reports()
        ]


def _note_start(task: Any, **kwargs: Any) -> None:
    task.request.outbox_began = monotonic()


def _name_of(task: Any) -> str:
    return str(getattr(task, "consumer_name", "") or task.name)


def _message_of(task: Any, task_id: str, args: Any, retries: Any) -> Attempted | None:
    """Return the event that a consumer task is called with, or None for any other task."""
    if not isinstance(task, ConsumerMixin):
        return None
    event = args[0] if args and isinstance(args[0], dict) else {}
    topic = event.get("type") if "specversion" in event else None
    attempt = retries + 1 if isinstance(retries, int) else 1
    return attempted(task_id, topic if isinstance(topic, str) else task.name, attempt)


def _note_failure(failed: Failed, **kwargs: Any) -> None:
    _failure.found = failed.cause, fitting_error(failed.reason)


def _send_result(task: Any, state: str | None, retval: Any, **kwargs: Any) -> None:
    failure = vars(_failure).pop("found", None)
    request = task.request
    # A task that only waits for the next part of a long delay has made no attempt.
    if request.is_eager or state == states.IGNORED or still_to_wait(request.headers or {}):
        return
    if task.name in (RELAY_TASK, WAKE_UP_TASK) and celery_app_path():
        return  # Their jobs are reported instead.
    decided = getattr(request, "outbox_disposition", None)
    delay: object = retval.when if isinstance(retval, Retry) else None
    if state == states.SUCCESS:
        failure = None, ""
    elif decided and not isinstance(decided, Ack):
        failure = decided.cause, fitting_error(decided.reason)
        if isinstance(decided, RetryLater | Postpone):
            delay = decided.delay.total_seconds()
    cause, error = failure or (
        Cause.RAISED,
        class_name(retval) if isinstance(retval, BaseException) else "",
    )
    routing_key = (request.delivery_info or {}).get("routing_key")
    message = _message_of(task, request.id, request.args, request.retries)
    is_skipped = decided is not None and not has_run(decided)
    seconds = None if is_skipped else monotonic() - request.outbox_began
    report("result", routing_key, _name_of(task), cause, error, message, delay, seconds)


_RECEIVERS: Final[dict[Any, Any]] = {
    consumer_failed: _note_failure,
    signals.task_prerun: _note_start,
    signals.task_postrun: _send_result,
}


def _report_results() -> None:
    for signal, receiver in _RECEIVERS.items():
        signal.connect(receiver)


class ReportsTasks(bootsteps.StartStopStep):
    """A Celery bootstep that adds the counts of task outcomes to the worker's heartbeat."""

    requires = (WritesHeartbeats,)

    def create(self, worker: Any) -> None:
        self._activity = worker.outbox_activity = _WorkerActivity()
        worker.outbox_heartbeats.receivers["result"] = self._count
        inherit(_report_results)
        for signal, receiver in _RECEIVERS.items():
            worker.outbox_heartbeats.until_stop.callback(signal.disconnect, receiver)

    def start(self, worker: Any) -> None:
        self._recorder = Recorder(outbox_alias())
        worker.outbox_heartbeats.add(self._activity)
        worker.outbox_heartbeats.until_stop.enter_context(self._recorder.running())

    def _count(self, *result: Any) -> None:
        routing_key, name, cause, error, message, delay, seconds = result
        if seconds is not None:
            self._recorder.add_running_time(name, "", seconds)
        queue = self._activity.queue_of(routing_key)
        self._activity.count(queue, name, cause, error)
        if message and isinstance(delay, int | float):
            again = RetryLater(timedelta(seconds=delay), error, cause)
            self._activity.expect_again((queue, name), Attempted(*message), again)
        elif message:
            self._activity.finish((queue, name), message[0])
        if cause != Cause.HANDLER_POSTPONED:
            self._recorder.add_attempt(queue, name, has_failed=cause is not None)


class ReportsConnection(bootsteps.StartStopStep):
    """A Celery bootstep that records for the heartbeat whether the broker is connected.

    Celery starts it whenever the worker connects, and stops it whenever the connection is lost. The
    first time, it also binds the topics that ``OUTBOX["TOPOLOGY"]`` lists for the worker's queues.
    """

    requires = ("celery.worker.consumer.tasks:Tasks",)

    def start(self, consumer: Any) -> None:
        if activity := _activity_of(consumer):
            queues = consumer.app.amqp.queues.consume_from.values()
            # The partitions of a queue in OUTBOX["TOPOLOGY"] are reported as one queue.
            names = {each.name: topology().work_queue(each.name).name for each in queues}
            activity.queues = {each.routing_key: names[each.name] for each in queues} | names
            for name in names.values():
                activity.subscribe(name, "")
                if (
                    name not in activity.bindings
                    and consumer.conninfo.transport.driver_type == "amqp"
                ):
                    wanted = topology().topic_bindings(topology().work_queue(name))
                    activity.bindings[name] = {
                        each.key: _bind(consumer.connection, each) for each in wanted
                    }
            activity.reading.consumer = consumer
            consumer.controller.outbox_heartbeats.set_connected(True)

    def stop(self, consumer: Any) -> None:
        if activity := _activity_of(consumer):
            activity.reading.consumer = None
            consumer.controller.outbox_heartbeats.set_connected(False)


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


def _activity_of(consumer: Any) -> _WorkerActivity | None:
    return getattr(consumer.controller, "outbox_activity", None)
