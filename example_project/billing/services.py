"""The billing operations. Each one commits its change and its event in one transaction."""

from __future__ import annotations

from decimal import Decimal

from django.conf import settings
from django.core.mail import send_mail
from django.utils import timezone

from django_outbox import enqueue
from example_project.billing.events import BilledCustomer, InvoiceIssued, InvoicePaid
from example_project.billing.models import Customer, Invoice, InvoiceLine
from example_project.database import plain_id, transaction


class WrongState(Exception):
    """The invoice is not in the state that this step starts from. Nothing was changed."""

    def __init__(self, invoice: Invoice, expected: str) -> None:
        super().__init__(f"Invoice {invoice} is {invoice.state}, not {expected}.")


@transaction.atomic
def draw_up_invoice(customer: Customer, lines: list[tuple[str, int, Decimal]]) -> Invoice:
    """Create a draft invoice. No other app needs to know, so there is no event."""
    invoice = Invoice.objects.create(customer=customer)
    InvoiceLine.objects.bulk_create(
        InvoiceLine(invoice=invoice, description=text, quantity=quantity, unit_price=price)
        for text, quantity, price in lines
    )
    return invoice


@transaction.atomic
def issue_invoice(invoice_id: int, *, priority: int = 0) -> Invoice:
    """Number a draft and enqueue its event. Raise ``WrongState`` if it is not a draft."""
    invoice = _locked(invoice_id, Invoice.State.DRAFT)
    invoice.state = Invoice.State.ISSUED
    invoice.issued_on = timezone.localdate()
    invoice.number = f"{invoice.issued_on.year}-{str(invoice.pk)[-15:]:0>6}"  # 2026-000017
    invoice.total = invoice.sum_of_lines()
    _save(invoice)
    customer = invoice.customer
    event = InvoiceIssued(
        invoice_id=plain_id(invoice.pk),
        number=invoice.number,
        issued_on=invoice.issued_on,
        total=invoice.total,
        currency=invoice.currency,
        customer=BilledCustomer(plain_id(customer.pk), customer.name, customer.tax_id),
    )
    enqueue(event, aggregate=invoice, sequence=invoice.version, priority=priority)
    return invoice


@transaction.atomic
def record_payment(invoice_id: int) -> Invoice:
    """Mark an issued invoice as paid. Raise ``WrongState`` if it is in another state."""
    invoice = _locked(invoice_id, Invoice.State.ISSUED)
    invoice.state = Invoice.State.PAID
    _save(invoice)
    assert invoice.number is not None  # noqa: S101 - every issued invoice has a number
    event = InvoicePaid(
        invoice_id=plain_id(invoice.pk),
        number=invoice.number,
        total=invoice.total,
        currency=invoice.currency,
    )
    enqueue(event, aggregate=invoice, sequence=invoice.version)
    if settings.SEND_RECEIPTS:
        # Like the event, the mail is sent only if this transaction commits.
        text = f"We have received {invoice.total} {invoice.currency}. Thank you!"
        send_mail(f"Receipt for {invoice}", text, "billing@example.com", [invoice.customer.email])
    return invoice


def _locked(invoice_id: int, state: str) -> Invoice:
    # The lock keeps two people from issuing one draft twice; without it `version` could repeat.
    # MongoDB has no such lock: there the second of them fails when it saves.
    invoice = Invoice.objects.select_for_update().get(pk=invoice_id)
    if invoice.state != state:
        raise WrongState(invoice, state)
    return invoice


def _save(invoice: Invoice) -> None:
    invoice.version += 1
    invoice.save()
