"""Webhooks in both directions. This optional app has the label ``django_outbox_webhooks``.

``outgoing`` sends events to the URLs of customers, and ``incoming`` receives the webhooks of other services.
``signing`` has the signature scheme that both use. The names below are imported on first use (PEP 810), because
Django loads this package before models can be imported.
"""

lazy from django_outbox.webhooks.outgoing.declarations import TENANT, webhook_event, webhook_topics
lazy from django_outbox.webhooks.outgoing.endpoints import (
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
lazy from django_outbox.webhooks.outgoing.history import events_of
lazy from django_outbox.webhooks.outgoing.publisher import WebhookPublisher
lazy from django_outbox.webhooks.outgoing.retirement import orphaned_endpoints, retire_endpoints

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
