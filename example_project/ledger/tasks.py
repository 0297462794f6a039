"""The ledger's Celery tasks, which are used if ``SERVICE=ledger`` or ``OUTBOX_CELERY_URL`` is set.

The consumer task replaces ``consumers.py``. It has the name of that consumer, so that it takes over
its waiting events and its inbox. ``topics`` chooses a task's events, whether they come from its own project
or from another service.
"""

from __future__ import annotations

from celery import Task, shared_task
from celery.utils.log import get_task_logger
from django.conf import settings

from django_outbox import Message, reply
from django_outbox.contrib.celery import ConsumerMixin
from example_project.ledger.booking import Account, book
from example_project.ledger.models import Entry

logger = get_task_logger(__name__)


@shared_task
def report_balance(reference: str) -> None:
    """Log what is still owed for an invoice. This is an ordinary task, which ``DURABLE`` makes durable."""
    entries = Entry.objects.filter(reference=reference, account=Account.RECEIVABLE)
    logger.info("Invoice %s has a balance of %s.", reference, sum(each.amount for each in entries))


class LedgerTask(ConsumerMixin, Task):  # type: ignore[misc]
    """A task that runs in the inbox's transaction, and skips events that it has already handled."""

    max_attempts = 5


@shared_task(
    base=LedgerTask,
    name="ledger.book_invoice",
    topics=["invoice.issued", "invoice.paid"],
    consumer_name="ledger.invoices",
)
def book_invoice(message: Message) -> None:
    """Book an invoice or its payment. One task has both topics, so that they keep their order."""
    book(message)
    if message.topic == "invoice.issued" and settings.SEND_REPLIES:
        # The reply commits with the booking. Billing gets it once, even if the ledger is restored.
        reply(message, "entry.booked", {"number": message.payload["number"]})
    if message.topic == "invoice.paid":
        report_balance.delay(message.payload["number"])  # The call commits with the booking.
