"""The ledger's consumers as Celery tasks, which replace ``consumers.py`` if ``OUTBOX_CELERY_URL`` is set.

They have the names of those consumers, so that they take over their waiting events and their inbox.
"""

from __future__ import annotations

from celery import Task, shared_task

from django_outbox import Message
from django_outbox.consumers.celery import ConsumerMixin
from example_project.ledger.booking import Account, book


class LedgerTask(ConsumerMixin, Task):  # type: ignore[misc]
    """A task that runs in the inbox's transaction, and skips events that it has already handled."""

    max_attempts = 5


@shared_task(base=LedgerTask, topics=["invoice.issued"], consumer_name="ledger.invoices")
def book_invoice(message: Message) -> None:
    """Book the invoice's total as a receivable and as revenue."""
    book(message, debit=Account.RECEIVABLE, credit=Account.REVENUE)


@shared_task(base=LedgerTask, topics=["invoice.paid"], consumer_name="ledger.payments")
def book_payment(message: Message) -> None:
    """Move the invoice's total from the receivables to the bank account."""
    book(message, debit=Account.BANK, credit=Account.RECEIVABLE)
