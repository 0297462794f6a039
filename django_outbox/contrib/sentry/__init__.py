"""Sentry tracing that follows a message from its producer to its consumers.

To turn it on, add ``"django_outbox.contrib.sentry"`` to ``INSTALLED_APPS`` or call ``install()``.
It does nothing until ``sentry_sdk.init()`` has been called.

It records the spans that Sentry's Queues page needs, and adds the ``sentry-trace`` and ``baggage``
headers to messages. See
https://docs.sentry.io/platforms/python/tracing/instrumentation/custom-instrumentation/queues-module/

Spans contain the message's topic, id, size, retry count and latency. They never contain its
payload, headers or aggregate. The exception of a last attempt is sent as an event: see errors.py.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager, nullcontext
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Final
from uuid import UUID

import sentry_sdk

from django_outbox.contrib.sentry import errors
from django_outbox.contrib.sentry.spans import (
    Attributes,
    active_trace,
    child_span,
    continuing_span,
    unsampled_span,
)
from django_outbox.messages import HeaderValue, Message
from django_outbox.observers import (
    Consuming,
    Observer,
    add_observer,
    is_untraced,
    remove_observer,
    stays_in_trace,
)
from django_outbox.signals import consumer_failed, message_dead

if TYPE_CHECKING:
    from django_outbox.consumers.policy import Failed

__all__ = ["SentryObserver", "install", "uninstall"]

SENTRY_TRACE: Final = "sentry-trace"
BAGGAGE: Final = "baggage"


class SentryObserver(Observer):
    """An observer that records Sentry spans for messages, if Sentry is initialised."""

    def headers_for(
        self, topic: str, message_id: UUID, given: Mapping[str, HeaderValue]
    ) -> Mapping[str, str]:
        """Return the ``sentry-trace`` and ``baggage`` headers to add to a message that is enqueued.

        If a span is active, a ``queue.publish`` span is recorded too. Return no headers if
        ``given``, the caller's headers, already has ``sentry-trace``, or if Sentry is not
        initialised.
        """
        if SENTRY_TRACE in given or is_untraced() or not sentry_sdk.is_initialized():
            return {}
        with child_span("queue.publish", topic, _identity(topic, message_id)):
            carried = {
                SENTRY_TRACE: sentry_sdk.get_traceparent(),
                BAGGAGE: sentry_sdk.get_baggage(),
            }
        return {name: value for name, value in carried.items() if value}

    @contextmanager
    def consuming(self, consuming: Consuming) -> Iterator[None]:
        """Record a ``queue.process`` span around the consumer's transaction.

        The span belongs to the producer's trace, or starts a new trace for a batch of several
        messages. With ``process_once()``, it is a child of the active span, if there is one.
        """
        if not sentry_sdk.is_initialized():
            yield
            return
        # A batch has no single producer, so it starts a trace of its own.
        first, *others = consuming.messages
        attributes, headers = ({}, {}) if others else (_attributes(first), _carried(first))
        producer = headers.get(SENTRY_TRACE, "").partition("-")[0] or None
        if stays_in_trace(consuming, active_trace(), producer):
            span = child_span("queue.process", consuming.consumer, attributes)
        else:
            span = continuing_span("queue.process", consuming.consumer, attributes, headers)
        if is_untraced():  # These breadcrumbs are our queries, which concern other messages too.
            sentry_sdk.get_isolation_scope().clear_breadcrumbs()
        with span:
            try:
                yield
            except BaseException as error:
                errors.note_scope(error)
                raise

    def untraced(self) -> AbstractContextManager[object]:
        """Return a span that is not sampled."""
        return unsampled_span("django_outbox") if sentry_sdk.is_initialized() else nullcontext()

    def attempt_failed(
        self, consumer: str, message: Message, failed: Failed, *, is_last: bool
    ) -> None:
        """Send the exception of a last attempt as an event, unless it has been captured already."""
        errors.send(consumer, message, failed, is_last=is_last)


def _carried(message: Message) -> dict[str, str]:
    found = {name: message.headers.get(name) for name in (SENTRY_TRACE, BAGGAGE)}
    return {name: value for name, value in found.items() if isinstance(value, str)}


def _identity(topic: str, message_id: UUID) -> Attributes:
    return {"messaging.message.id": str(message_id), "messaging.destination.name": topic}


def _attributes(message: Message) -> Attributes:
    attributes = {
        **_identity(message.topic, message.id),
        "messaging.message.body.size": len(message.body.encode()),
        "messaging.message.retry.count": message.attempt - 1,
    }
    if message.created_at is not None:
        latency = datetime.now(UTC) - message.created_at
        attributes["messaging.message.receive.latency"] = latency.total_seconds() * 1000
    return attributes


_observer = SentryObserver()


def install() -> None:
    """Start recording Sentry spans, propagating traces in message headers, and reporting failures."""
    add_observer(_observer)
    consumer_failed.connect(errors.keep)
    message_dead.connect(errors.send_dead)
    errors.notice_captures()


def uninstall() -> None:
    """Stop recording Sentry spans, adding trace headers to messages, and reporting failures."""
    consumer_failed.disconnect(errors.keep)
    message_dead.disconnect(errors.send_dead)
    remove_observer(_observer)
