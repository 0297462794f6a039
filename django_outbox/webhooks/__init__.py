"""Webhooks in both directions. This optional app has the label ``django_outbox_webhooks``.

``outgoing`` sends events to the URLs of customers, and ``incoming`` receives the webhooks of other services.
``signing`` has the signature scheme that both use. The names below are imported on first use (PEP 562), because
Django loads this package before models can be imported.
"""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from django_outbox.webhooks.outgoing.declarations import TENANT, webhook_event, webhook_topics
    from django_outbox.webhooks.outgoing.endpoints import (
        create_endpoint,
        delete_endpoint,
        disable_endpoint,
        endpoints_of,
        pause_endpoint,
        replay_events,
        resend_event,
        resume_endpoint,
        retry_now,
        rotate_secret,
        send_test_event,
        update_endpoint,
    )
    from django_outbox.webhooks.outgoing.history import events_of
    from django_outbox.webhooks.outgoing.publisher import WebhookPublisher
    from django_outbox.webhooks.outgoing.retirement import orphaned_endpoints, retire_endpoints

#: The module in ``outgoing`` that defines each name. Names that are not listed are in ``endpoints``.
_HOMES = {
    "TENANT": "declarations",
    "WebhookPublisher": "publisher",
    "events_of": "history",
    "orphaned_endpoints": "retirement",
    "retire_endpoints": "retirement",
    "webhook_event": "declarations",
    "webhook_topics": "declarations",
}

__all__ = [
    "TENANT",
    "WebhookPublisher",
    "create_endpoint",
    "delete_endpoint",
    "disable_endpoint",
    "endpoints_of",
    "events_of",
    "orphaned_endpoints",
    "pause_endpoint",
    "replay_events",
    "resend_event",
    "resume_endpoint",
    "retire_endpoints",
    "retry_now",
    "rotate_secret",
    "send_test_event",
    "update_endpoint",
    "webhook_event",
    "webhook_topics",
]


if not TYPE_CHECKING:  # A type checker would otherwise accept any name.

    def __getattr__(name: str) -> Any:
        if name not in __all__:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        return getattr(import_module(f"{__name__}.outgoing.{_HOMES.get(name, 'endpoints')}"), name)


def __dir__() -> list[str]:
    return sorted([*globals(), *__all__])
