"""Customers, and the invoices that are drawn up, issued and paid."""

from __future__ import annotations

from decimal import Decimal

from django.db import models
from django.utils.translation import gettext_lazy as _

from django_outbox.encryption import BlindIndexField, EncryptedCharField, EncryptedEmailField


class Customer(models.Model):
    """A customer. The personal fields are encrypted, and the tax number is searchable."""

    name = EncryptedCharField(_("name"), max_length=200)
    email = EncryptedEmailField(_("e-mail"))
    tax_id = EncryptedCharField(_("tax number"), max_length=30, null=True, blank=True)
    tax_id_index = BlindIndexField("tax_id", normalisers=["identifier"], unique=True)
    tax_id_last4 = BlindIndexField(
        "tax_id", normalisers=["digits"], index_name="last4", part="last:4"
    )

    def __str__(self) -> str:
        # Leave out the name, because logs and error pages show this text.
        return f"customer {self.pk}"


class Invoice(models.Model):
    """An invoice. ``version`` counts its state changes and is the sequence of its events."""

    class State(models.TextChoices):
        DRAFT = "draft", _("draft")
        ISSUED = "issued", _("issued")
        PAID = "paid", _("paid")

    customer = models.ForeignKey(Customer, models.PROTECT, related_name="invoices")
    number = models.CharField(_("number"), max_length=20, unique=True, null=True, editable=False)  # noqa: DJ001 - NULL: no number yet, and unique all the same
    state = models.CharField(
        _("state"), max_length=10, choices=State, default=State.DRAFT, editable=False
    )
    currency = models.CharField(_("currency"), max_length=3, default="EUR")
    total = models.DecimalField(
        _("total"), max_digits=12, decimal_places=2, default=Decimal(0), editable=False
    )
    issued_on = models.DateField(_("issued on"), null=True, editable=False)
    is_booked = models.BooleanField(_("booked"), default=False, editable=False)
    version = models.PositiveIntegerField(default=0, editable=False)

    def __str__(self) -> str:
        return self.number or f"draft {self.pk}"

    def sum_of_lines(self) -> Decimal:
        """Return the sum of the invoice's lines."""
        # Not aggregate(), which MongoDB's backend cannot run inside a transaction.
        total = sum((line.quantity * line.unit_price for line in self.lines.all()), Decimal(0))
        return total.quantize(Decimal("0.01"))


class InvoiceLine(models.Model):
    """One line item of an invoice."""

    invoice = models.ForeignKey(Invoice, models.CASCADE, related_name="lines")
    description = models.CharField(_("description"), max_length=200)
    quantity = models.PositiveIntegerField(_("quantity"), default=1)
    unit_price = models.DecimalField(_("unit price"), max_digits=12, decimal_places=2)

    def __str__(self) -> str:
        return self.description
