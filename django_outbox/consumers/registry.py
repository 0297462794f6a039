"""The ``@consumer`` decorator and the registry of declared consumers.

The registry is filled when the ``consumers.py`` modules are imported, without using the database,
the settings or a broker. An invalid declaration raises an error immediately. A name that is used
twice is reported by a system check, and raises an error when it is looked up. Two handlers with one
name would share their inbox rows and skip each other's messages.
"""

from __future__ import annotations

import inspect
from annotationlib import Format
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from datetime import timedelta
from enum import StrEnum
from functools import lru_cache, partial
from importlib.util import find_spec
from typing import Any, overload

from django.apps import apps
from django.db import connections

from django_outbox.conf import celery_app_path
from django_outbox.consumers.hooks import hooks
from django_outbox.consumers.options import AttemptOptions, Exceptions, Reaction
from django_outbox.consumers.retry_schedules import Schedule
from django_outbox.event_types.adapters import instance_reader
from django_outbox.event_types.instances import typed_message
from django_outbox.event_types.registry import event_types_of
from django_outbox.exceptions import ImproperlyConfiguredOutbox, UnknownConsumer
from django_outbox.messages import Message, TypedMessage
from django_outbox.messages.received import ReceivedMessage
from django_outbox.messages.routing import (
    DURABLE_CONSUMER,
    TASK_CONSUMER,
    TASK_CONSUMERS,
    pattern_regex,
    subscribes,
)

#: A function that takes a Message, or a list of them for a batch consumer. Its return value is
#: ignored.
type Handler = Callable[[Any], object]

#: The size of the column ``ProcessedMessage.consumer``.
MAX_NAME = 100
#: The consumer that runs ``on_give_up`` has the name of its consumer, followed by this. It is stored.
REACTION_SUFFIX = ".on_give_up"
_ASYNC = (
    "the handler is async, but a Django transaction cannot span an await. Write a regular"
    " function, and use asgiref.sync.async_to_sync to call async code from it."
)
_GENERATOR = "the handler is a generator, so its code would never run. Write a regular function."


class EarlyReturn(Exception):
    """Ends a handler as if it had returned, so that its changes are committed."""


class InvalidConsumer(ImproperlyConfiguredOutbox):
    """A consumer's declaration is invalid, so the consumer was not registered.

    ``problem`` is the text without the mention of ``@consumer``, which a Celery task does not use.
    """

    def __init__(self, name: str, problem: str) -> None:
        super().__init__(name, problem)
        self.name = name
        self.problem = problem

    def __str__(self) -> str:
        return f"@consumer(name={self.name!r}): {self.problem}"


class Mode(StrEnum):
    """The values of the ``mode`` option, which decides when a message is recorded as processed."""

    TRANSACTIONAL = "transactional"
    """Record the message in the handler's transaction, so that its changes happen exactly once."""
    SEEN = "seen"
    """Record the message after the handler has returned, and run the handler without a transaction.

    The handler may run more than once. Use this mode for handlers that are idempotent or that call
    other systems.
    """


@dataclass(frozen=True, slots=True, kw_only=True, eq=False)
class Consumer:
    """A handler together with its name, its topics and its options, as declared by ``@consumer``.

    The inbox records processed messages under the name, so keep the name when you move the code.
    Instances are compared by identity, because they are looked up for every message and comparing
    all fields would be slow.
    """

    name: str
    patterns: tuple[str, ...] = ()
    """The topic patterns. As in AMQP, ``*`` matches one word and ``#`` any number of words."""
    handler: Handler = field(repr=False)
    mode: Mode = Mode.TRANSACTIONAL
    drop_stale: bool = False
    """Whether to skip a message unless its sequence is the highest so far for its aggregate."""
    max_attempts: int | None = None
    """How many times a message is tried before it is dead-lettered. If None, it is one more than the
    number of delays in ``retry``, or else ``OUTBOX["CONSUMERS"]["MAX_ATTEMPTS"]``.
    """
    retry: tuple[timedelta, ...] = ()
    """The delay after each failed attempt. If empty, the delays of ``OUTBOX["CONSUMERS"]`` apply."""
    batch: int | None = None
    """The maximum size of the list that the handler receives. If None, it receives one message."""
    database: str | None = None
    """The database alias for the inbox row and the transaction. If None, the routers choose it."""
    open: bool = True
    """Whether the payload's encrypted fields are decrypted before the handler is called."""
    timeout: timedelta | None = None
    """The time limit for one call. If None, it is ``OUTBOX["CONSUMERS"]["TIMEOUT"]``."""
    retry_on: Exceptions | None = None
    """The exceptions of the handler that are retried. If None, all are."""
    fail_on: Exceptions | None = None
    """The exceptions of the handler that dead-letter the message at once."""
    on_dead_letter: Callable[[Message, str], object] | None = field(default=None, repr=False)
    """A function that is called with the message and the reason before the message is dead-lettered
    by a worker. It may be called more than once for the same message. If it raises a database error
    because the consumer's database is down, the worker waits and calls it again.
    """
    keeps_inbox: bool = False
    """Whether the handler detects duplicates and writes the inbox row itself.

    The handler can then return a ``Processed``, for example to report a duplicate. Only a project's
    own ``Consumer`` sets this.
    """
    prepare: Callable[[Message], object] | None = field(default=None, repr=False)
    """A function that the database transport calls for each claimed message before it handles any.

    The built-in consumer that runs Django tasks decodes its messages there, because doing the same
    work for many messages in a row is faster than doing it between transactions. The
    function must not raise or use the database.
    """
    options_of: Callable[[Message], AttemptOptions] | None = field(default=None, repr=False)
    """A function that returns the options for the attempts of one message.

    The built-in consumer that runs Django tasks uses it to give each task its own options. The
    function must not raise or use the database.
    """
    options_loader: Callable[[Message], Callable[[], object] | None] | None = field(
        default=None, repr=False
    )
    """A function that returns None if ``options_of`` knows the deployed options for a message.

    Otherwise, it returns a function that imports the code which declares them. Neither may raise.
    """
    attempt_class: Callable[..., Any] | None = field(default=None, repr=False)
    """The subclass of ``Attempt`` that runs a Django task or a Celery task, or None for a function."""
    is_celery_task: bool = False
    """Whether this stands for a Celery task, which ``outbox_consume`` runs only if it is named."""
    task_name: str = field(default="", repr=False, kw_only=True)
    """The name of that Celery task, which differs from ``name`` if it has a ``consumer_name``."""
    may_run_long: bool = field(default=False, repr=False)
    """Whether a call may outlast ``CONSUMER_TIMEOUT``, as that of a durable Celery task may."""
    _options: AttemptOptions = field(init=False, repr=False)
    outage_on: Exceptions | None = None
    """The exceptions of the handler which mean that the service that it calls is down."""
    has_outages_by_topic: bool = field(default=False, repr=False)
    """Whether an outage concerns only the messages of one topic, as it does for Django tasks."""
    on_give_up: Reaction | str | None = field(default=None, repr=False)
    """The function that reacts to each dead letter of the database transport, exactly once."""
    event_classes: tuple[type[Any], ...] = ()
    """The event classes that the consumer subscribes to, or nothing if it subscribes to topics.

    The handler then receives a ``TypedMessage``, whose ``event`` is an instance of one of these
    classes.
    """
    max_concurrency: int | None = None
    """How many calls of the handler may run at once, in all workers together."""
    max_rate: str | float | None = None
    """How often a call of the handler may start in all workers together, such as ``"5/s"``."""
    reacts_for: Consumer | None = field(default=None, repr=False, kw_only=True)
    """The consumer whose ``on_give_up`` function this one runs."""

    def __post_init__(self) -> None:
        retry = None if self.retry == () else self.retry
        options = _options(
            self.name,
            max_attempts=self.max_attempts,
            retry=retry,
            timeout=self.timeout,
            retry_on=self.retry_on,
            fail_on=self.fail_on,
            outage_on=self.outage_on,
            on_give_up=self.on_give_up,
            max_concurrency=self.max_concurrency,
            max_rate=self.max_rate,
        )
        object.__setattr__(self, "retry", options.retry)
        object.__setattr__(self, "timeout", options.timeout)
        object.__setattr__(self, "_options", options)
        problem = next(_problems(self), None)
        if problem is not None:
            raise InvalidConsumer(self.name, problem)

    @property
    def is_durable(self) -> bool:
        """Whether it is for the calls of durable tasks."""
        return self.name == DURABLE_CONSUMER

    @property
    def is_django_task(self) -> bool:
        """Whether it is for the calls of Django tasks."""
        return self.name == TASK_CONSUMER

    @property
    def runs_tasks(self) -> bool:
        """Whether it is for the calls of Django tasks or durable tasks."""
        return self.name in TASK_CONSUMERS

    def with_handler(self, handler: Handler) -> Consumer:
        """Return a copy with another handler. Unlike ``replace()``, it does not check the options again."""
        other = object.__new__(type(self))
        for name in self.__slots__:
            object.__setattr__(other, name, getattr(self, name))
        object.__setattr__(other, "handler", handler)
        return other

    def call(self, argument: Any) -> None:
        """Call the handler with ``argument``, which is a message or, for a batch, a list of them.

        If the consumer subscribes to event classes, each message is first converted to a
        ``TypedMessage``. Raise ``ImproperlyConfiguredOutbox`` if the handler returns a coroutine or a
        generator, which a decorator can hide from the checks.
        """
        if self.event_classes and self.batch:
            argument = [typed_message(message, *self.event_classes) for message in argument]
        elif self.event_classes:
            argument = typed_message(argument, *self.event_classes)
        try:
            returned = self.handler(argument)
        except EarlyReturn:
            return
        if returned is not None and (problem := _why_not_run(returned, argument)):
            raise ImproperlyConfiguredOutbox(f"@consumer(name={self.name!r}): {problem}")

    def options_for(self, message: Message | None) -> AttemptOptions:
        """Return the options that apply to the message, or with None, the consumer's own."""
        if self.options_of is None or message is None:
            return self._options
        return self.options_of(message)

    def outage_topic(self, message: Message) -> str:
        """Return the topic that an outage of this message concerns, or "" for all of the consumer's."""
        return message.topic if self.has_outages_by_topic else ""

    def handles(self, topic: str) -> bool:
        """Return whether any of the consumer's patterns matches the topic."""
        return any(subscribes(pattern, topic) for pattern in self.patterns)

    def accepts(self, message: Message) -> bool:
        """Return whether the consumer runs its delivery of this message, which was loaded from the outbox.

        A task needs no patterns for an event that names it. A plain call of a task, as from
        ``send_task()``, has the consumer's name as its topic.
        """
        is_named = not self.patterns or message.topic == self.name
        if is_named and (self.is_celery_task or isinstance(message, ReceivedMessage)):
            return True
        return self.handles(message.topic)


def _why_not_run(returned: object, argument: object) -> str:
    """Return the problem if a handler has returned its code instead of running it, or else ""."""
    if inspect.iscoroutine(returned):
        returned.close()
        return _ASYNC
    if inspect.isasyncgen(returned):
        return _ASYNC
    # A handler that has run can return a generator too, such as an expression or a queryset's iterator.
    if not inspect.isgenerator(returned) or returned.gi_code.co_name == "<genexpr>":
        return ""
    has_message = any(each is argument for each in inspect.getgeneratorlocals(returned).values())
    is_unstarted = inspect.getgeneratorstate(returned) == inspect.GEN_CREATED
    return _GENERATOR if has_message and is_unstarted else ""


_registered: dict[str, list[Consumer]] = {}


def _consumers_by_name() -> dict[str, list[Consumer]]:
    """Return the consumers by name, including the Celery tasks that get deliveries."""
    if not (apps.ready and celery_app_path() and find_spec("celery")):
        return _registered
    by_name = dict(_registered)
    for task in hooks.task_consumers():
        by_name[task.name] = [*by_name.get(task.name, ()), task]
    return by_name


@overload
def consumer[F: Handler](
    *patterns: str,
    name: str,
    mode: Mode | str = ...,
    drop_stale: bool = ...,
    max_attempts: int | None = ...,
    retry: Schedule | None = ...,
    batch: int | None = ...,
    database: str | None = ...,
    open: bool = ...,
    timeout: float | timedelta | None = ...,
    retry_on: Exceptions | None = ...,
    fail_on: Exceptions | None = ...,
    outage_on: Exceptions | None = ...,
    on_give_up: Reaction | str | None = ...,
    max_concurrency: int | None = ...,
    max_rate: str | float | None = ...,
) -> Callable[[F], F]: ...


@overload
def consumer[E, R](
    event_class: type[E],
    /,
    *,
    name: str,
    mode: Mode | str = ...,
    drop_stale: bool = ...,
    max_attempts: int | None = ...,
    retry: Schedule | None = ...,
    batch: None = ...,
    database: str | None = ...,
    open: bool = ...,
    timeout: float | timedelta | None = ...,
    retry_on: Exceptions | None = ...,
    fail_on: Exceptions | None = ...,
    outage_on: Exceptions | None = ...,
    on_give_up: Reaction | str | None = ...,
    max_concurrency: int | None = ...,
    max_rate: str | float | None = ...,
) -> Callable[[Callable[[TypedMessage[E]], R]], Callable[[TypedMessage[E]], R]]: ...


@overload
def consumer[E, R](
    event_class: type[E],
    /,
    *,
    name: str,
    mode: Mode | str = ...,
    drop_stale: bool = ...,
    max_attempts: int | None = ...,
    retry: Schedule | None = ...,
    batch: int,
    database: str | None = ...,
    open: bool = ...,
    timeout: float | timedelta | None = ...,
    retry_on: Exceptions | None = ...,
    fail_on: Exceptions | None = ...,
    outage_on: Exceptions | None = ...,
    on_give_up: Reaction | str | None = ...,
    max_concurrency: int | None = ...,
    max_rate: str | float | None = ...,
) -> Callable[[Callable[[list[TypedMessage[E]]], R]], Callable[[list[TypedMessage[E]]], R]]: ...


@overload
def consumer[F: Handler](
    first: type[Any],
    second: type[Any],
    /,
    *more: type[Any],
    name: str,
    mode: Mode | str = ...,
    drop_stale: bool = ...,
    max_attempts: int | None = ...,
    retry: Schedule | None = ...,
    batch: int | None = ...,
    database: str | None = ...,
    open: bool = ...,
    timeout: float | timedelta | None = ...,
    retry_on: Exceptions | None = ...,
    fail_on: Exceptions | None = ...,
    outage_on: Exceptions | None = ...,
    on_give_up: Reaction | str | None = ...,
    max_concurrency: int | None = ...,
    max_rate: str | float | None = ...,
) -> Callable[[F], F]: ...


def consumer(
    *patterns: str | type[Any],
    name: str,
    mode: Mode | str = Mode.TRANSACTIONAL,
    drop_stale: bool = False,
    max_attempts: int | None = None,
    retry: Schedule | None = None,
    batch: int | None = None,
    database: str | None = None,
    open: bool = True,  # noqa: A002 - the released name of the option
    timeout: float | timedelta | None = None,
    retry_on: Exceptions | None = None,
    fail_on: Exceptions | None = None,
    outage_on: Exceptions | None = None,
    on_give_up: Reaction | str | None = None,
    max_concurrency: int | None = None,
    max_rate: str | float | None = None,
) -> Callable[[Any], Any]:
    """Register the decorated function as a consumer of the given topics.

    The function receives a ``Message``. It is returned unchanged, so tests can call it directly. If
    a topic has several consumers, each of them processes every message independently.

    :param patterns: One or more topic patterns, in which ``*`` matches one word and ``#`` matches
        any number of words. Alternatively, pass classes that are registered with ``@event_type``.
        The function then receives a ``TypedMessage``, whose ``event`` is an instance of the class.
    :param name: A unique name of up to 100 characters, under which the inbox records processed
        messages. If you change it, redelivered messages are processed a second time.
    :param mode: With ``"transactional"`` (the default), the function runs in the transaction that
        records the message, so its database changes happen exactly once. With ``"seen"``, the
        function runs without a transaction, and may run more than once for the same message.
    :param drop_stale: If true, skip a message whose ``sequence`` is not higher than the highest one
        that this consumer has seen for the same aggregate, unless it is another topic's event of that
        change. Requires the transactional mode.
    :param max_attempts: How many times a message is tried before it is dead-lettered, from 1 to
        32,000. The default is one more than the number of delays in ``retry``, or else
        ``OUTBOX["CONSUMERS"]["MAX_ATTEMPTS"]``.
    :param retry: The delays between the attempts, as a list of seconds or ``timedelta`` objects of
        up to 30 days each. Each delay is extended by a random amount of up to 10%. If
        ``max_attempts`` allows more retries than the list has, the last delay repeats. The default
        is the exponential backoff of ``OUTBOX["CONSUMERS"]``.
    :param batch: If set, the function receives a list of up to this many messages, which are
        processed in one transaction. Requires the transactional mode. After a failure or a time limit,
        the batch is split until the message that caused it is found, and ``on_give_up`` gets only that
        one. If an operator stops one message, the others are rolled back and handled again.
    :param database: The alias of the database for the inbox row and the transaction. It must be the
        database that the function writes to. By default, the database routers choose it.
    :param open: If true (the default), the payload's encrypted fields are decrypted before the
        function is called. If false, the function receives them still encrypted.
    :param timeout: The time limit for one call of the function, in seconds or as a ``timedelta``.
        A call that exceeds it is interrupted and rolled back, and counts as a failed attempt. The
        default is ``OUTBOX["CONSUMERS"]["TIMEOUT"]``.
    :param retry_on: An exception class or a list of them. If it is set, any other exception from the
        function dead-letters the message at once. Outages, crashes and time limits are still retried.
    :param fail_on: The exceptions that dead-letter the message at once. If both options name a base
        class of an exception, the nearer one decides.
    :param outage_on: The exceptions which mean that the service that the function calls is down. They
        count no attempt unless other messages succeed meanwhile. On the database transport, the
        consumer waits after three of them in a row, and tries one message now and then.
    :param on_give_up: A function that is called with the message and its ``Cause`` each time a message
        becomes a dead letter. Its database changes happen exactly once. It needs the database transport.
        It gets the attempts of ``OUTBOX["CONSUMERS"]`` and no limits. You can pause it like a consumer,
        but you cannot replay it or interrupt it with ``outbox_stop``.
    :param max_concurrency: How many calls may run at once, in all workers together. It needs the
        database transport.
    :param max_rate: How often a call may start, in all workers together: ``"5/s"``, ``"100/m"`` or
        ``"1000/h"``. The starts are evenly spaced, and include retries. It needs the database transport.
        Duplicates count too. ``outbox_consume --once``, ``PUBLISH_ON_COMMIT`` and Celery's eager mode do
        not wait for a limit, and leave the other messages for their next run.
    :returns: A decorator that registers the function.
    :raises ImproperlyConfiguredOutbox: An option is invalid, or the function is async, is a
        generator, or cannot be called with one argument.
    """
    if not patterns:
        raise InvalidConsumer(
            name, 'no topic was given. Pass at least one, as in @consumer("invoice.issued", …).'
        )

    topics, classes = read_topics(name, patterns)

    def register[F: Handler](handler: F) -> F:
        options = _options(name, max_attempts=max_attempts, retry=retry, timeout=timeout)
        register_declared(
            Consumer(
                name=name,
                patterns=topics,
                event_classes=classes,
                handler=handler,
                mode=_mode(name, mode),
                drop_stale=drop_stale,
                max_attempts=max_attempts,
                retry=options.retry,
                batch=batch,
                database=database,
                open=open,
                timeout=options.timeout,
                retry_on=retry_on,
                fail_on=fail_on,
                outage_on=outage_on,
                on_give_up=on_give_up,
                max_concurrency=max_concurrency,
                max_rate=max_rate,
            )
        )
        return handler

    return register


def read_topics(
    name: str, written: Sequence[object]
) -> tuple[tuple[str, ...], tuple[type[Any], ...]]:
    """Return the topic patterns and the event classes of a consumer that names one or the other."""
    classes = tuple(entry for entry in written if isinstance(entry, type))
    topics = tuple(entry for entry in written if isinstance(entry, str))
    for entry in written:
        if not isinstance(entry, str | type):
            problem = f"a topic must be a string or an event class, not {type(entry).__name__}."
            raise InvalidConsumer(name, problem)
    if classes and topics:
        raise InvalidConsumer(
            name, "names both classes and topics. Name only classes, or only topics."
        )
    if classes:
        event_types = [event_type for kind in classes for event_type in event_types_of(kind)]
        topics = tuple(sorted({event_type.topic for event_type in event_types}))
    return topics, classes


def consumers_for(topic: str) -> list[Consumer]:
    """Return the consumers that handle the topic, sorted by name.

    Raise ``ImproperlyConfiguredOutbox`` if any two consumers of the project have the same name.
    """
    return [consumer for consumer in all_consumers() if consumer.handles(topic)]


def consumer_named(name: str) -> Consumer:
    """Return the consumer with this name.

    Raise ``UnknownConsumer`` if there is none, and ``ImproperlyConfiguredOutbox`` if there are
    several.
    """
    namesakes = _consumers_by_name().get(name)
    if namesakes:
        return _the_only(namesakes)
    if reaction := _reaction_named(name):
        return reaction
    raise UnknownConsumer(name, sorted(_consumers_by_name()))


def is_registered(name: str) -> bool:
    """Return whether a consumer with this name has been declared."""
    return name in _registered or name in _consumers_by_name() or _reaction_named(name) is not None


def with_reactions(consumers: Iterable[Consumer]) -> list[Consumer]:
    """Return the consumers, followed by those that run their ``on_give_up`` functions.

    A consumer for ``on_give_up`` is not in the registry, because it would then get events itself.
    """
    by_name = {consumer.name: consumer for consumer in consumers}
    reactions = [_reaction_of(consumer) for consumer in by_name.values() if consumer.on_give_up]
    for reaction in reactions:
        by_name.setdefault(reaction.name, reaction)
    return list(by_name.values())


def _reaction_named(name: str) -> Consumer | None:
    if not name.endswith(REACTION_SUFFIX):
        return None
    namesakes = _consumers_by_name().get(name.removesuffix(REACTION_SUFFIX))
    if namesakes and namesakes[0].on_give_up:
        return _reaction_of(namesakes[0])
    return None


@lru_cache(maxsize=1024)
def _reaction_of(consumer: Consumer) -> Consumer:
    """Return the consumer that runs ``on_give_up``. It is not registered, so it gets no events."""
    on_give_up: Any = consumer._options.on_give_up

    def react(message: Message, cause: str = "") -> object:
        return on_give_up(message, cause)  # The attempt passes the cause.

    return Consumer(
        name=consumer.name + REACTION_SUFFIX,
        patterns=consumer.patterns,
        event_classes=consumer.event_classes,
        handler=react,
        database=consumer.database,
        open=consumer.open,
        attempt_class=hooks.reaction_attempt,
        reacts_for=consumer,
    )


def all_consumers() -> list[Consumer]:
    """Return all consumers, sorted by name.

    Raise ``ImproperlyConfiguredOutbox`` if two consumers have the same name.
    """
    return [_the_only(namesakes) for _, namesakes in sorted(_consumers_by_name().items())]


def registry_problems() -> list[tuple[str, str]]:
    """Return a (problem, hint) pair for each duplicate consumer name and unknown database alias."""
    duplicate_hint = (
        "Give each consumer its own name. Consumers with the same name share their inbox rows,"
        " so each would skip the messages that the other has processed."
    )
    database_hint = f"Known aliases: {', '.join(connections)}."
    duplicates = []
    unknown_databases = []
    for _, namesakes in sorted(_consumers_by_name().items()):
        if len(namesakes) > 1:
            duplicates.append((_duplicate_name_problem(namesakes), duplicate_hint))
        for consumer in namesakes:
            if consumer.database is not None and consumer.database not in connections:
                problem = (
                    f"The consumer {consumer.name!r} writes to the database {consumer.database!r},"
                    " which is not in DATABASES."
                )
                unknown_databases.append((problem, database_hint))
    return duplicates + unknown_databases


@contextmanager
def isolated_registry() -> Iterator[None]:
    """Use an empty registry inside the block, for tests that declare their own consumers."""
    before = dict(_registered)
    _registered.clear()
    try:
        yield
    finally:
        _registered.clear()
        _registered.update(before)


def register_declared(new: Consumer) -> None:
    """Add the consumer to the registry under its name."""
    # Reimporting a module replaces its consumers. Declaring the same function twice adds a
    # duplicate.
    others = [
        old
        for old in _registered.get(new.name, [])
        if old.handler is new.handler or _handler_path(old) != _handler_path(new)
    ]
    _registered[new.name] = [*others, new]


def unregister(name: str) -> None:
    """Remove the consumer with this name from the registry, if there is one."""
    _registered.pop(name, None)


def _the_only(namesakes: list[Consumer]) -> Consumer:
    if len(namesakes) > 1:
        raise ImproperlyConfiguredOutbox(_duplicate_name_problem(namesakes))
    return namesakes[0]


def _duplicate_name_problem(namesakes: list[Consumer]) -> str:
    paths = " and ".join(_handler_path(consumer) for consumer in namesakes)
    return f"The consumer name {namesakes[0].name!r} is used more than once: by {paths}."


def _handler_path(consumer: Consumer) -> str:
    handler = inspect.unwrap(consumer.handler)
    name = getattr(handler, "__qualname__", type(handler).__qualname__)
    return f"{getattr(handler, '__module__', '?')}.{name}"


def _mode(name: str, mode: Mode | str) -> Mode:
    try:
        return Mode(mode)
    except ValueError:
        known = ", ".join(repr(member.value) for member in Mode)
        raise InvalidConsumer(
            name, f"mode={mode!r} does not exist. Known modes: {known}."
        ) from None


def _options(name: str, **options: object) -> AttemptOptions:
    try:
        return AttemptOptions.read(**options)
    except ValueError as error:
        raise InvalidConsumer(name, str(error)) from None


def _problems(consumer: Consumer) -> Iterator[str]:
    max_length = MAX_NAME - len(REACTION_SUFFIX)
    if not consumer.name or len(consumer.name) > MAX_NAME or not consumer.name.isprintable():
        yield f"the name must have 1 to {MAX_NAME} printable characters."
    elif consumer.on_give_up and len(consumer.name) > max_length:
        yield f"with on_give_up, the name must have at most {max_length} characters."
    for pattern in consumer.patterns:
        try:
            pattern_regex(pattern)
        except ValueError as error:
            yield str(error)
    if consumer.batch is not None and consumer.batch < 1:
        yield "batch must be a number above 0, or None for one message at a time."
    if consumer.mode is Mode.SEEN and consumer.drop_stale:
        yield (
            "drop_stale needs mode='transactional', because the sequence number must be stored in"
            " the handler's transaction. Remove drop_stale or mode='seen'."
        )
    if consumer.mode is Mode.SEEN and consumer.batch is not None:
        yield (
            "batch needs mode='transactional', because a batch is processed in one transaction."
            " Remove batch or mode='seen'."
        )
    yield from _class_problems(consumer)
    yield from _handler_problems(consumer)


def _class_problems(consumer: Consumer) -> Iterator[str]:
    for kind in consumer.event_classes:
        event_types = event_types_of(kind)
        if not event_types:
            yield f"{kind.__name__} is not registered as an event type. Decorate it with @event_type."
        if not consumer.open and any(event_type.has_personal for event_type in event_types):
            yield (
                f"{kind.__name__} has personal fields, which open=False leaves encrypted. Remove"
                " open=False, or name the topic and read message.payload."
            )
        try:
            instance_reader(kind)
        except ValueError as error:
            yield str(error)


def _handler_problems(consumer: Consumer) -> Iterator[str]:
    handler: Any = consumer.handler
    if not callable(handler):
        yield "the handler is not callable. Decorate a function."
        return
    is_function = inspect.isroutine(handler) or isinstance(handler, partial)
    call = handler if is_function else type(handler).__call__
    if inspect.iscoroutinefunction(call) or inspect.isasyncgenfunction(call):
        yield _ASYNC
    elif inspect.isgeneratorfunction(call):
        yield _GENERATOR
    try:
        inspect.signature(handler, annotation_format=Format.FORWARDREF).bind(None)
    except TypeError:
        argument = "one list of messages" if consumer.batch else "one message"
        yield f"the handler must be callable with one positional argument, {argument}."
    except ValueError:
        return  # Some built-in functions have no signature to inspect.
