"""A transactional outbox, an idempotent inbox and encrypted personal data for Django.

The core is the way of a message (``messages``). ``producer`` stores it in the outbox (``models``,
``databases``), and ``relay`` passes it to one of the ``publishers``, which sends it to a broker or
stores it in ``deliveries``. A worker from ``transports`` receives it, and ``consumers`` handles it
once. The core relies on ``runtime`` and ``foundation``.

The core also has what runs and operates that way: ``brokers`` for Celery and RabbitMQ,
``celery_workers``, ``operations``, ``checks``, ``management``, and ``admin`` with its templates.

``encryption`` has the encrypted fields, and also works without the outbox. ``event_types`` uses it
for the personal fields of a payload.

The other packages are optional features, which apps.py registers. The core imports them only in the few
places that pyproject.toml lists, such as where ``durable`` extends the main process of a Celery worker:

* ``durable``, ``django_tasks``, ``schedules``, ``mail``, ``webhooks`` and ``idempotency`` add kinds
  of messages and requests.
* ``encryption.erasure`` erases persons.
* ``brokers.kafka``, ``brokers.debezium``, ``mongodb`` and ``contrib`` connect other systems.
* ``testing`` has helpers for tests.

The public names are imported on first use (PEP 562), so that Django can load this package as an app
before its models are ready.
"""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from django_outbox.context import current_context
    from django_outbox.databases import current_outbox
    from django_outbox.keys import Cancellation, KeyOutcome, Replace, Unique
    from django_outbox.messages import Message, TypedMessage
    from django_outbox.producer import Event, enqueue, enqueue_many
    from django_outbox.producer.cancelling import cancel
    from django_outbox.producer.placement import using_outbox

__version__ = "0.11.0"

_HOMES = {
    "Cancellation": "django_outbox.keys",
    "Event": "django_outbox.producer.event",
    "KeyOutcome": "django_outbox.keys",
    "Message": "django_outbox.messages",
    "Replace": "django_outbox.keys",
    "TypedMessage": "django_outbox.messages",
    "Unique": "django_outbox.keys",
    "cancel": "django_outbox.producer.cancelling",
    "current_context": "django_outbox.context",
    "current_outbox": "django_outbox.databases",
    "enqueue": "django_outbox.producer.enqueuing",
    "enqueue_many": "django_outbox.producer.enqueuing",
    "using_outbox": "django_outbox.producer.placement",
}

__all__ = [
    "Cancellation",
    "Event",
    "KeyOutcome",
    "Message",
    "Replace",
    "TypedMessage",
    "Unique",
    "cancel",
    "current_context",
    "current_outbox",
    "enqueue",
    "enqueue_many",
    "using_outbox",
]


if not TYPE_CHECKING:  # A type checker would otherwise accept any name.

    def __getattr__(name: str) -> Any:
        if name not in _HOMES:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        if name in ("cancel", "enqueue", "enqueue_many"):
            from django_outbox.foundation.startup.lazy import function_with_models

            return function_with_models(_HOMES[name], name)
        return getattr(import_module(_HOMES[name]), name)


def __dir__() -> list[str]:
    return sorted([*globals(), *_HOMES])
