"""The ledger's consumers, which book each of billing's events exactly once."""

from __future__ import annotations

from decimal import Decimal

from django_outbox import Message
from django_outbox.consumers import consumer
from example_project.ledger.models import Entry

Account = Entry.Account


@consumer("invoice.issued", name="ledger.invoices")
def book_invoice(message: Message) -> None:
    """Book the invoice's total as a receivable and as revenue."""
    book(message, debit=Account.RECEIVABLE, credit=Account.REVENUE)


@consumer("invoice.paid", name="ledger.payments")
def book_payment(message: Message) -> None:
    """Move the invoice's total from the receivables to the bank account."""
    book(message, debit=Account.BANK, credit=Account.RECEIVABLE)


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
