"""The ledger's consumers without Celery, as the demo uses them. With Celery, see ``tasks.py``."""

from __future__ import annotations

from django_outbox import Message
from django_outbox.consumers import consumer
from example_project.ledger.booking import Account, book


@consumer("invoice.issued", name="ledger.invoices")
def book_invoice(message: Message) -> None:
    """Book the invoice's total as a receivable and as revenue."""
    book(message, debit=Account.RECEIVABLE, credit=Account.REVENUE)


@consumer("invoice.paid", name="ledger.payments")
def book_payment(message: Message) -> None:
    """Move the invoice's total from the receivables to the bank account."""
    book(message, debit=Account.BANK, credit=Account.RECEIVABLE)
