"""Declare consumers, and make one attempt to process one message exactly once.

Code belongs here if it is the same whoever has received the message: a worker, Celery or the relay.

The names are imported on first use (PEP 562), so that a ``consumers.py`` module can import
``@consumer`` without loading models or settings.
"""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from django_outbox.consumers.attempt import process_once
    from django_outbox.consumers.effect import handling
    from django_outbox.consumers.policy import Processed
    from django_outbox.consumers.registry import Consumer, Mode, consumer
    from django_outbox.idempotency.calls import (
        NOT_MADE,
        Found,
        once_outside,
        same_key_again,
    )
    from django_outbox.idempotency.compensation import find_call
    from django_outbox.idempotency.http import idempotent_request

_HOMES = {
    "Consumer": "django_outbox.consumers.registry",
    "Found": "django_outbox.idempotency.calls",
    "Mode": "django_outbox.consumers.registry",
    "NOT_MADE": "django_outbox.idempotency.calls",
    "Processed": "django_outbox.consumers.policy",
    "consumer": "django_outbox.consumers.registry",
    "find_call": "django_outbox.idempotency.compensation",
    "handling": "django_outbox.consumers.effect",
    "idempotent_request": "django_outbox.idempotency.http",
    "once_outside": "django_outbox.idempotency.calls",
    "process_once": "django_outbox.consumers.attempt",
    "same_key_again": "django_outbox.idempotency.calls",
}

__all__ = [
    "NOT_MADE",
    "Consumer",
    "Found",
    "Mode",
    "Processed",
    "consumer",
    "find_call",
    "handling",
    "idempotent_request",
    "once_outside",
    "process_once",
    "same_key_again",
]


if not TYPE_CHECKING:  # A type checker would otherwise accept any name.

    def __getattr__(name: str) -> Any:
        if name not in _HOMES:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        if name in ("find_call", "handling", "once_outside", "process_once"):
            from django_outbox.foundation.startup.lazy import function_with_models

            return function_with_models(_HOMES[name], name)
        return getattr(import_module(_HOMES[name]), name)


def __dir__() -> list[str]:
    return sorted([*globals(), *_HOMES])
