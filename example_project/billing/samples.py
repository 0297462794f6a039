"""Sample data for the commands ``outbox_demo`` and ``issue_invoices``."""

from decimal import Decimal

from example_project.billing.models import Customer, Invoice
from example_project.billing.services import draw_up_invoice

TAX_ID = "DE 123 456 789"


def draft() -> Invoice:
    """Create a draft invoice, and on the first run also its customer."""
    customer, _ = Customer.objects.get_or_create(
        tax_id=TAX_ID, defaults={"name": "Ada Example", "email": "ada@example.com"}
    )
    lines = [("Consulting, hours", 8, Decimal("95.00")), ("Travel", 1, Decimal("42.50"))]
    return draw_up_invoice(customer, lines)
