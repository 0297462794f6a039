"""What the ledger promises: each event is booked once, and the books balance."""

from __future__ import annotations

from decimal import Decimal
from unittest import skipUnless

from django.conf import settings
from django.db.models import Sum
from django.test import TestCase

from django_outbox.consumers import Processed, process_once
from django_outbox.testing import OutboxTestMixin
from example_project.billing.models import Customer
from example_project.billing.services import draw_up_invoice, issue_invoice, record_payment
from example_project.ledger.models import Entry


def balance(account: str) -> Decimal:
    entries = Entry.objects.filter(account=account)
    total: Decimal = entries.aggregate(total=Sum("amount", default=Decimal(0)))["total"]
    return total


class LedgerTests(OutboxTestMixin, TestCase):
    def setUp(self) -> None:
        super().setUp()
        customer = Customer.objects.create(name="Ada Example", email="ada@example.com")
        self.invoice = draw_up_invoice(customer, [("Consulting", 1, Decimal("120.00"))])
        issue_invoice(self.invoice.pk)

    def test_an_issued_invoice_is_owed(self) -> None:
        self.outbox.drain()
        self.assertEqual(balance("receivable"), Decimal(120))
        self.assertEqual(balance("revenue"), Decimal(-120))

    def test_a_paid_invoice_is_owed_no_more(self) -> None:
        record_payment(self.invoice.pk)
        self.outbox.drain()
        self.assertEqual(balance("receivable"), Decimal(0))
        self.assertEqual(balance("bank"), Decimal(120))

    def test_a_message_that_comes_twice_is_booked_once(self) -> None:
        message = self.outbox.drain()[0]
        self.assertIs(process_once("ledger.invoices", message), Processed.DUPLICATE)
        self.assertEqual(Entry.objects.count(), 2)

    @skipUnless(settings.CELERY_BROKER_URL, "OUTBOX_CELERY_URL is not set")
    def test_the_celery_task_books_an_invoice_once(self) -> None:
        self.outbox.drain(twice=True)
        self.assertEqual(balance("receivable"), Decimal(120))

    @skipUnless(settings.CELERY_BROKER_URL, "OUTBOX_CELERY_URL is not set")
    def test_a_payment_calls_the_durable_task(self) -> None:
        record_payment(self.invoice.pk)
        with self.assertLogs("example_project.ledger.tasks") as logs:
            self.outbox.drain()
        [line] = logs.output
        self.assertIn("has a balance of 0.00", line)

    @skipUnless(settings.SEND_REPLIES, "OUTBOX_CELERY_URL is not set")
    def test_the_reply_tells_billing_that_the_invoice_is_booked(self) -> None:
        self.outbox.drain(twice=True)
        self.invoice.refresh_from_db()
        reply = self.outbox.assert_enqueued(
            "entry.booked", {"number": self.invoice.number}, count=1
        )
        self.assertEqual(reply.aggregate_id, str(self.invoice.pk))
        self.assertTrue(self.invoice.is_booked)
