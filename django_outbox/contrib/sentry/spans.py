"""Start spans with either of sentry-sdk's two tracing APIs.

Version 3 streams spans. Version 2 collects them in transactions, unless ``trace_lifecycle="stream"`` is set.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from importlib import import_module
from typing import Any, Final, TypeAlias

import sentry_sdk

ORIGIN: Final = "auto.queue.django_outbox"

Attributes: TypeAlias = Mapping[str, str | int | float]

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


def _has_active_span() -> bool:
    return (_streaming_api() or _sdk).get_current_span() is not None


@contextmanager
def child_span(op: str, name: str, attributes: Attributes) -> Iterator[None]:
    """Run the block in a child of the active span. If no span is active, record nothing."""
    if not _has_active_span():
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

    If a span is already active, such as a Celery task's, the new span is its child instead.
    """
    with ExitStack() as stack:
        span = child_span(op, name, attributes)
        if not _has_active_span():
            stack.enter_context(sentry_sdk.isolation_scope())
            if traces := _streaming_api():
                traces.continue_trace(dict(headers))
                span = traces.start_span(name=name, attributes=_with_op(op, attributes))
            else:
                transaction = _sdk.continue_trace(
                    dict(headers), op=op, name=name, source="task", origin=ORIGIN
                )
                stack.enter_context(_sdk.start_transaction(transaction))
        with span:
            yield


def _with_op(op: str, attributes: Attributes) -> Attributes:
    return {"sentry.op": op, "sentry.origin": ORIGIN, **attributes}
