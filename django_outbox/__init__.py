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

The public names are imported on first use (PEP 810), so that Django can load this package as an app
before its models are ready.
"""

from typing import TYPE_CHECKING, Any

lazy from django_outbox.context import current_context
lazy from django_outbox.databases import current_outbox
lazy from django_outbox.foundation.startup.lazy import function_with_models
lazy from django_outbox.keys import Cancellation, KeyOutcome, Replace, Unique
lazy from django_outbox.messages import Message, TypedMessage
lazy from django_outbox.producer.event import Event
lazy from django_outbox.producer.placement import using_outbox

__version__ = "0.11.0"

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
    "reply",
    "using_outbox",
]

#: A project's ``celery.py`` may import these functions before their modules can import the models.
_NEED_MODELS = {
    "cancel": "django_outbox.producer.cancelling",
    "enqueue": "django_outbox.producer.enqueuing",
    "enqueue_many": "django_outbox.producer.enqueuing",
    "reply": "django_outbox.producer.replying",
}

if TYPE_CHECKING:
    from django_outbox.producer.cancelling import cancel
    from django_outbox.producer.enqueuing import enqueue, enqueue_many
    from django_outbox.producer.replying import reply
else:

    def __getattr__(name: str) -> Any:
        if name not in _NEED_MODELS:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        return function_with_models(_NEED_MODELS[name], name)


def __dir__() -> list[str]:
    return [*globals(), *_NEED_MODELS]
