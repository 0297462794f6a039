"""Observers, which trace and time messages.

An observer is called when a message is created, published or consumed, and when a Celery task call bypasses
the outbox. If an observer raises an exception, the exception is logged and the message is not affected.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from dataclasses import dataclass
from functools import partial
from types import TracebackType
from typing import TYPE_CHECKING
from uuid import UUID

from django_outbox.amqp import headers_problem
from django_outbox.error_details import error_summary
from django_outbox.exceptions import is_interrupt
from django_outbox.messages import HeaderValue, Message

if TYPE_CHECKING:
    from django_outbox.consumers.policy import Processed
    from django_outbox.publishers.base import Receipt

logger = logging.getLogger(__name__)


@dataclass(slots=True)
class Publishing:
    """One round that a publisher is called with."""

    publisher: str
    """Its alias."""
    messages: Sequence[Message]
    """What is handed over. An observer may put copies with more headers in their place, when it enters."""
    receipts: Sequence[Receipt] = ()
    """What came back; there when the observer leaves, unless the publisher raised."""


@dataclass(slots=True)
class Consuming:
    """Messages that one consumer handles in one transaction."""

    consumer: str
    messages: Sequence[Message]
    processed: Sequence[Processed] = ()
    """What became of each; there when the observer leaves, unless the consumer raised."""


class Observer:
    """Watches messages pass. Every method may be overridden; as it stands, none does anything.

    Called in the thread that does the work, which waits for it.
    """

    def headers_for(
        self, topic: str, message_id: UUID, given: Mapping[str, HeaderValue]
    ) -> Mapping[str, str]:
        """Headers for a new message, in its producer's transaction. ``given``: what it has already.

        A header of the same name that the caller gave is kept.
        """
        return {}

    def publishing(self, publishing: Publishing) -> AbstractContextManager[object]:
        """Around one call of a publisher."""
        return nullcontext()

    def consuming(self, consuming: Consuming) -> AbstractContextManager[object]:
        """Around one transaction of a consumer, its commit included."""
        return nullcontext()

    def task_bypassed(self, task: str, reason: str) -> None:
        """Note that Celery sends a call of this task to the broker without the outbox."""


_observers: tuple[Observer, ...] = ()
_UNOBSERVED = nullcontext()


def add_observer(observer: Observer) -> None:
    """Call this observer from here on. A second time changes nothing."""
    global _observers
    if observer not in _observers:
        _observers = (*_observers, observer)


def remove_observer(observer: Observer) -> None:
    """Call this observer no more."""
    global _observers
    _observers = tuple(each for each in _observers if each is not observer)


def is_observed() -> bool:
    """Whether anybody watches."""
    return bool(_observers)


def carried_headers(
    topic: str, message_id: UUID, given: Mapping[str, HeaderValue] | None
) -> Mapping[str, HeaderValue]:
    """The headers of a new message: the caller's own, and what observers want it to carry.

    What would not travel is left out: an event is not refused for the sake of its trace.
    """
    headers: dict[str, HeaderValue] = dict(given or {})
    for observer in _observers:
        try:
            more = {**observer.headers_for(topic, message_id, headers), **headers}
            if headers_problem(more) is None:
                headers = more
        except Exception as error:
            _log(observer, error)
    return headers


def task_bypassed(task: str, reason: str) -> None:
    """Tell all observers that a Celery task call bypasses the outbox."""
    for observer in _observers:
        try:
            observer.task_bypassed(task, reason)
        except Exception as error:
            _log(observer, error)


def publishing(round_: Publishing) -> AbstractContextManager[object]:
    """Around the call that publishes this round."""
    return _around("publishing", round_) if _observers else _UNOBSERVED


def consuming(work: Consuming) -> AbstractContextManager[object]:
    """Around the transaction in which a consumer takes these messages."""
    return _around("consuming", work) if _observers else _UNOBSERVED


@contextmanager
def _around(method: str, about: Publishing | Consuming) -> Iterator[None]:
    """Enter the contexts of all observers; what they raise is logged, and nothing is suppressed."""
    with ExitStack() as stack:
        for observer in _observers:
            try:
                context: AbstractContextManager[object] = getattr(observer, method)(about)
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
        "%s raised %s; the message passes without it.",
        type(observer).__qualname__,
        error_summary(error),
        extra={"event": "observer_failed", "error": type(error).__qualname__},
    )
