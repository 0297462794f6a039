"""OpenTelemetry tracing that follows a message from its producer to its consumers.

To turn it on, add ``"django_outbox.contrib.opentelemetry"`` to ``INSTALLED_APPS`` or call
``install()``. Only the OpenTelemetry API is required. If no SDK is set up, no spans are recorded.

There are three spans, which follow OpenTelemetry's semantic conventions for messaging (version
1.41, not yet stable):

- ``create`` (PRODUCER) is recorded in the producer's transaction. Its context is sent in the
  ``traceparent`` header.
- ``send`` (CLIENT) covers the relay's call of the publisher and links to the create spans.
- ``process`` (CONSUMER) covers the consumer's transaction and links to the create and send spans.

See https://opentelemetry.io/docs/specs/semconv/messaging/messaging-spans/

Attributes never contain payloads, headers, aggregate ids or correlation ids, because these may
identify a person. For the same reason, only the class of an exception is recorded.

opentelemetry-instrumentation-redis records Celery's own heartbeats, even in an idle worker. To avoid
those spans, instrument Redis in Celery's signal worker_process_init.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager
from dataclasses import replace
from secrets import randbits
from typing import Any, Final
from uuid import UUID

from opentelemetry import trace
from opentelemetry.context import Context, attach
from opentelemetry.trace import (
    Link,
    NonRecordingSpan,
    Span,
    SpanContext,
    SpanKind,
    Status,
    StatusCode,
    TracerProvider,
)
from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator

from django_outbox import __version__
from django_outbox.foundation.logs import class_name
from django_outbox.messages import HeaderValue, Message
from django_outbox.observers import (
    Consuming,
    Observer,
    Publishing,
    add_observer,
    is_untraced,
    remove_observer,
    stays_in_trace,
)
from django_outbox.publishers.base import Outcome

__all__ = ["TracingObserver", "install", "uninstall"]

SYSTEM: Final = "django_outbox"
SCHEMA_URL: Final = "https://opentelemetry.io/schemas/1.41.0"
TRACEPARENT: Final = "traceparent"
#: The header that identifies the send span. As the conventions require, ``traceparent`` always
#: identifies the create span.
SENT_BY: Final = "outbox-traceparent"
#: By default the SDK keeps this many links per span, so a larger batch gets several send spans.
LINKS_PER_SPAN: Final = 128

# Propagate only the trace context, whichever propagators are configured, because baggage may
# contain personal data.
_PROPAGATOR: Final = TraceContextTextMapPropagator()
_FAULTS: Final = frozenset({Outcome.REJECTED, Outcome.FAILED, Outcome.BROKER_DOWN})


class TracingObserver(Observer):
    """An observer that records OpenTelemetry spans for messages."""

    def __init__(self, tracer_provider: TracerProvider | None = None) -> None:
        self._tracer = trace.get_tracer(SYSTEM, __version__, tracer_provider, SCHEMA_URL)

    def headers_for(
        self, topic: str, message_id: UUID, given: Mapping[str, HeaderValue]
    ) -> Mapping[str, str]:
        """Record a ``create`` span, and return the headers that carry its trace context.

        If the caller supplied a ``traceparent`` header, record nothing and return no headers.
        """
        if TRACEPARENT in given or is_untraced():
            return {}
        span = self._tracer.start_span(
            f"create {topic}",
            kind=SpanKind.PRODUCER,
            attributes={**_operation("enqueue", "create"), **_about(topic, message_id)},
        )
        span.end()
        return _headers(span)

    @contextmanager
    def publishing(self, publishing: Publishing) -> Iterator[None]:
        """Record ``send`` spans around publishing, and add their trace context to the messages."""
        messages, sent = publishing.messages, list[Message]()
        with ExitStack() as stack:
            for start in range(0, len(messages), LINKS_PER_SPAN):
                part = messages[start : start + LINKS_PER_SPAN]
                span = stack.enter_context(self._send_span(publishing, part))
                sent += _sent_by(span, part)
                if len(messages) <= LINKS_PER_SPAN:
                    # Spans of an instrumented client library become children of the send span.
                    stack.enter_context(trace.use_span(span, **_QUIETLY))
            publishing.messages = sent
            yield

    @contextmanager
    def consuming(self, consuming: Consuming) -> Iterator[None]:
        """Wrap the consumer's transaction in a process span."""
        messages = consuming.messages
        _enter_trace(consuming)
        with self._tracer.start_as_current_span(
            _named("process", messages),
            kind=SpanKind.CONSUMER,
            attributes={
                **_operation("process", "process"),
                **_about_all(messages),
                "messaging.consumer.group.name": consuming.consumer,
            },
            links=[link for each in messages for link in _links(each, TRACEPARENT, SENT_BY)],
            **_QUIETLY,
        ) as span:
            try:
                yield
            except Exception as error:
                _fail(span, class_name(error))
                raise
            if len(consuming.processed) == 1:
                span.set_attribute("django_outbox.outcome", consuming.processed[0].name.lower())

    def untraced(self) -> AbstractContextManager[object]:
        """Return a span that is not sampled. The SDK's default sampler drops its children too."""
        unsampled = SpanContext(randbits(128), randbits(64), is_remote=False)
        return trace.use_span(NonRecordingSpan(unsampled), **_QUIETLY)

    @contextmanager
    def _send_span(self, publishing: Publishing, part: Sequence[Message]) -> Iterator[Span]:
        """Record a ``send`` span around the block for ``part``, some of the messages being published.

        The span gets an error status if the block raises, or if the publisher reports one of these
        messages as rejected or failed, or its broker as down.
        """
        span = self._tracer.start_span(
            _named("send", part),
            context=Context() if is_untraced() else None,
            kind=SpanKind.CLIENT,
            attributes={
                **_operation("publish", "send"),
                **_about_all(part),
                "django_outbox.publisher": publishing.publisher,
            },
            links=[link for each in part for link in _links(each, TRACEPARENT)],
        )
        try:
            yield span
            ids = {message.id for message in part}
            for receipt in publishing.receipts:
                if receipt.outcome in _FAULTS and receipt.message_id in ids:
                    _fail(span, receipt.kind)
                    break
        except Exception as error:
            _fail(span, class_name(error))
            raise
        finally:
            span.end()


#: Span options that keep the messages of exceptions out of the trace.
_QUIETLY: Final[Any] = {"record_exception": False, "set_status_on_exception": False}


def _operation(name: str, kind: str) -> dict[str, str]:
    return {
        "messaging.system": SYSTEM,
        "messaging.operation.name": name,
        "messaging.operation.type": kind,
    }


def _about(topic: str, message_id: UUID) -> dict[str, str]:
    return {"messaging.destination.name": topic, "messaging.message.id": str(message_id)}


def _about_all(messages: Sequence[Message]) -> dict[str, str | int]:
    """Return the span attributes for these messages.

    One message gives its topic and id. Several give their number, and their topic if they share it.
    """
    if len(messages) == 1:
        return dict(_about(messages[0].topic, messages[0].id))
    found: dict[str, str | int] = {"messaging.batch.message_count": len(messages)}
    topics = {each.topic for each in messages}
    if len(topics) == 1:
        found["messaging.destination.name"] = topics.pop()
    return found


def _named(operation: str, messages: Sequence[Message]) -> str:
    topics = {each.topic for each in messages}
    return f"{operation} {topics.pop()}" if len(topics) == 1 else operation


def _headers(span: Span) -> dict[str, str]:
    """Return the span's ``traceparent`` and ``tracestate`` headers, or none if there is no trace."""
    carrier: dict[str, str] = {}
    _PROPAGATOR.inject(carrier, context=trace.set_span_in_context(span, Context()))
    return carrier


def _sent_by(span: Span, messages: Sequence[Message]) -> Sequence[Message]:
    context = _headers(span).get(TRACEPARENT)
    if context is None:
        return messages
    return [replace(each, headers={**each.headers, SENT_BY: context}) for each in messages]


def _span_context(message: Message, name: str) -> SpanContext | None:
    carrier = {TRACEPARENT: message.headers.get(name)}
    if not isinstance(carrier[TRACEPARENT], str):
        return None
    if name == TRACEPARENT and isinstance(message.headers.get("tracestate"), str):
        carrier["tracestate"] = message.headers["tracestate"]
    found = trace.get_current_span(_PROPAGATOR.extract(carrier, Context())).get_span_context()
    return found if found.is_valid else None


def _links(message: Message, *names: str) -> Iterator[Link]:
    for name in names:
        context = _span_context(message, name)
        if context is not None:
            yield Link(context, _about(message.topic, message.id))


def _enter_trace(consuming: Consuming) -> None:
    """Make the ``create`` span the current span, unless the attempt stays in the active trace.

    A batch, and a message without a valid ``traceparent`` header, start a new trace instead.
    """
    first, *others = consuming.messages
    created = None if others else _span_context(first, TRACEPARENT)
    active = trace.get_current_span().get_span_context().trace_id or None
    if not stays_in_trace(consuming, active, created and created.trace_id):
        parent = NonRecordingSpan(created) if created else trace.INVALID_SPAN
        # It is not detached, because it applies to the hooks too, and ends with the attempt's context.
        attach(trace.set_span_in_context(parent))


def _fail(span: Span, cause: str) -> None:
    span.set_attribute("error.type", cause)
    span.set_status(Status(StatusCode.ERROR, cause))


_installed: list[TracingObserver] = []


def install(tracer_provider: TracerProvider | None = None) -> None:
    """Start tracing messages with OpenTelemetry. Calling it again replaces the earlier setup.

    :param tracer_provider: The provider to use. The default is the global provider, even if that is
        set later.
    """
    uninstall()
    observer = TracingObserver(tracer_provider)
    _installed.append(observer)
    add_observer(observer)


def uninstall() -> None:
    """Stop tracing."""
    while _installed:
        remove_observer(_installed.pop())
