"""Register the route, the decryption, the pruning and the system checks of incoming webhooks."""

from __future__ import annotations

from django.core import checks
from django.db.models import QuerySet

from django_outbox.conf import derive_routes
from django_outbox.event_types.reading import register_reader
from django_outbox.foundation.orm.tables import has_table
from django_outbox.messages.routing import INCOMING_WEBHOOKS
from django_outbox.operations.prunable import register_expired
from django_outbox.webhooks.incoming.checks import check_incoming
from django_outbox.webhooks.incoming.messages import read_webhook
from django_outbox.webhooks.incoming.models import ReceivedWebhook
from django_outbox.webhooks.incoming.senders import incoming_routes


def install() -> None:
    """Set up incoming webhooks. Call this when the apps are ready.

    It registers their route, the function that decrypts them for consumers, the pruning of their
    ids, and their system checks.
    """
    derive_routes(incoming_routes, "OUTBOX_WEBHOOKS")
    register_reader(INCOMING_WEBHOOKS, read_webhook)
    register_expired("received_webhooks", _expired)
    checks.register(check_incoming, "django_outbox")


def _expired(alias: str) -> QuerySet[ReceivedWebhook] | None:
    if not has_table(ReceivedWebhook, alias):
        return None
    return ReceivedWebhook.objects.using(alias).expired().order_by("expires_at")
