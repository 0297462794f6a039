"""The jobs for which Celery's workers are woken, and the message that wakes them.

A wake-up only says where there is work, and has no payload and no result. If one is lost, the work
waits until beat next runs the relay task. If one is repeated, a claim finds nothing.

All wake-ups call the task ``django_outbox.tasks.wake_up``, but each is routed under the name of its
job. See docs/decisions/celery.md.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from enum import StrEnum, auto
from typing import Any, Final

from django.conf import settings

from django_outbox.brokers.celery.names import RELAY_TASK
from django_outbox.conf import task_backends

#: The longest slice, in seconds. It applies to a wake-up that has long waited in its queue, and to
#: the webhook sender, which keeps connections open.
LONG_SLICE: Final = 5.0


class Work(StrEnum):
    """The kinds of job."""

    RELAY = auto()
    MAIL = auto()
    RUNNER = auto()
    """A loop that was passed to ``register_runner``, such as the webhook sender."""
    CONSUMER = auto()
    START = auto()
    """A search for all due work, because a worker has connected or a tick is held up."""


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
    def address(self) -> dict[str, Any]:
        """The keyword arguments by which a wake-up names this job."""
        names = {"database": self.database, "tenant": self.tenant, "name": self.name}
        return {"work": self.work.value, **names, "queue": self.queue}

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


@dataclass(frozen=True, slots=True)
class WakeUp:
    """The message that tells a worker to run a job. Workers of other releases read it too."""

    job: Job
    sent_at: float
    route: Sequence[Any] = ()
    """The route that it has taken. During a deployment, the worker may have another one for the job."""
    ids: Sequence[int] = ()
    """The row ids of some outbox messages that have just been committed."""
    number: int = 0
    """Release 0.4 numbers its wake-ups, and needs this argument."""
    call_id: str = ""
    """Celery's id for the call, once a worker has received it."""

    @classmethod
    def read(cls, kwargs: Mapping[str, Any], call_id: str = "") -> WakeUp | None:
        """Return the wake-up with these arguments, or None if its kind of job is unknown."""
        if kwargs.get("work") not in list(Work):
            return None
        job = Job(
            Work(kwargs["work"]), *(kwargs[it] for it in ("database", "tenant", "name", "queue"))
        )
        route, ids = tuple(kwargs.get("route", ())), [int(each) for each in kwargs.get("ids", ())]
        return cls(job, kwargs["sent_at"], route, ids, kwargs["number"], call_id)

    @property
    def kwargs(self) -> dict[str, Any]:
        """The keyword arguments of the task message."""
        lists = {"route": list(self.route), "ids": list(self.ids)}
        return {**self.job.address, "number": self.number, "sent_at": self.sent_at, **lists}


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
