"""Declare consumers, and make one attempt to process one message exactly once.

Code belongs here if it is the same whoever has received the message: a worker, Celery or the relay.

The names are imported on first use (PEP 810), so that a ``consumers.py`` module can import
``@consumer`` without loading models or settings.
"""

from typing import TYPE_CHECKING, Any

lazy from django_outbox.consumers.policy import Processed
lazy from django_outbox.consumers.registry import Consumer, Mode, consumer
lazy from django_outbox.foundation.startup.lazy import function_with_models
lazy from django_outbox.idempotency.calls import NOT_MADE, Found, same_key_again
lazy from django_outbox.idempotency.http import idempotent_request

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

#: A project's ``celery.py`` may import these functions before their modules can import the models.
_NEED_MODELS = {
    "find_call": "django_outbox.idempotency.compensation",
    "handling": "django_outbox.consumers.effect",
    "once_outside": "django_outbox.idempotency.calls",
    "process_once": "django_outbox.consumers.attempt",
}

if TYPE_CHECKING:
    from django_outbox.consumers.attempt import process_once
    from django_outbox.consumers.effect import handling
    from django_outbox.idempotency.calls import once_outside
    from django_outbox.idempotency.compensation import find_call
else:

    def __getattr__(name: str) -> Any:
        if name not in _NEED_MODELS:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        return function_with_models(_NEED_MODELS[name], name)


def __dir__() -> list[str]:
    return [*globals(), *_NEED_MODELS]
