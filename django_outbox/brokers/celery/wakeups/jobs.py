"""The jobs for which Celery's workers are woken, and the message that wakes them.

A wake-up only says where there is work, and has no payload and no result. If one is lost, the work
waits for the next tick. If one is repeated, a claim finds nothing.

All wake-ups call the task ``django_outbox.tasks.wake_up``, but each is routed under the name of its
job. See docs/decisions/celery.md.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from enum import StrEnum, auto
from typing import Any, Final, NamedTuple

from django.conf import settings

from django_outbox.brokers.celery.names import RELAY_TASK
from django_outbox.brokers.celery.project import project_app
from django_outbox.conf import task_backends
from django_outbox.databases.outboxes import OutboxTable
from django_outbox.messages.routing import DURABLE_CONSUMER, TASK_CONSUMER

#: The longest slice, in seconds. It applies to a wake-up that has long waited in its queue, and to
#: the webhook sender, which keeps connections open.
LONG_SLICE: Final = 5.0
#: The most row ids and lanes that one wake-up names.
MOST_IDS: Final = 50
_MOST_LANES: Final = 500
#: The name of a ``Work.TICK`` that also enqueues the due schedules.
SCHEDULES: Final = "schedules"

#: The destination id, consumer name, task queue and niceness of a lane, a due time as in ``Hints.since``,
#: and the lane's limited task.
type NamedLane = tuple[int, str, str, int, int, str]


class Work(StrEnum):
    """The kinds of job."""

    RELAY = auto()
    MAIL = auto()
    RUNNER = auto()
    """A loop that was passed to ``register_runner``, such as the webhook sender."""
    CONSUMER = auto()
    TICK = auto()
    """The part of a tick that runs the project's code: other publishers, and perhaps the schedules."""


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
    """The queue of Django tasks, or of durable tasks."""
    priority: int = 0
    """For durable tasks, the priority of the wake-up. Only its sender needs this field and the next."""
    eta: float = 0.0
    """For durable tasks, the Unix time until which Celery holds the wake-up back."""

    def on_same_outbox(self, work: Work, name: str = "", queue: str = "") -> Job:
        """Return another job on this job's outbox."""
        return replace(self, work=work, name=name, queue=queue)

    @property
    def outbox(self) -> OutboxTable:
        """The outbox that has the work."""
        return OutboxTable(self.database, self.tenant)

    @property
    def is_durable(self) -> bool:
        """Whether it is for the calls of durable tasks."""
        return self.name == DURABLE_CONSUMER

    @property
    def address(self) -> dict[str, Any]:
        """The keyword arguments by which a wake-up names this job."""
        names = {"database": self.database, "tenant": self.tenant, "name": self.name}
        return {"work": self.work.value, **names, "queue": self.queue}

    @property
    def own_route(self) -> str:
        """The name under which Celery routes the job's wake-ups, unless it is a consumer task."""
        if self.is_durable:
            return f"django_outbox.durable_tasks.{self.queue}"
        if self.work is Work.CONSUMER and self.queue:
            return f"django_outbox.django_tasks.{self.queue}"
        if self.work is Work.CONSUMER:
            return f"django_outbox.consumers.{self.name}"
        if self.work in (Work.MAIL, Work.RUNNER):
            return f"django_outbox.{self.name or self.work}"
        return RELAY_TASK


class NamedCall(NamedTuple):
    """What a wake-up says about a durable call. The fields are those of its envelope."""

    id: str
    topic: str
    queue: str
    task_id: str


#: The most calls that a job's unsent wake-up remembers.
_MOST_CALLS: Final = 10_000


@dataclass(frozen=True, slots=True)
class Hints:
    """What the sender of a wake-up knows about its work, so that the pass need not search for it.

    A wrong hint can only leave work to the next tick.
    """

    since: int | None = None
    """A time on the database's clock, in microseconds since 1970, from which outbox messages are due.

    If there is one, the pass relays, whatever its job is. A relay without one reads the whole outbox.
    """
    ids: Sequence[int] = ()
    """The row ids of some outbox messages that have just been committed."""
    lanes: Sequence[NamedLane] = ()
    """Where the consumers of the job's route have deliveries."""
    unblock_from: int | None = None
    """The lowest id of the finished deliveries in those lanes whose successors may still be blocked."""
    searches: bool = False
    """Whether the pass must survey the whole route, because a sender did not know where the work is."""
    as_of: float = float("inf")
    """For the copy of a wake-up, the ``sent_at`` of the original. The copy is recognized by it."""
    calls: Sequence[NamedCall] = ()
    """The new durable calls that have no envelope yet, so that a worker can report those that are missing."""

    @property
    def asks_for_relay(self) -> bool:
        """Whether the pass must publish outbox messages before it handles deliveries."""
        return self.since is not None

    def merged(self, newer: Hints) -> Hints:
        """Return the hints of one wake-up that replaces two of the same job."""
        # Of two entries for one lane, the one with the earlier time comes last, and is kept.
        lanes = sorted((*self.lanes, *newer.lanes), reverse=True)
        earliest = {(lane[:4], lane[5:]): lane for lane in lanes}
        return Hints(
            since=_lowest(self.since, newer.since),
            ids=[*self.ids, *newer.ids][-MOST_IDS:],
            lanes=list(earliest.values()),
            unblock_from=_lowest(self.unblock_from, newer.unblock_from),
            searches=self.searches or newer.searches,
            as_of=max(self.as_of, newer.as_of),
            calls=(*self.calls, *newer.calls)[-_MOST_CALLS:],
        )

    def for_job(self, job: Job) -> Hints:
        """Return these hints, or those for a search if they do not say where the job's work is."""
        if self.since is None and job.work in (Work.RELAY, Work.MAIL):
            return replace(self, since=0)
        if self.since is None and job.work is Work.CONSUMER and not self.lanes:
            return replace(self, searches=True)
        return self


NO_HINTS: Final = Hints()


def _lowest(*numbers: int | None) -> int | None:
    return min((number for number in numbers if number is not None), default=None)


@dataclass(frozen=True, slots=True)
class WakeUp:
    """The message that tells a worker to run a job."""

    job: Job
    sent_at: float
    route: Sequence[Any] = ()
    """The route that it has taken. During a deployment, the worker may have another one for the job."""
    hints: Hints = NO_HINTS
    call_id: str = ""
    """Celery's id for the call, once a worker has received it."""

    @classmethod
    def read(cls, kwargs: Mapping[str, Any], call_id: str = "") -> WakeUp | None:
        """Return the wake-up with these arguments, or None if its kind of job is unknown."""
        if kwargs.get("work") not in list(Work):
            return None
        work = Work(kwargs["work"])
        job = Job(work, kwargs["database"], kwargs["tenant"], kwargs["name"], kwargs["queue"])
        hints = Hints(
            since=kwargs.get("since"),
            ids=[int(pk) for pk in kwargs.get("ids", ())],
            lanes=[tuple(lane) for lane in kwargs.get("lanes", ())],
            unblock_from=kwargs.get("unblock_from"),
            searches=kwargs.get("searches", False),
            calls=[NamedCall(*call[:4]) for call in kwargs.get("calls", ())],
        )
        route = tuple(kwargs.get("route", ()))
        return cls(job, kwargs["sent_at"], route, hints.for_job(job), call_id)

    @property
    def kwargs(self) -> dict[str, Any]:
        """The keyword arguments of the task message."""
        return {
            **self.job.address,
            "sent_at": self.sent_at,
            "route": list(self.route),
            "since": self.hints.since,
            "ids": list(self.hints.ids),
            "lanes": [list(lane) for lane in self.hints.lanes[:_MOST_LANES]],
            "unblock_from": self.hints.unblock_from,
            "searches": self.hints.searches,
        }


def jobs_of(consumer: str) -> list[Job]:
    """Return the jobs of a consumer. Those that run tasks have a job for each queue."""
    queues = {""}
    if consumer == TASK_CONSUMER:
        backends = (settings.TASKS[alias] for alias in task_backends())
        queues = {queue for backend in backends for queue in backend.get("QUEUES") or ["default"]}
    elif consumer == DURABLE_CONSUMER:
        queues = set(project_app().amqp.queues)
    return [Job(Work.CONSUMER, name=consumer, queue=queue) for queue in sorted(queues)]


def task_of(job: Job) -> Any:
    """Return the consumer task that the job runs, or None if it runs something else."""
    if job.work is not Work.CONSUMER:
        return None  # A web process wakes only relays, and must not import the tasks.
    from django_outbox.brokers.celery.wakeups.discovery import project_tasks

    return project_tasks().by_consumer.get(job.name)


def has_rate_limit(consumer: str) -> bool:
    """Return whether the consumer is a task with Celery's ``rate_limit``, which counts its wake-ups."""
    return bool(getattr(task_of(Job(Work.CONSUMER, name=consumer)), "rate_limit", None))
