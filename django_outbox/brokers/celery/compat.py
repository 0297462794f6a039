"""Every use of an undocumented part of Celery, kombu or py-amqp.

Each use has a canary test in a file named test_celery_compat.py, which fails when the library changes.
``foundation/libraries/names.py`` lists the names. Import them inside the function that needs them, so that a
missing one affects only its feature. This module can be imported before Django has its settings.
"""

from __future__ import annotations

import inspect
import json
import socket
import ssl
import threading
import traceback
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from typing import Any

from celery import Task, _state, current_app, signals, states
from kombu.transport import virtual
from kombu.utils.imports import symbol_by_name

from django_outbox.foundation.libraries.guards import needs, skip
from django_outbox.foundation.libraries.names import (
    ANNOTATIONS,
    BUSY_WORKERS,
    LATE_SUBSCRIPTION,
    MESSAGE_GUARD,
    OWN_QUEUES,
    QUEUE_LENGTHS,
    RATE_LIMITS,
    RECONNECTING,
    REDIS_AND_SQS,
    SHORT_TRACEBACKS,
    STORED_CALLS,
    TASK_DISCOVERY,
    WHOLE_REPORTS,
    WORKER_REPORTS,
    WORKER_STATE,
)

_importing = threading.local()


# The app.


@needs(STORED_CALLS)
def loaded_apps() -> list[Any]:
    """Return all Celery apps of this process."""
    untyped: Any = _state
    return _copy(untyped._get_active_apps())


def forget_cached_classes(app: Any) -> None:
    """Clear the cached ``app.amqp`` and ``app.Task``, so that newly set classes take effect."""
    for name in ("amqp", "Task"):
        app.__dict__.pop(name, None)


@needs(STORED_CALLS)
def task_class(app: Any) -> Any:
    """Return the base class of the app's tasks, or its path."""
    return app.task_cls


def when_spawning(app: Any, reduce: Callable[[], Any]) -> None:
    """Use ``reduce`` instead of ``app.__reduce__`` while billiard pickles the app for a new process."""
    from billiard import context

    untyped: Any = context
    is_spawning = untyped.get_spawning_popen
    app.__reduce_ex__ = lambda protocol: reduce() if is_spawning() else app.__reduce__()


@needs(STORED_CALLS)
def replace_class(app: Any, part: str, extend: Callable[[Any], Any]) -> None:
    """Give ``app.amqp`` or ``app.control`` the class that ``extend`` returns for its present one."""
    cls = extend(symbol_by_name(getattr(app, f"{part}_cls")))
    setattr(app, f"{part}_cls", cls)
    existing = vars(app).get(part)  # In a worker, it knows which queues were selected.
    if existing is not None and type(existing) is not cls:
        existing.__class__ = cls
        vars(existing).pop("send_task_message", None)


@needs(STORED_CALLS)
def for_every_task(app: Any, callback: Callable[[Any], None]) -> None:
    """Call ``callback`` with every task of the app, including those that are registered later.

    Celery has no signal for a new task, and reading ``app.tasks`` would finalize the app too early.
    """
    registry = app._tasks
    if not isinstance(registry, _NotifyingRegistry):
        known = type(registry)
        registry.__class__ = type(known.__name__, (known, _NotifyingRegistry), {})
        registry.on_registered = {}
    registry.on_registered[callback] = None
    for task in registry.values():
        callback(task)


class _NotifyingRegistry(dict[str, Any]):
    on_registered: dict[Callable[[Any], None], None]

    def __setitem__(self, name: str, task: Any) -> None:
        for callback in self.on_registered:
            callback(task)
        super().__setitem__(name, task)


def import_task_modules(app: Any) -> None:
    """Import the app's task modules as a worker does, but without setting Django up and checking it again."""
    _importer_of(app)()


@needs(TASK_DISCOVERY, otherwise=lambda app: partial(_import_with_checks, app))
def _importer_of(app: Any) -> Callable[[], None]:
    from celery.fixups.django import DjangoFixup

    signal: Any = signals.import_modules
    receivers = signal._live_receivers(app)
    import_module = app.loader.import_task_module
    # Only test that it exists. Reading it would cache it before the receivers have run.
    inspect.getattr_static(app.loader, "default_modules")

    def import_all() -> None:
        for receiver in receivers:
            if not isinstance(getattr(receiver, "__self__", None), DjangoFixup):
                receiver(signal=signal, sender=app)
        for module in app.loader.default_modules:
            import_module(module)

    return import_all


def _import_with_checks(app: Any) -> None:
    if not getattr(_importing, "is_on", False):  # The checks import the task modules too.
        _importing.is_on = True
        try:
            app.loader.import_default_modules()
        finally:
            _importing.is_on = False


# Tasks.


@contextmanager
def as_current(task: Any, request: Any) -> Iterator[None]:
    """Make ``task`` the current task during the block, and ``request`` its request."""
    untyped: Any = _state
    untyped._task_stack.push(task)
    task.request_stack.push(request)
    try:
        yield
    finally:
        task.pop_request()
        untyped._task_stack.pop()


@needs(ANNOTATIONS, otherwise=lambda: lambda *_: ())
def annotation_resolver() -> Callable[[Any, Any], Any]:
    """Return the function that yields those of an app's annotations that apply to a task."""
    from celery.app.annotations import resolve_all

    return resolve_all


def is_overridden(task_class: Any, name: str) -> bool:
    """Return whether a task class has its own version of one of Celery's methods."""
    return getattr(task_class, name) is not getattr(Task, name)


def uses_pydantic(run: Any) -> bool:
    """Return whether this is the ``run`` of a task with ``pydantic=True``, an option that is not stored."""

    def is_wrapper(function: Any) -> bool:
        code = getattr(function, "__code__", None)
        return code is not None and code.co_qualname.startswith("pydantic_wrapper.")

    return is_wrapper(inspect.unwrap(run, stop=is_wrapper))


# Messages.


def attach_connection(producer: Any, connection: Any) -> None:
    """Set ``producer.connection`` without opening a channel on the connection."""
    producer.__connection__ = connection


def amqp_properties() -> Iterator[tuple[str, int, Callable[[Any], bytes]]]:
    """Yield the name, flag and encoder of each AMQP message property, in wire order."""
    from amqp.basic_message import Message as AMQPMessage
    from amqp.serialization import dumps

    def encode(kind: str, value: Any) -> bytes:
        return dumps(kind, (value,))

    for position, (name, kind) in enumerate(AMQPMessage.PROPERTIES):
        yield name, 1 << (15 - position), partial(encode, kind)


def amqp_tls_context(options: dict[str, Any]) -> ssl.SSLContext:
    """Return the context that py-amqp creates for this value of ``broker_use_ssl``, without connecting."""
    from amqp.transport import SSLTransport

    transport: Any = SSLTransport("localhost")
    with socket.socket() as plain, transport._wrap_socket(plain, **options) as wrapped:
        context: ssl.SSLContext = wrapped.context
    return context


@needs(REDIS_AND_SQS)
def redis_client(channel: Any) -> tuple[Any, str]:
    """Return a Redis client that uses the channel's connections, and the prefix of the app's keys.

    The channel's own client adds that prefix only for the commands that kombu uses.
    """
    from redis import Redis

    return Redis(connection_pool=channel.pool), channel.global_keyprefix or ""


@needs(QUEUE_LENGTHS)
def queue_length(connection: Any, queue: str) -> int:
    """Return the number of messages that wait in a queue of the broker."""
    # On Redis, a passive queue_declare() finds no queue if the app has a global_keyprefix.
    if connection.transport.driver_type != "amqp":
        return int(connection.default_channel._size(queue))
    with connection.channel() as channel:  # An error closes the channel.
        return int(channel.queue_declare(queue, passive=True).message_count)


def pushes_to_workers(connection: Any, queue: str) -> bool:
    """Return whether the broker sends this queue's messages to a worker that has not asked for each."""
    if connection.transport.driver_type != "amqp":
        return False
    with connection.channel() as channel:
        return bool(channel.queue_declare(queue, passive=True).consumer_count)


@needs(QUEUE_LENGTHS)
def messages_ahead(connection: Any, queue: str, priority: int | None) -> int:
    """Return how many waiting messages a worker is known to take before a new one of this priority."""
    driver = connection.transport.driver_type
    if driver == "redis":
        channel = connection.default_channel
        steps = [each for each in channel.priority_steps if each <= (priority or 0)]
        return sum(channel.client.llen(channel._q_for_pri(queue, each)) for each in steps)
    if driver == "amqp" and priority:  # RabbitMQ does not count by priority.
        with connection.channel() as channel:
            _, length, readers = channel.queue_declare(queue, passive=True)
        return 0 if readers else int(length)
    return queue_length(connection, queue)


def replace_retry_cause(retry: Any, text: str) -> None:
    """Make a ``Retry`` show and store ``text`` instead of the exception that caused it."""
    retry.exc, retry.excs, retry.args = None, text, ()


# The worker.


@needs(WORKER_STATE, otherwise=lambda: False)
def is_pool_process() -> bool:
    """Return whether this process is a child of the prefork pool."""
    from celery.utils import log

    untyped: Any = log
    return untyped.current_process_index() is not None


@needs(WORKER_STATE, otherwise=lambda: False)
def has_exit_signal() -> bool:
    """Return whether a signal has told this process of the prefork pool to exit."""
    from billiard import common

    untyped: Any = common
    return bool(untyped._should_have_exited[0])


def is_from_cold_shutdown(error: BaseException) -> bool:
    """Return whether Celery's signal handler has raised this inside a task, as it does in the solo pool."""
    frames = traceback.walk_tb(error.__traceback__)
    return any(frame.f_code.co_name == "on_cold_shutdown" for frame, _ in frames)


@needs(MESSAGE_GUARD, otherwise=skip)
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


@needs(OWN_QUEUES, otherwise=lambda _, message: str(message.delivery_info.get("routing_key")))
def queue_of_message(consumer: Any, message: Any) -> str:
    """Return the name of the RabbitMQ queue that has delivered a message, which AMQP does not report."""
    delivery = message.delivery_info
    for name, tag in consumer.task_consumer._active_tags.items():
        if tag == delivery.get("consumer_tag"):
            return str(name)
    return str(delivery.get("routing_key"))  # The worker has just stopped reading the queue.


@needs(OWN_QUEUES, otherwise=lambda consumer, name: consumer.cancel_task_queue(name))
def skip_queue(consumer: Any, name: str) -> None:
    """Keep a worker from reading a queue until it connects again."""
    consumer.task_consumer.cancel_by_queue(name)


@needs(RECONNECTING, otherwise=skip)
def reconnect_on_channel_errors(consumer: Any) -> None:
    """Make a Celery worker reconnect to the broker after a channel error instead of exiting."""
    consumer.connection_errors += consumer.channel_errors


@needs(RECONNECTING, otherwise=lambda _: ())
def connection_errors(consumer: Any) -> tuple[type[Exception], ...]:
    """Return the errors after which the worker reconnects to the broker."""
    return tuple(consumer.connection_errors)


@needs(RATE_LIMITS, otherwise=lambda *_: False)
def has_rate_limit(consumer: Any, name: str) -> bool:
    """Return whether the worker limits the rate of the task."""
    return not consumer.disable_rate_limits and consumer.task_buckets.get(name) is not None


@needs(RATE_LIMITS, otherwise=skip)
def drop_rate_limited(consumer: Any, name: str, called: str) -> None:
    """Forget the calls of the task ``called`` that wait in the token bucket of the task ``name``."""
    waiting = consumer.task_buckets[name].contents
    for entry in [each for each in waiting if each[0].type == called]:
        waiting.remove(entry)


@needs(MESSAGE_GUARD, otherwise=lambda consumer, name: name in consumer.app.tasks)
def knows_task(consumer: Any, name: str) -> bool:
    """Return whether the worker can run the task."""
    return name in consumer.strategies


def _copy(items: Iterable[Any]) -> list[Any]:
    while True:
        with suppress(RuntimeError):  # The worker's own thread is changing the collection.
            return list(items)


@needs(BUSY_WORKERS, otherwise=list)
def running() -> list[Any]:
    """Return the worker's running requests."""
    from celery.worker import state

    return _copy(state.active_requests)


@needs(BUSY_WORKERS, otherwise=list)
def prefetched() -> list[Any]:
    """Return the worker's requests that wait for a free process."""
    from celery.worker import state

    return [each for each in _copy(state.reserved_requests) if each not in state.active_requests]


# Brokers that kombu emulates, such as Redis and SQS.


@needs(REDIS_AND_SQS)
def reaches_no_queue(channel: Any, exchange: str, routing_key: str) -> bool:
    """Return whether kombu would silently drop a message, because no queue is bound to its key.

    The result is False for a fanout exchange, whose subscribers kombu cannot list.
    """
    if not isinstance(channel, virtual.Channel):
        return False
    untyped: Any = channel
    kind = untyped.typeof(exchange)
    if kind.type == "fanout":
        return False
    try:
        return not kind.lookup(untyped.get_table(exchange), exchange, routing_key, None)
    except KeyError:  # The exchange was never declared.
        return True


@needs(REDIS_AND_SQS)
def forget_declarations(connection: Any) -> None:
    """Make kombu write the bindings to Redis again when their queues are next declared."""
    connection.declared_entities.clear()
    connection.transport.state.clear()


@needs(REDIS_AND_SQS)
def sentinel_master(connection: Any) -> str | None:
    """Ask Sentinel for the master's address, and close idle connections to a former master.

    Return None during a failover, and an empty string if the broker does not use Sentinel.
    """
    if connection.transport.driver_type != "redis":
        return ""
    pool = connection.default_channel.pool
    if not hasattr(pool, "sentinel_manager"):
        return ""
    address = pool.get_master_address()
    # The Sentinel that has just answered is the first one.
    state = pool.sentinel_manager.sentinels[0].sentinel_master(pool.service_name)
    return None if "failover_in_progress" in state["flags"] else str(address)


# Results.


@needs(LATE_SUBSCRIPTION, otherwise=skip)
def for_every_backend(app: Any, callback: Callable[[Any], None]) -> None:
    """Call ``callback`` with each result backend that the app creates, which is one for each thread."""
    create = app._get_backend

    def get_backend() -> Any:
        backend = create()
        callback(backend)
        return backend

    app._get_backend = get_backend
    if app._backend is not None:
        callback(app._backend)


def function_of(task: Any) -> Any:
    """Return the task's function, without the wrappers that ``autoretry_for`` and ``pydantic`` add."""
    run = getattr(task, "_orig_run", task.run)
    return run.__wrapped__ if uses_pydantic(run) else run


def subscribe_late(backend: Any) -> None:
    """Make a Redis result backend subscribe to a result only when somebody waits for results.

    Celery subscribes when a task is called, so the call would hang and fail while Redis is down.
    """
    consumer = getattr(backend, "result_consumer", None)
    if hasattr(consumer, "subscribed_to") and not isinstance(consumer, _SubscribesLate):
        untyped: Any = consumer
        known = type(untyped)
        untyped.__class__ = type(known.__name__, (_SubscribesLate, known), {})
        untyped.wanted, untyped.subscribing = set(), threading.RLock()


class _SubscribesLate:
    """A mixin for the ``ResultConsumer`` of the Redis result backend."""

    backend: Any
    subscribed_to: set[bytes]
    on_state_change: Any
    wanted: set[str]
    subscribing: Any

    def consume_from(self, task_id: str) -> None:
        self.wanted.add(task_id)

    def cancel_for(self, task_id: str) -> None:
        self.wanted.discard(task_id)
        # Celery calls this whenever an AsyncResult is deleted, and 5.5 would always contact Redis.
        if self.backend.get_key_for_task(task_id) in self.subscribed_to:
            parent: Any = super()
            parent.cancel_for(task_id)

    def on_wait_for_pending(self, result: Any, **kwargs: Any) -> Any:
        self._subscribe()  # Celery then reads the results that it has missed.
        parent: Any = super()
        return parent.on_wait_for_pending(result, **kwargs)

    def drain_events(self, timeout: float | None = None) -> Any:
        # Under gevent, a background loop calls this method to serve AsyncResult.then().
        for task_id in self._subscribe():
            meta = self.backend.get_task_meta(task_id)
            if meta["status"] in states.READY_STATES:
                self.on_state_change(meta, None)
        parent: Any = super()
        return parent.drain_events(timeout=timeout)

    def _subscribe(self) -> set[str]:
        parent: Any = super()
        with self.subscribing:
            task_ids = self.wanted.copy()
            for task_id in task_ids:
                parent.consume_from(task_id)
                self.wanted.discard(task_id)
        return task_ids


# Waiting and unacknowledged messages.


def unacknowledged_on_redis(channel: Any, before: float, most: int) -> Iterator[dict[str, Any]]:
    """Yield up to ``most`` messages that workers took before a Unix time, and have not acknowledged."""
    client, prefix = redis_client(channel)
    tags = client.zrangebyscore(prefix + channel.unacked_index_key, 0, before, start=0, num=most)
    for entry in client.hmget(prefix + channel.unacked_key, tags) if tags else ():
        if entry:
            yield json.loads(entry)[0]


@needs(WORKER_REPORTS, otherwise=lambda consumer: set(consumer.app.amqp.queues))
def consumed_queues(consumer: Any) -> set[str]:
    """Return the names of the queues that a connected worker is reading now."""
    while True:
        with suppress(RuntimeError):  # The worker's own thread changes them.
            return {each.name for each in getattr(consumer.task_consumer, "queues", ())}


@needs(WORKER_REPORTS, otherwise=lambda _: {})
def held_messages(consumer: Any) -> dict[str, Any]:
    """Return the unacknowledged messages of a worker on Redis by delivery tag, or {} on other brokers."""
    channel = getattr(consumer.task_consumer, "channel", None)
    if not hasattr(channel, "unacked_key"):
        return {}
    untyped: Any = channel
    held = _copy(untyped.qos._delivered.items())
    return {tag: message for tag, message in held if not message.acknowledged}


@needs(QUEUE_LENGTHS, otherwise=lambda: current_app)
def current_app_itself() -> Any:
    """Return this thread's current app. The proxy ``current_app`` is another app in another thread."""
    untyped: Any = current_app
    return untyped._get_current_object()


def guard_forks(task_pool: Any, guard: Callable[..., None]) -> None:
    """Make a prefork pool that has not started call ``guard(fork, retry)`` whenever it needs processes.

    In the event loop, the guard may call ``retry`` later instead of ``fork`` now. Elsewhere, it is None.
    """

    def guarded(base: Any) -> type:
        exit_codes: list[int] = []  # They count towards billiard's limit of restarts.

        def create(pool: Any, index: int) -> None:
            guard(lambda: base._create_worker_process(pool, index), None)

        def repopulate(pool: Any, new_codes: list[int]) -> None:
            def fork() -> None:
                codes, exit_codes[:] = exit_codes[:], []
                base._repopulate_pool(pool, codes)

            if len(pool._pool) < pool._processes:
                exit_codes.extend(new_codes)
                guard(fork, None if pool.threads else pool.maintain_pool)

        methods = {"_create_worker_process": create, "_repopulate_pool": repopulate}
        return type(base.__name__, (base,), methods)

    if hasattr(task_pool, "BlockingPool"):
        task_pool.Pool, task_pool.BlockingPool = map(
            guarded, (task_pool.Pool, task_pool.BlockingPool)
        )


@needs(WHOLE_REPORTS, otherwise=skip)
def read_whole_reports(task_pool: Any, seconds: float) -> None:
    """Make a prefork pool that has not started wait up to ``seconds`` for each part of a process's report."""
    from multiprocessing.connection import wait

    if not hasattr(task_pool, "BlockingPool"):
        return
    pool, handler = task_pool.Pool, task_pool.Pool.ResultHandler
    read_in_parts = handler._recv_message

    def read(self: Any, add_reader: Any, fd: int, *args: Any) -> Iterator[None]:
        for _ in read_in_parts(self, add_reader, fd, *args):
            if not wait([fd], seconds):
                yield

    patient = type(handler.__name__, (handler,), {"_recv_message": read})
    task_pool.Pool = type(pool.__name__, (pool,), {"ResultHandler": patient})


@needs(SHORT_TRACEBACKS, otherwise=skip)
def pickle_for_pool(cls: type, reduce: Callable[[Any], Any]) -> None:
    """Use ``reduce`` for instances of the class, but only in what the processes of a pool send each other."""
    symbol_by_name("billiard.reduction:register")(cls, reduce)


@needs(WORKER_REPORTS, otherwise=lambda _: "")
def pool_name(worker: Any) -> str:
    """Return the kind of the worker's pool, such as ``prefork``."""
    return str(worker.pool_cls.__module__.rpartition(".")[2])
