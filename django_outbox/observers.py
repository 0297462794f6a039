"""Hooks through which tracing and metrics integrations observe messages.

An observer is called when a message is created, published or consumed, and when a Celery task call bypasses
the outbox. If an observer raises an exception, the exception is logged and the message is not affected.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from contextvars import ContextVar
from dataclasses import dataclass
from functools import partial
from types import TracebackType
from typing import TYPE_CHECKING
from uuid import UUID

from django_outbox.exceptions import is_interrupt
from django_outbox.foundation.logs.error_details import error_summary
from django_outbox.foundation.logs.safety import get_logger
from django_outbox.messages import HeaderValue, Message

if TYPE_CHECKING:
    from django_outbox.consumers.policy import Failed, Processed
    from django_outbox.publishers.base import Receipt

logger = get_logger(__name__)


@dataclass(slots=True)
class Publishing:
    """The details of one call of a publisher, as passed to ``Observer.publishing()``."""

    publisher: str
    """The publisher's alias."""
    messages: Sequence[Message]
    """The messages to publish.

    When its context is entered, an observer may replace them with copies that have extra headers.
    """
    receipts: Sequence[Receipt] = ()
    """The publisher's receipts. They are set before the context exits, unless the publisher raised.
    """


@dataclass(slots=True)
class Consuming:
    """The messages that one consumer handles in one transaction."""

    consumer: str
    messages: Sequence[Message]
    processed: Sequence[Processed] = ()
    """The outcome of each message. It is set before the context exits, unless the consumer raised.
    """
    is_direct: bool = False
    """Whether the project's own code has passed the message, as with ``process_once()``."""


class Observer:
    """The base class for integrations that trace or time messages.

    Override the methods that you need; by default they do nothing. Register an instance with
    ``add_observer()``. The methods run synchronously in the thread that handles the message, so
    keep them fast.
    """

    def headers_for(
        self, topic: str, message_id: UUID, given: Mapping[str, HeaderValue]
    ) -> Mapping[str, str]:
        """Return extra headers for a new message. This is called in the producer's transaction.

        :param topic: The message's topic.
        :param message_id: The message's id.
        :param given: The headers that the message already has.
        :returns: The headers to add. They do not replace existing headers with the same name.
        """
        return {}

    def publishing(self, publishing: Publishing) -> AbstractContextManager[object]:
        """Return a context manager that wraps one call of a publisher.

        :param publishing: The publisher's alias, the messages and, after the call, their receipts.
        """
        return nullcontext()

    def consuming(self, consuming: Consuming) -> AbstractContextManager[object]:
        """Return a context manager that wraps one transaction of a consumer, including the commit.

        It is entered in the attempt's own copy of the context variables. What it sets there is
        still set during the attempt's hooks, and is then discarded.

        :param consuming: The consumer's name, the messages and, afterwards, their outcomes.
        """
        return nullcontext()

    def untraced(self) -> AbstractContextManager[object]:
        """Return a context manager that keeps the outbox's polling and wake-ups out of traces.

        ``publishing()`` and ``consuming()`` may be called inside it, and should still be traced.
        The built-in observers use a span that is not sampled, so that no sampler has to be patched.
        """
        return nullcontext()

    def attempt_failed(
        self, consumer: str, message: Message, failed: Failed, *, is_last: bool
    ) -> None:
        """Record that an attempt has failed, once it is decided whether the message is retried.

        :param consumer: The consumer's name.
        :param message: The message.
        :param failed: The failure. It is the object that the signal ``consumer_failed`` has sent, if any.
        :param is_last: Whether no retry follows.
        """

    def task_bypassed(self, task: str, reason: str) -> None:
        """Record that Celery sends a task message to the broker without the outbox.

        :param task: The task's name.
        :param reason: Why the outbox was not used.
        """


_observers: tuple[Observer, ...] = ()
_UNOBSERVED = nullcontext()
_is_untraced = ContextVar("django_outbox_untraced", default=False)


def add_observer(observer: Observer) -> None:
    """Register an observer. Registering the same observer again has no effect.

    :param observer: The observer to call from now on.
    """
    global _observers
    if observer not in _observers:
        _observers = (*_observers, observer)


def remove_observer(observer: Observer) -> None:
    """Unregister an observer.

    :param observer: An observer that was passed to ``add_observer()``.
    """
    global _observers
    _observers = tuple(each for each in _observers if each is not observer)


def is_observed() -> bool:
    """Return whether any observer is registered."""
    return bool(_observers)


def registered_observers() -> tuple[Observer, ...]:
    """Return the observers that are called."""
    return _observers


def carried_headers(
    topic: str, message_id: UUID, given: Mapping[str, HeaderValue] | None
) -> Mapping[str, HeaderValue]:
    """Return the caller's headers for a new message, plus the headers that observers add.

    An observer's headers are dropped if they would make the message invalid, because tracing must
    never prevent an event from being enqueued.
    """
    headers: dict[str, HeaderValue] = dict(given or {})
    if not _observers:
        return headers
    # Start-up imports this module, but does not need the formats of messages.
    from django_outbox.messages.amqp import headers_problem

    for observer in _observers:
        try:
            more = {**observer.headers_for(topic, message_id, headers), **headers}
            if headers_problem(more) is None:
                headers = more
        except Exception as error:
            _log(observer, error)
    return headers


def attempt_failed(consumer: str, message: Message, failed: Failed, *, is_last: bool) -> None:
    """Tell all observers that an attempt has failed, and whether it was the last."""
    for observer in _observers:
        try:
            observer.attempt_failed(consumer, message, failed, is_last=is_last)
        except Exception as error:
            _log(observer, error)


def task_bypassed(task: str, reason: str) -> None:
    """Tell all observers that a Celery task call bypasses the outbox."""
    for observer in _observers:
        try:
            observer.task_bypassed(task, reason)
        except Exception as error:
            _log(observer, error)


def publishing(round_: Publishing) -> AbstractContextManager[object]:
    """Return a context manager that lets all observers wrap one call of a publisher."""
    return _around("publishing", round_) if _observers else _UNOBSERVED


def consuming(work: Consuming) -> AbstractContextManager[object]:
    """Return a context manager that lets all observers wrap one transaction of a consumer."""
    return _consuming(work) if _observers else _UNOBSERVED


@contextmanager
def _consuming(work: Consuming) -> Iterator[None]:
    with _around("consuming", work):
        _is_untraced.set(False)  # This lasts until the attempt's context is discarded.
        yield


def untraced() -> AbstractContextManager[object]:
    """Return a context manager that keeps its block out of traces, except for publishers and handlers.

    A Celery task that is called in the block is not sampled either.
    """
    return _untraced() if _observers and not is_untraced() else _UNOBSERVED


@contextmanager
def _untraced() -> Iterator[None]:
    token = _is_untraced.set(True)
    try:
        with _around("untraced"):
            yield
    finally:
        _is_untraced.reset(token)


def stays_in_trace(work: Consuming, active: object, producer: object) -> bool:
    """Return whether an attempt's span is a child of the active span, and not of the producer's.

    ``active`` and ``producer`` are the ids of their traces, or None if there is none.
    """
    if active is None or is_untraced():
        return False
    return work.is_direct or producer in (None, active)


def is_untraced() -> bool:
    """Return whether the caller is inside ``untraced()``, and not in an attempt."""
    return _is_untraced.get()


@contextmanager
def _around(method: str, *about: Publishing | Consuming) -> Iterator[None]:
    """Run the block inside the context manager that each observer's ``method`` returns.

    Exceptions that observers raise are logged. Observers cannot suppress the block's exceptions.
    """
    with ExitStack() as stack:
        for observer in _observers:
            try:
                context: AbstractContextManager[object] = getattr(observer, method)(*about)
                context.__enter__()
            except BaseException as error:
                _log(observer, error)
            else:
                stack.push(partial(_exit, observer, context))
        yield


def _exit(
    observer: Observer,
    context: AbstractContextManager[object],
    kind: type[BaseException] | None,
    raised: BaseException | None,
    traceback: TracebackType | None,
) -> None:
    try:
        context.__exit__(kind, raised, traceback)
    except BaseException as error:
        if error is not raised:
            _log(observer, error)


def _log(observer: Observer, error: BaseException) -> None:
    if is_interrupt(error):
        raise error
    logger.error(
        "The observer %s raised %s. The message is not affected.",
        type(observer).__qualname__,
        error_summary(error),
        extra={"event": "observer_failed", "error": type(error).__qualname__},
    )
