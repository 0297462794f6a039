"""The ledger's consumer without Celery, as the demo uses it. With Celery, see ``tasks.py``."""

from __future__ import annotations

from django_outbox import Message
from django_outbox.consumers import consumer
from example_project.ledger.booking import book


@consumer("invoice.issued", "invoice.paid", name="ledger.invoices")
def book_invoice(message: Message) -> None:
    """Book an invoice or its payment. One consumer has both topics, so that they keep their order."""
    book(message)
