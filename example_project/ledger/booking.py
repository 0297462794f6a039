"""Double-entry booking, which the ledger's consumer and its Celery task share."""

from __future__ import annotations

from decimal import Decimal

from django_outbox import Message
from example_project.ledger.models import Entry

Account = Entry.Account
#: The accounts that each topic debits and credits.
_ACCOUNTS = {
    "invoice.issued": (Account.RECEIVABLE, Account.REVENUE),
    "invoice.paid": (Account.BANK, Account.RECEIVABLE),
}


def book(message: Message) -> None:
    """Write both sides of a booking. They commit together in the inbox's transaction."""
    debit, credit = _ACCOUNTS[message.topic]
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
