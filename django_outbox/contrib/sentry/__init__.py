"""Sentry's traces from the producer's transaction to the consumer's, through the table and the broker.

``INSTALLED_APPS = [..., "django_outbox.contrib.sentry"]`` turns it on, or ``install()``. It does nothing
until ``sentry_sdk.init()`` was called.

Spans for Sentry's page on queues, and the headers ``sentry-trace`` and ``baggage`` on the message.

https://docs.sentry.io/platforms/python/tracing/instrumentation/custom-instrumentation/queues-module/

Spans hold the topic, the message id, the size and how long the message was under way: nothing of its
payload, its headers or its aggregate.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from datetime import UTC, datetime
from typing import Final
from uuid import UUID

import sentry_sdk

from django_outbox.contrib.sentry.spans import Attributes, child_span, continuing_span
from django_outbox.messages import HeaderValue, Message
from django_outbox.observers import Consuming, Observer, add_observer, remove_observer

__all__ = ["SentryObserver", "install", "uninstall"]

SENTRY_TRACE: Final = "sentry-trace"
BAGGAGE: Final = "baggage"


class SentryObserver(Observer):
    """Makes the spans, where Sentry is initialised."""

    def headers_for(
        self, topic: str, message_id: UUID, given: Mapping[str, HeaderValue]
    ) -> Mapping[str, str]:
        """The trace that the producer is in; nothing where the caller gave one of its own."""
        if SENTRY_TRACE in given or not sentry_sdk.is_initialized():
            return {}
        with child_span("queue.publish", topic, _identity(topic, message_id)):
            carried = {
                SENTRY_TRACE: sentry_sdk.get_traceparent(),
                BAGGAGE: sentry_sdk.get_baggage(),
            }
        return {name: value for name, value in carried.items() if value}

    @contextmanager
    def consuming(self, consuming: Consuming) -> Iterator[None]:
        """A span around the consumer's transaction, in the producer's trace or the one at work."""
        if not sentry_sdk.is_initialized():
            yield
            return
        # A batch has no single producer, so it starts a trace of its own.
        first, *others = consuming.messages
        attributes, headers = ({}, {}) if others else (_attributes(first), _carried(first))
        with continuing_span("queue.process", consuming.consumer, attributes, headers):
            yield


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
    """Carry Sentry's traces along from here on."""
    add_observer(_observer)


def uninstall() -> None:
    """Stop propagating Sentry's traces."""
    remove_observer(_observer)
