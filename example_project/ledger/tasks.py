"""The ledger's consumers as Celery tasks, which are used if ``OUTBOX_CELERY_URL`` is set.

They have the inbox names of the consumers in ``consumers.py``, so that an event which one of them has
booked is skipped by the other.
"""

from __future__ import annotations

from celery import Task, shared_task

from django_outbox import Message
from django_outbox.consumers.celery import ConsumerMixin
from example_project.ledger.consumers import Account, book


class LedgerTask(ConsumerMixin, Task):  # type: ignore[misc]
    """A task that runs in the inbox's transaction, and skips events that it has already handled."""

    max_attempts = 5


@shared_task(base=LedgerTask, name="ledger.book_invoice", consumer_name="ledger.invoices")
def book_invoice(message: Message) -> None:
    """Book the invoice's total as a receivable and as revenue."""
    book(message, debit=Account.RECEIVABLE, credit=Account.REVENUE)


@shared_task(base=LedgerTask, name="ledger.book_payment", consumer_name="ledger.payments")
def book_payment(message: Message) -> None:
    """Move the invoice's total from the receivables to the bank account."""
    book(message, debit=Account.BANK, credit=Account.RECEIVABLE)
