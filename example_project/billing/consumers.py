"""Billing's consumers, which get the ledger's replies and Stripe's webhooks."""

from __future__ import annotations

from django.conf import settings

from django_outbox import Message
from django_outbox.consumers import consumer
from example_project.billing.models import Invoice
from example_project.billing.services import record_payment


def mark_booked(message: Message) -> None:
    """Note that the ledger has booked an invoice."""
    Invoice.objects.filter(number=message.payload["number"]).update(is_booked=True)


if settings.SEND_REPLIES:
    consumer("entry.booked", name="billing.bookings")(mark_booked)


def record_card_payment(webhook: Message) -> None:
    """Mark the invoice as paid whose number is in the payment's metadata."""
    number = webhook.payload["data"]["object"]["metadata"].get("invoice")
    if number is not None:  # The Stripe account may take other payments too.
        record_payment(Invoice.objects.get(number=number).pk)


if settings.STRIPE_WEBHOOK_SECRET:
    consumer("incoming-webhook.stripe.payment_intent.succeeded", name="billing.card-payments")(
        record_card_payment
    )
