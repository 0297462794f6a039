"""Start spans with either of sentry-sdk's two tracing APIs.

Version 3 streams spans. Version 2 collects them in transactions, unless ``trace_lifecycle="stream"`` is set.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from importlib import import_module
from typing import Any, Final
from uuid import uuid4

import sentry_sdk

ORIGIN: Final = "auto.queue.django_outbox"

type Attributes = Mapping[str, str | int | float]

#: The sentry_sdk module without type checks, because each version declares only one of the two
#: APIs.
_sdk: Any = sentry_sdk


def _streaming_api() -> Any:
    """Return the module for streamed spans, or None if the client uses transactions."""
    options = sentry_sdk.get_client().options
    experiments = options.get("_experiments") or {}
    lifecycle = options.get("trace_lifecycle") or experiments.get("trace_lifecycle")
    if lifecycle == "stream" or not hasattr(sentry_sdk, "start_transaction"):
        return import_module("sentry_sdk.traces")
    return None


def active_trace() -> str | None:
    """Return the trace id of the active span, or None if no span is active."""
    span = (_streaming_api() or _sdk).get_current_span()
    return None if span is None else str(span.trace_id)


@contextmanager
def child_span(op: str, name: str, attributes: Attributes) -> Iterator[None]:
    """Run the block in a child of the active span. If no span is active, record nothing."""
    if active_trace() is None:
        yield
    elif traces := _streaming_api():
        with traces.start_span(name=name, attributes=_with_op(op, attributes)):
            yield
    else:
        with _sdk.start_span(op=op, name=name, origin=ORIGIN) as span:
            for key, value in attributes.items():
                span.set_data(key, value)
            yield


@contextmanager
def continuing_span(
    op: str, name: str, attributes: Attributes, headers: Mapping[str, str]
) -> Iterator[None]:
    """Run the block in a span of the trace that the headers name, or of a new trace if they are empty.

    The caller's scopes stay in that trace afterwards, so they must be an attempt's own.
    """
    _leave_trace()
    if traces := _streaming_api():
        traces.continue_trace(dict(headers))
        with traces.start_span(name=name, attributes=_with_op(op, attributes)):
            yield
    else:
        transaction = _sdk.continue_trace(
            dict(headers), op=op, name=name, source="task", origin=ORIGIN
        )
        with _sdk.start_transaction(transaction), child_span(op, name, attributes):
            yield


@contextmanager
def unsampled_span(name: str) -> Iterator[None]:
    """Run the block in a new trace that is not sampled, and neither are the tasks that it calls."""
    trace_id = uuid4().hex
    headers = {
        "sentry-trace": f"{trace_id}-{trace_id[:16]}-0",
        # A traces_sampler may ignore the parent's decision. Its rate is compared with this number.
        "baggage": f"sentry-trace_id={trace_id},sentry-sample_rand=0.999999",
    }
    with _sdk.isolation_scope() as scope:
        _leave_trace()
        if traces := _streaming_api():
            traces.continue_trace(headers)
            span = traces.start_span(name=name)
        else:
            transaction = _sdk.continue_trace(headers, name=name)
            transaction.sampled = False
            span = _sdk.start_transaction(transaction)
        scope.span = span  # In beat, Sentry takes a task's headers from this scope.
        with span:
            yield


def _leave_trace() -> None:
    for scope in (_sdk.get_isolation_scope(), _sdk.get_current_scope()):
        scope.span = None


def _with_op(op: str, attributes: Attributes) -> Attributes:
    return {"sentry.op": op, "sentry.origin": ORIGIN, **attributes}
