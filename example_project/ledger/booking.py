"""Double-entry booking, which the ledger's consumers and its Celery tasks share."""

from __future__ import annotations

from decimal import Decimal

from django_outbox import Message
from example_project.ledger.models import Entry

Account = Entry.Account


def book(message: Message, *, debit: Account, credit: Account) -> None:
    """Write both sides of a booking. They commit together in the inbox's transaction."""
    total = Decimal(message.payload["total"])
    # The consumer receives the decrypted value, and the ledger's own column encrypts it again.
    customer = message.payload.get("customer", {}).get("name", "")
    Entry.objects.bulk_create(
        Entry(
            account=account,
            reference=message.payload["number"],
            amount=amount,
            currency=message.payload["currency"],
            customer=customer,
        )
        for account, amount in ((debit, total), (credit, -total))
    )
