"""Receive the webhooks of other services, drop duplicates, and hand the rest to consumers.

``views`` checks a request with one of the ``verifiers`` and stores it. A relay creates a delivery
for each consumer, and ``messages`` decrypts the webhook for it. ``senders`` reads the settings.
"""

from django_outbox.webhooks.incoming.messages import IncomingWebhook
from django_outbox.webhooks.incoming.slack import Slack
from django_outbox.webhooks.incoming.twilio import Twilio, TwilioMessaging
from django_outbox.webhooks.incoming.verifiers import (
    GitHub,
    Shopify,
    StandardWebhooks,
    Stripe,
    Verifier,
    WebhookRequest,
)
from django_outbox.webhooks.incoming.views import webhook_view

__all__ = [
    "GitHub",
    "IncomingWebhook",
    "Shopify",
    "Slack",
    "StandardWebhooks",
    "Stripe",
    "Twilio",
    "TwilioMessaging",
    "Verifier",
    "WebhookRequest",
    "webhook_view",
]
