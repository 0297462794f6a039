"""Every use of an undocumented part of Celery, kombu or py-amqp.

Each use has a canary test in tests/unit/test_celery_compat.py, which fails when the library changes.
This module can be imported before Django has its settings.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from typing import Any

from amqp.basic_message import Message as AMQPMessage
from amqp.serialization import dumps
from celery import Task, _state, signals
from celery.fixups.django import DjangoFixup
from celery.utils import log
from celery.worker import state

# The app.


def forget_cached_classes(app: Any) -> None:
    """Clear the cached ``app.amqp`` and ``app.Task``, so that newly set classes take effect."""
    for name in ("amqp", "Task"):
        app.__dict__.pop(name, None)


def for_every_task(app: Any, callback: Callable[[Any], None]) -> None:
    """Call ``callback`` with every task of the app, including those that are registered later.

    Celery has no signal for a new task, and reading ``app.tasks`` would finalize the app too early.
    """
    registry = app._tasks
    if not isinstance(registry, _NotifyingRegistry):
        known = type(registry)
        registry.__class__ = type(known.__name__, (known, _NotifyingRegistry), {})
    registry.on_registered = callback
    for task in registry.values():
        callback(task)


class _NotifyingRegistry(dict[str, Any]):
    on_registered: Callable[[Any], None]

    def __setitem__(self, name: str, task: Any) -> None:
        self.on_registered(task)
        super().__setitem__(name, task)


def import_task_modules(app: Any) -> None:
    """Import the app's task modules as a worker does, but without setting Django up and checking it again."""
    signal: Any = signals.import_modules
    for receiver in signal._live_receivers(app):
        if not isinstance(getattr(receiver, "__self__", None), DjangoFixup):
            receiver(signal=signal, sender=app)
    for module in app.loader.default_modules:
        app.loader.import_task_module(module)


# Tasks.


@contextmanager
def as_current(task: Any, request: Any) -> Iterator[None]:
    """Make ``task`` the current task during the block, and ``request`` its request."""
    untyped: Any = _state
    untyped.push_current_task(task)
    task.request_stack.push(request)
    try:
        yield
    finally:
        task.pop_request()
        untyped.pop_current_task()


def is_overridden(task_class: Any, name: str) -> bool:
    """Return whether a task class has its own version of one of Celery's methods."""
    return getattr(task_class, name) is not getattr(Task, name)


# Messages.


def attach_connection(producer: Any, connection: Any) -> None:
    """Set ``producer.connection`` without opening a channel on the connection."""
    producer.__connection__ = connection


def amqp_properties() -> Iterator[tuple[str, int, Callable[[Any], bytes]]]:
    """Yield the name, flag and encoder of each AMQP message property, in wire order."""
    for position, (name, kind) in enumerate(AMQPMessage.PROPERTIES):
        yield name, 1 << (15 - position), partial(_encode, kind)


def _encode(kind: str, value: Any) -> bytes:
    return dumps(kind, (value,))


def visibility_timeout(connection: Any) -> float:
    """Return the seconds after which the broker redelivers an unacknowledged message, or 0.

    Zero means that the broker has no such timeout.
    """
    channel = connection.transport.Channel
    candidates = (
        connection.transport_options.get("visibility_timeout"),
        getattr(channel, "visibility_timeout", None),  # Redis
        getattr(channel, "default_visibility_timeout", None),  # SQS and others
    )
    return next((each for each in candidates if isinstance(each, int | float) and each), 0)


def redis_client(channel: Any) -> tuple[Any, str]:
    """Return a Redis client that uses the channel's connections, and the prefix of the app's keys.

    The channel's own client adds that prefix only for the commands that kombu uses.
    """
    from redis import Redis

    return Redis(connection_pool=channel.pool), channel.global_keyprefix or ""


def queue_length(connection: Any, queue: str) -> int:
    """Return the number of messages that wait in a queue of the broker."""
    if connection.transport.driver_type != "amqp":
        return int(connection.default_channel._size(queue))
    with connection.channel() as channel:  # An error closes the channel.
        return int(channel.queue_declare(queue, passive=True).message_count)


def replace_retry_cause(retry: Any, text: str) -> None:
    """Make a ``Retry`` show and store ``text`` instead of the exception that caused it."""
    retry.exc, retry.excs, retry.args = None, text, ()


# The worker.


def is_pool_process() -> bool:
    """Return whether this process is a child of the prefork pool."""
    untyped: Any = log
    return untyped.current_process_index() is not None


def is_terminating() -> bool:
    """Return whether the worker was told to shut down without waiting for its tasks."""
    untyped: Any = state
    return bool(untyped.should_terminate)


def guard_consumer(
    consumer: Any,
    on_message: Callable[[Callable[[Any], Any], Any], Any],
    on_decode_error: Callable[[Any, Exception], None],
) -> None:
    """Install callbacks that inspect each message a worker receives before Celery handles it.

    :param consumer: The Celery consumer object that a bootstep receives.
    :param on_message: Called with Celery's own handler and the message.
    :param on_decode_error: Called with the message and the error. It replaces Celery's callback,
        which would acknowledge the message.
    """
    create = consumer.create_task_handler
    consumer.create_task_handler = lambda: partial(on_message, create())
    consumer.on_decode_error = on_decode_error


def reconnect_on_channel_errors(consumer: Any) -> None:
    """Make a Celery worker reconnect to the broker after a channel error instead of exiting."""
    consumer.connection_errors += consumer.channel_errors


def has_rate_limit(consumer: Any, name: str) -> bool:
    """Return whether the worker limits the rate of the task."""
    return not consumer.disable_rate_limits and consumer.task_buckets.get(name) is not None


def drop_rate_limited(consumer: Any, name: str, called: str) -> None:
    """Forget the calls of the task ``called`` that wait in the token bucket of the task ``name``."""
    waiting = consumer.task_buckets[name].contents
    for entry in [each for each in waiting if each[0].type == called]:
        waiting.remove(entry)


def knows_task(consumer: Any, name: str) -> bool:
    """Return whether the worker can run the task."""
    return name in consumer.strategies


class IgnoresStoredSuccess:
    """A ``Request`` mixin that makes Celery redeliver a task whose pool process died.

    Without it, Celery 5.7 acknowledges the message if the result backend has a success under the
    same task id, although that result may belong to another task.
    """

    def _success_was_stored(self) -> bool:
        """Return False, so that Celery 5.7 does not acknowledge the message of a dead process."""
        return False


def running_and_waiting() -> tuple[list[Any], int]:
    """Return the worker's running tasks, and the number of tasks waiting for a free process."""
    from celery.worker import state

    while True:
        # The worker's own thread changes these sets.
        with suppress(RuntimeError):
            running = list(state.active_requests)
            return running, max(len(state.reserved_requests) - len(running), 0)
