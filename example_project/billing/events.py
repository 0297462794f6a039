"""The events that billing sends.

Each dataclass has its own ``schema``, so that the example needs neither pydantic nor msgspec. With one of them
installed, the schema can be generated from the fields, and consumers can ask for instances too.
"""

from __future__ import annotations

from dataclasses import dataclass
from datetime import date
from decimal import Decimal
from typing import Any, ClassVar

from django.conf import settings

from django_outbox.event_types import event_type
from django_outbox.webhooks import webhook_event
from example_project.database import ID

MONEY: dict[str, Any] = {"type": "string", "pattern": r"^-?[0-9]+\.[0-9]{2}$"}
CURRENCY: dict[str, Any] = {"type": "string", "pattern": "^[A-Z]{3}$"}


@dataclass(frozen=True)
class BilledCustomer:
    """The customer's details as they appear on an invoice."""

    id: int | str
    name: str
    tax_id: str | None


@event_type(
    "invoice.issued",
    aggregate_id="/invoice_id",
    index_by="/customer/tax_id",
    index_normalisers=["identifier"],
)
@dataclass(frozen=True)
class InvoiceIssued:
    """An invoice has been given its number and is being sent to the customer."""

    invoice_id: int | str
    number: str
    issued_on: date
    total: Decimal
    currency: str
    customer: BilledCustomer

    schema: ClassVar[dict[str, Any]] = {
        "type": "object",
        "properties": {
            "invoice_id": ID,
            "number": {"type": "string"},
            "issued_on": {"type": "string", "format": "date"},
            "total": MONEY,
            "currency": CURRENCY,
            "customer": {
                "type": "object",
                "properties": {
                    "id": ID,
                    "name": {"type": "string", "x-gdpr-sensitive": True},
                    "tax_id": {"type": ["string", "null"], "x-gdpr-sensitive": True},
                },
                "required": ["id", "name", "tax_id"],
                "additionalProperties": False,
            },
        },
        "required": ["invoice_id", "number", "issued_on", "total", "currency", "customer"],
        "additionalProperties": False,
    }


if settings.SEND_WEBHOOKS:
    # A project that always sends webhooks writes this as a decorator above @event_type.
    webhook_event(owner="/customer/id", owner_model="billing.Customer")(InvoiceIssued)


@event_type("invoice.paid", aggregate_id="/invoice_id")
@dataclass(frozen=True)
class InvoicePaid:
    """The customer has paid the invoice in full."""

    invoice_id: int | str
    number: str
    total: Decimal
    currency: str

    schema: ClassVar[dict[str, Any]] = {
        "type": "object",
        "properties": {
            "invoice_id": ID,
            "number": {"type": "string"},
            "total": MONEY,
            "currency": CURRENCY,
        },
        "required": ["invoice_id", "number", "total", "currency"],
        "additionalProperties": False,
    }
