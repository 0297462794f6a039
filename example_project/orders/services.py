"""The changes of an order. Each commits together with the event that starts the next step."""

from __future__ import annotations

from uuid import uuid4

from django.db import transaction

from django_outbox import enqueue
from example_project.orders.models import Order


@transaction.atomic
def place_order(cents: int, country: str) -> Order:
    """Create an order, which the consumers then charge and ship."""
    order = Order.objects.create(cents=cents, country=country, placed_id=uuid4())
    enqueue("order.placed", {"id": order.pk}, aggregate=order, message_id=order.placed_id)
    return order


@transaction.atomic
def advance(order: Order, status: str) -> None:
    """Change the status and announce that, unless the order has changed since it was read."""
    if Order.objects.filter(pk=order.pk, status=order.status).update(status=status):
        enqueue(f"order.{status}", {"id": order.pk}, aggregate=order)
