"""The jobs for which Celery's workers are woken, and the message that wakes them.

A wake-up only says where there is work, and has no payload and no result. If one is lost, the work
waits until beat next runs the relay task. If one is repeated, a claim finds nothing.

All wake-ups call the task ``django_outbox.tasks.wake_up``, but each is routed under the name of its
job. See docs/decisions/celery.md.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from enum import StrEnum, auto
from time import time
from typing import Any, Final

from django.conf import settings

from django_outbox.brokers.celery.names import RELAY_TASK, WAKE_UP_TASK
from django_outbox.brokers.celery.project import project_app
from django_outbox.conf import outbox_settings, task_backends

#: The options of a consumer task that its wake-ups carry.
_TASK_OPTIONS: Final = (
    "queue",
    "exchange",
    "routing_key",
    "priority",
    "delivery_mode",
    "time_limit",
    "soft_time_limit",
)
#: The seconds for which a handler may take to return after its own time limit has interrupted it.
_GRACE: Final = 3.0


class Work(StrEnum):
    """The kinds of job."""

    RELAY = auto()
    MAIL = auto()
    RUNNER = auto()
    """A loop that was passed to ``register_runner``, such as the webhook sender."""
    CONSUMER = auto()
    START = auto()
    """A worker has connected, so all earlier wake-ups may have been lost."""


@dataclass(frozen=True, slots=True)
class Job:
    """The work that a wake-up names: the relay, the mail relay, a runner or a consumer of one outbox."""

    work: Work
    database: str = ""
    tenant: str | None = None
    """The tenant that owns the outbox, or None if the outbox is shared or there are no tenants."""
    name: str = ""
    """The name of the consumer or runner."""
    queue: str = ""
    """The queue of Django tasks."""

    def on_same_outbox(self, work: Work, name: str = "", queue: str = "") -> Job:
        """Return another job on this job's outbox."""
        return replace(self, work=work, name=name, queue=queue)

    @property
    def own_route(self) -> str:
        """The name under which Celery routes the job's wake-ups, unless it is a consumer task."""
        if self.work is Work.CONSUMER and self.queue:
            return f"django_outbox.django_tasks.{self.queue}"
        if self.work is Work.CONSUMER:
            return f"django_outbox.consumers.{self.name}"
        if self.work in (Work.MAIL, Work.RUNNER):
            return f"django_outbox.{self.name or self.work}"
        return RELAY_TASK


def send_wake_up(app: Any, job: Job, number: int = 0, connection: Any = None) -> None:
    """Send one wake-up, without a retry. ``number`` is its number in ``WakeUpCount``, if it is counted.

    The message goes straight to the broker. It bypasses the outbox, and any ``apply_async`` method
    that the consumer's task overrides.
    """
    route, task, options = _routing(job)
    if task is None and job.work is Work.CONSUMER:
        options = _time_limits(app, job)
    address = {"database": job.database, "tenant": job.tenant, "name": job.name, "queue": job.queue}
    app.send_task(
        WAKE_UP_TASK,
        kwargs={"work": job.work.value, **address, "number": number, "sent_at": round(time(), 3)},
        route_name=route,
        task_type=task,
        shadow=route,
        connection=connection,
        ignore_result=True,
        add_to_parent=False,
        retry=False,
        **options,
    )


def queue_of(app: Any, job: Job) -> str:
    """Return the name of the Celery queue to which the job's wake-ups are routed, or "" if unknown."""
    route, task, options = _routing(job)
    routed = app.amqp.router.route(options, route, (), {}, task)
    if routed.get("routing_key") and routed.get("exchange"):  # These win over the queue.
        exchange = getattr(routed["exchange"], "name", routed["exchange"])
        for each in app.amqp.queues.values():
            if (each.exchange.name, each.routing_key) == (exchange, routed["routing_key"]):
                return str(each.name)
    return str(getattr(routed.get("queue"), "name", ""))


def is_routed_like_relay(app: Any, job: Job) -> bool:
    """Return whether the job's wake-ups have the relay's queue, priority and limits."""
    route, task, options = _routing(job)
    if getattr(task, "rate_limit", None) or (task is None and _time_limits(app, job)):
        return False
    job_route = app.amqp.router.route(options, route, (), {}, task)
    relay_route = app.amqp.router.route({}, RELAY_TASK, (), {}, None)
    return bool(job_route == relay_route)


def queue_names(consumer: str = "") -> list[str]:
    """Return the Celery queues that get the wake-ups of a consumer, or of the relay, if they are known."""
    try:
        jobs = jobs_of(consumer) if consumer else [Job(Work.RELAY)]
        return sorted({queue_of(project_app(), job) for job in jobs} - {""})
    except Exception:  # The app cannot be imported, or the project's router has failed.
        return []


def jobs_of(consumer: str) -> list[Job]:
    """Return the jobs of a consumer. The one that runs Django tasks has a job for each task queue."""
    from django_outbox.deliveries.dispatch import TASK_CONSUMER

    queues = {""}
    if consumer == TASK_CONSUMER:
        backends = (settings.TASKS[alias] for alias in task_backends())
        queues = {queue for each in backends for queue in each.get("QUEUES") or ["default"]}
    return [Job(Work.CONSUMER, name=consumer, queue=queue) for queue in sorted(queues)]


def task_of(job: Job) -> Any:
    """Return the consumer task that the job runs, or None if it runs something else."""
    if job.work is not Work.CONSUMER:
        return None  # A web process wakes only relays, and must not import the tasks.
    from django_outbox.brokers.celery.wakeups.discovery import project_tasks

    return project_tasks().by_consumer.get(job.name)


def _routing(job: Job) -> tuple[str, Any, dict[str, Any]]:
    """Return the name, the task and the options by which Celery routes the job's wake-ups."""
    if (task := task_of(job)) is None:
        return job.own_route, None, {}
    options = {name: getattr(task, name, None) for name in _TASK_OPTIONS}
    return task.name, task, {name: value for name, value in options.items() if value is not None}


def _time_limits(app: Any, job: Job) -> dict[str, float]:
    """Return Celery's time limits for a function or a Django task, which take effect after its own."""
    from django_outbox.consumers.registry import consumer_named

    timeout = consumer_named(job.name).timeout or outbox_settings().consumers.timeout
    seconds = timeout.total_seconds() if timeout else 0.0
    if job.queue:
        from django_outbox.django_tasks.options import longest_timeout

        # A task without a limit of its own gets the project's limit, unless another task needs more.
        usual = app.conf.task_soft_time_limit or app.conf.task_time_limit
        if not seconds and (not usual or usual > longest_timeout()):
            return {}
        seconds = max(seconds, longest_timeout())
    # A slice takes at most a tenth of the limit.
    soft = 1.2 * seconds + _GRACE
    return {"soft_time_limit": soft, "time_limit": soft + _GRACE} if seconds else {}
