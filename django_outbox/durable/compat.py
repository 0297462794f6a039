"""Every use of an undocumented part of Celery that only durable tasks need.

Each has a canary test in test_durable_compat.py, and ``foundation/libraries/names.py`` lists the names.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from typing import Any, Final
from weakref import WeakSet

from celery.app import trace as celery_trace
from celery.worker import state, strategy
from celery.worker.request import Request
from kombu.utils.imports import symbol_by_name

from django_outbox.brokers.celery.compat import queue_length
from django_outbox.foundation.libraries.guards import needs
from django_outbox.foundation.libraries.names import DURABLE_RUNS

_trace: Final[Any] = celery_trace
_state: Final[Any] = state
_strategy: Final[Any] = strategy
_request: Final[Any] = Request
_has_new_tracer: Final = WeakSet[Any]()


@needs(DURABLE_RUNS)
def has_own_call(task: Any) -> bool:
    """Return whether Celery's tracer would call the task itself, and not its ``run`` method."""
    return bool(_trace.task_has_custom(task, "__call__"))


def renew_tracer(task: Any, hostname: str) -> None:
    """Build the task's tracer again, once, because ``surround()`` has changed the task's class."""
    if task not in _has_new_tracer:
        # Sentry replaces this function in its module.
        task.__trace__ = _trace.build_tracer(task.name, task, hostname=hostname, app=task.app)
        _has_new_tracer.add(task)


def request_for(task: Any, message: Any, eventer: Any = None) -> Any:
    """Return the task's ``Request`` for a message that no broker has delivered."""
    __traceback_hide__ = True
    parts = {}
    if isinstance(message.payload, dict):
        names = "body", "headers", "decoded", "utc"
        parts = dict(zip(names, _strategy.hybrid_to_proto2(message, message.payload), strict=True))
    request = symbol_by_name(task.Request)(
        message, app=task.app, task=task, eventer=eventer, **parts
    )
    _add_steps(request)
    return request


def pool_arguments(request: Any) -> tuple[Any, ...]:
    """Return the arguments that Celery gives to its pool for this request."""
    body = request.body, request.content_type, request.content_encoding
    return request.type, request.id, request.request_dict, *body


def _add_steps(request: Any) -> None:
    """Add the chain and the callbacks, which are in the message's body, to the request's fields."""
    _args, _kwargs, steps = request._payload
    request.request_dict.update(steps or {})


def trace(app: Any, *arguments: Any) -> Any:
    """Call the function of Celery's pool, but for this app's task, and even without a worker."""
    __traceback_hide__ = True
    _name, _id, fields, _body, content_type, _encoding = arguments
    # The call's ``Request`` has already decoded the same body, and so has applied ``accept_content``.
    worker = app.tasks, {content_type}, fields["hostname"]
    return _trace.fast_trace_task(*arguments, _loc=worker)


def has_skipped(traced: Any) -> bool:
    """Return whether ``trace()`` has reported neither a failure nor the running time of a success."""
    has_failed, _, seconds = traced
    return not has_failed and seconds is None


def call_errbacks(backend: Any, request: Any, error: BaseException, traceback: Any) -> None:
    """Call or send the request's error callbacks, without storing a result."""
    __traceback_hide__ = True
    backend._call_task_errbacks(request, error, traceback)


def has_expired(request: Any) -> bool:
    """Return whether the request has expired. Unlike Celery, do not remember its id as revoked."""
    was_revoked = request.id in _state.revoked
    has_expired = bool(_request.maybe_expire(request))
    if not was_revoked:
        _state.revoked.discard(request.id)
    return has_expired


def announce_revoked(request: Any, *, terminated: bool, expired: bool) -> None:
    """Store the result ``REVOKED``, and send its signal and its event, unless that has been done."""
    if not request._already_revoked:
        reason = "expired" if expired else "terminated" if terminated else "revoked"
        _request._announce_revoked(request, reason, terminated, None, expired)


def forget(request: Any) -> None:
    """Remove a request from those that the worker lists as reserved or running."""
    _state.task_ready(request)


def keep_reachable(requests: Iterable[Any]) -> None:
    """Let ``revoke()`` find these requests, after another one with the same id has come or gone."""
    for each in sorted(requests, key=_state.active_requests.__contains__):
        if each in _state.reserved_requests:
            _state.requests[each.id] = each


def strategy_for(
    task: Any, consumer: Any, pool: Any, on_request: Callable[[Any], None]
) -> Callable[..., Any]:
    """Return Celery's own receiver of the task's messages, for this pool and without a rate limit.

    It gives each request that is due to ``on_request``. Celery reads the replaced attributes only while it builds the receiver.
    """
    request_class = type("Request", (_OfStoredCall, symbol_by_name(task.Request)), {})
    with (
        replaced(task, Request=request_class),
        replaced(consumer, pool=pool, disable_rate_limits=True, on_task_request=on_request),
    ):
        receive: Callable[..., Any] = _strategy.default(task, task.app, consumer)
    return receive


class _OfStoredCall:
    """A mixin for the task's ``Request``, which leaves to the row what Celery would decide alone."""

    message: Any

    def __init__(self, message: Any, *args: Any, **kwargs: Any) -> None:
        __traceback_hide__ = True
        parent: Any = super()
        message.held.request = self
        parent.__init__(message, *args, **kwargs)
        _add_steps(self)
        if not message.held.envelope.eta:
            self._eta = None

    def maybe_expire(self) -> bool:
        return has_expired(self)

    def revoked(self) -> bool:
        parent: Any = super()
        if self.message.is_wanted and not has_expired(self):
            return False
        return bool(parent.revoked())

    def _announce_revoked(self, reason: str, terminated: bool, signum: Any, expired: bool) -> None:
        parent: Any = super()
        if terminated:
            parent._announce_revoked(reason, terminated, signum, expired)
        else:
            self.message.held.on_revoked(has_expired=bool(expired))

    def terminate(self, pool: Any, signal: Any = None) -> None:
        parent: Any = super()
        self.message.held.on_terminate(lambda: parent.terminate(pool, signal))


@contextmanager
def replaced(owner: Any, **attributes: Any) -> Iterator[None]:
    """Give the object these attributes during the block."""
    own = {name: vars(owner)[name] for name in attributes if name in vars(owner)}
    vars(owner).update(attributes)
    try:
        yield
    finally:
        vars(owner).update(own)
        for name in attributes.keys() - own.keys():
            vars(owner).pop(name, None)


def is_stopping() -> bool:
    """Return whether a signal has told the worker to stop. The flags are exit codes, which may be 0."""
    return _is_exit_code(_state.should_stop) or _is_exit_code(_state.should_terminate)


def _is_exit_code(flag: object) -> bool:
    return flag is not None and flag is not False


def queues_of(consumer: Any) -> list[str]:
    """Return the names of the queues from which the worker takes messages, if it is connected."""
    reader = consumer and consumer.task_consumer
    return [each.name for each in reader.queues] if reader else []


def order_of_queues(consumer: Any) -> list[str]:
    """Return the names of a worker's queues on Redis, in the order in which it asks for their messages."""
    reader = consumer.task_consumer
    return list(reader.channel._queue_cycle.consume(len(reader.queues)))


def ask_for_messages_only_if(consumer: Any, condition: Callable[[], bool]) -> None:
    """Make a worker on Redis ask for its next message only while the condition holds, until it reconnects."""
    limit = consumer.task_consumer.channel.qos
    has_room = limit.can_consume
    limit.can_consume = lambda: has_room() and condition()


def before_each_ack(reader: Any, hook: Callable[[], None]) -> None:
    """Call ``hook`` before a message is acknowledged on the channel of this consumer of kombu."""
    ack = reader.channel.basic_ack

    def call_hook_and_ack(*args: Any, **kwargs: Any) -> Any:
        hook()
        return ack(*args, **kwargs)

    reader.channel.basic_ack = call_hook_and_ack


def adjust_prefetch_limit(reader: Any, adjust: Callable[[int, bool], int]) -> None:
    """Pass each prefetch limit that Celery sets through ``adjust``, and whether it is the channel's."""
    set_limit = reader.qos

    def set_adjusted_limit(
        prefetch_size: int = 0, prefetch_count: int = 0, apply_global: bool = False
    ) -> Any:
        if prefetch_count:  # 0 means that there is no limit.
            prefetch_count = adjust(prefetch_count, apply_global)
        return set_limit(prefetch_size, prefetch_count, apply_global)

    reader.qos = set_adjusted_limit


def send_prefetch_limit(limit: Any) -> None:
    """Send the worker's prefetch limit to the broker, although Celery has not changed it."""
    if limit.value <= 0xFFFF:  # Above the largest number that AMQP allows, Celery sets no limit.
        limit.callback(prefetch_count=limit.value)


def count_by_priority(connection: Any, queue: str, priority: int) -> tuple[int, int]:
    """Return how many of the queue's messages have a higher priority than this one, and how many the same.

    Only Redis counts by priority. On other brokers, all messages count as having the same.
    """
    if connection.transport.driver_type != "redis":
        return 0, queue_length(connection, queue)
    channel = connection.default_channel
    steps = [each for each in channel.priority_steps if each <= priority]
    *higher, same = (channel.client.llen(channel._q_for_pri(queue, each)) for each in steps)
    return sum(higher), same


def unfinished_jobs(pool: Any) -> int:
    """Return how many jobs of the prefork pool wait for a process, or run in one that still exists."""
    jobs = [each for each in list(pool._pool._cache.values()) if not each.ready()]
    if not jobs:
        return 0
    processes = {each.pid for each in list(pool._pool._pool)}
    return sum(processes.issuperset(each.worker_pids()) for each in jobs)


def pool_size(pool: Any) -> int:
    """Return how many tasks the pool can run at a time. Before Celery 5.7, gevent's counts the running ones."""
    return int(pool._pool.size if pool.is_green else pool.num_processes)


def when_done(job: Any, callback: Callable[[Any], None]) -> None:
    """Call ``callback`` when a job of the thread pool or the gevent pool has ended, in whatever way."""
    if hasattr(job, "link"):
        job.link(callback)
    else:
        job.f.add_done_callback(callback)
