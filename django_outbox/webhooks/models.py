"""The models of incoming and outgoing webhooks, imported here so that Django finds them."""

from __future__ import annotations

from django_outbox.webhooks.incoming.models import ReceivedWebhook
from django_outbox.webhooks.outgoing.models import (
    Attempt,
    DeclaredEvent,
    Endpoint,
    EndpointState,
    OwnerDeletion,
)

__all__ = [
    "Attempt",
    "DeclaredEvent",
    "Endpoint",
    "EndpointState",
    "OwnerDeletion",
    "ReceivedWebhook",
]
