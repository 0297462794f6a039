"""Find the queue, the priority and the time limits of a job's wake-ups, without changing the app."""

from __future__ import annotations

from collections.abc import Mapping
from functools import cache
from typing import Any, Final, NamedTuple

from celery.app.routes import Router
from kombu import Queue

from django_outbox.brokers.celery.log import logger
from django_outbox.brokers.celery.names import RELAY_TASK, ROUTING_OPTIONS, WAKE_UP_TASK
from django_outbox.brokers.celery.project import project_app
from django_outbox.brokers.celery.wakeups.jobs import Job, Work, jobs_of, task_of
from django_outbox.conf import outbox_settings
from django_outbox.foundation.logs import class_name, raised_at
from django_outbox.messages.routing import TASK_CONSUMER
from django_outbox.messages.task_kinds import task_kind

#: The seconds for which a handler may take to return after its own time limit has interrupted it.
_GRACE: Final = 3.0


class WakeUpRoute(NamedTuple):
    """Where a wake-up goes, and how long its call may take. Jobs with equal routes share their wake-ups."""

    queue: str
    """It is empty if the queue is unknown."""
    priority: int | None
    soft_time_limit: float | None
    time_limit: float | None
    only_for: str = ""
    """The name of a job that shares its wake-ups with no other."""


class Routing(NamedTuple):
    """A job's route, and the arguments with which ``send_task()`` takes it."""

    route: WakeUpRoute
    options: dict[str, Any]


def routing_of(app: Any, job: Job) -> Routing:
    """Ask the app's routers about the job.

    :raises QueueNotFound: The queue is not in ``task_queues``, and the app does not create missing ones.
    """
    if job.is_durable:
        return _routing_of_calls(app, job)
    conf = app.conf
    task = task_of(job)
    if task is None:
        options = _own_options(app, job)
        name = job.own_route
    else:
        options = _options_of(task)
        name = task.name
    router = router_of(app)
    queues = router.queues
    options = dict(router.route(options, name, (), job.address, task))
    options.setdefault("priority", conf.task_default_priority)
    queue = _queue_name(router, options)
    # Only the broker knows for certain where a routing key leads, and the limits of Django tasks are
    # known only once they are imported.
    is_certain = queue in queues and options.get("routing_key") in (None, queues[queue].routing_key)
    is_alone = not is_certain or job.queue or getattr(task, "rate_limit", None)
    route = WakeUpRoute(
        queue,
        options["priority"],
        options.get("soft_time_limit") or conf.task_soft_time_limit,
        options.get("time_limit") or conf.task_time_limit,
        name if is_alone else "",
    )
    # The header "shadow" names the consumer, so that the worker can apply its rate limit.
    return Routing(route, {**options, "router": _Routed, "task_type": task, "shadow": name})


def _routing_of_calls(app: Any, job: Job) -> Routing:
    """Go straight to the queue that the routers have chosen for the calls of durable tasks."""
    # A queue that is not in the settings may have any definition, so only its workers declare it.
    queue = app.amqp.queues.get(job.queue) or Queue(job.queue, no_declare=True)
    address = {"queue": queue, "exchange": "", "routing_key": "", "exchange_type": "direct"}
    options = {**address, "priority": job.priority or None, "router": _Routed}
    route = WakeUpRoute(job.queue, None, None, None, job.own_route)
    return Routing(route, {**options, "shadow": job.own_route})


def route_of(app: Any, job: Job) -> WakeUpRoute:
    """Return the job's route. If it has none, sending its wake-ups reports why."""
    try:
        return routing_of(app, job).route
    except Exception:  # A router may return anything.
        return WakeUpRoute("", None, None, None, job.own_route)


def queue_of(app: Any, job: Job) -> str:
    """Return the name of the Celery queue to which the job's wake-ups are routed, or "" if unknown."""
    return route_of(app, job).queue


def queue_names(consumer: str = "", task_queue: str = "") -> list[str]:
    """Return the Celery queues that get the wake-ups of a consumer, or of the relay, if they are known.

    With ``task_queue``, only the wake-ups for that queue of Django tasks count.
    """
    try:
        jobs = jobs_of(consumer) if consumer else [Job(Work.RELAY)]
        if task_queue:
            jobs = [Job(Work.CONSUMER, name=consumer, queue=task_queue)]
        return sorted({queue_of(project_app(), job) for job in jobs} - {""})
    except Exception:  # The app cannot be imported.
        return []


def destination_of(task: Any, options: Mapping[str, Any]) -> tuple[str, int | None]:
    """Return the queue and the priority of a call to one of our tasks with these options."""
    router = router_of(task.app)
    routed = router.route({**_options_of(task), **options}, task.name, (), {}, task)
    return _queue_name(router, routed), routed.get("priority")


def router_of(app: Any) -> Any:
    """Return a router that follows the app's routes, but skips those that fail."""
    # A router adds the queues that it meets, and before Celery 5.7 a worker without -Q reads them all.
    queues = app.amqp.Queues(dict(app.amqp.queues))
    return _TolerantRouter(app.amqp.router.routes, queues, app=app)


class _TolerantRouter(Router):
    """Skips a router function that fails, as one does that reads the arguments of a call."""

    def query_router(self, router: Any, task: str, *args: Any, **kwargs: Any) -> Any:
        try:
            route = super().query_router(router, task, *args, **kwargs)
        except Exception as error:
            _log_once(task, class_name(error), raised_at(error))
            return None
        return dict(route) if isinstance(route, Mapping) else route  # Celery removes its "queue".


class _Routed:
    """The router for options that have already been routed."""

    @staticmethod
    def route(options: dict[str, Any], *args: Any) -> dict[str, Any]:
        return options


@cache
def _log_once(name: str, error: str, place: str) -> None:
    logger.warning(
        "A router in task_routes raised %s at %s for %r, so it is skipped. A wake-up has no event and no"
        " positional arguments. Make the router return a queue or None for this name.",
        error,
        place,
        name,
        extra={"event": "router_failed", "error": error},
    )


def _options_of(task: Any) -> dict[str, Any]:
    options = {name: getattr(task, name, None) for name in ROUTING_OPTIONS}
    return {name: value for name, value in options.items() if value is not None}


def _own_options(app: Any, job: Job) -> dict[str, Any]:
    """Return the options for a job that is no consumer task, including those of ``task_annotations``."""
    task_name = RELAY_TASK if job.own_route == RELAY_TASK else WAKE_UP_TASK
    options = _options_of(app.tasks.get(task_name))
    if options.get("priority") == app.conf.task_default_priority:
        options.pop("priority", None)  # It would overrule task_routes.
    if job.work is Work.CONSUMER:
        options |= _time_limits(app, job)
    return options


def _queue_name(router: Any, options: Mapping[str, Any]) -> str:
    if not (options.get("queue") or options.get("exchange")):  # A route may give only a priority.
        default = router.queues[router.app.conf.task_default_queue]
        key = options.get("routing_key")
        if not key or default.exchange.type == "direct":  # Celery then ignores the key.
            return str(default.name)
        options = {"exchange": default.exchange, "routing_key": key}
    if options.get("routing_key") and options.get("exchange"):  # These win over the queue.
        address = getattr(options["exchange"], "name", options["exchange"]), options["routing_key"]
        for known in router.queues.values():
            if (known.exchange.name, known.routing_key) == address:
                return str(known.name)
    return str(getattr(options.get("queue"), "name", ""))


def _time_limits(app: Any, job: Job) -> dict[str, float]:
    """Return Celery's time limits for a function or a Django task, which take effect after its own."""
    from django_outbox.consumers.registry import consumer_named

    timeout = consumer_named(job.name).timeout or outbox_settings().consumers.timeout
    seconds = timeout.total_seconds() if timeout else 0.0
    if job.queue:
        longest = task_kind(TASK_CONSUMER).longest_timeout()
        # A task without a limit of its own gets the project's limit, unless another task needs more.
        usual = app.conf.task_soft_time_limit or app.conf.task_time_limit
        if not seconds and (not usual or usual > longest):
            return {}
        seconds = max(seconds, longest)
    if not seconds:
        return {}
    # A slice takes at most a tenth of the limit.
    soft = 1.2 * seconds + _GRACE
    return {"soft_time_limit": soft, "time_limit": soft + _GRACE}
