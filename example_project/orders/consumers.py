"""Charge and ship an order, and refund it if either step fails.

Each handler first checks the order's status, so that a repeated or requeued event does nothing.
"""

from __future__ import annotations

from functools import partial
from typing import Any

from django_outbox import Message
from django_outbox.causes import Cause
from django_outbox.consumers import (
    NOT_MADE,
    Found,
    consumer,
    find_call,
    once_outside,
    same_key_again,
)
from example_project.orders import partners
from example_project.orders.models import Order
from example_project.orders.services import advance

OPTIONS: dict[str, Any] = {"mode": "seen", "max_rate": "5/s", "outage_on": ConnectionError}


def _order(message: Message, status: str) -> Order | None:
    return Order.objects.filter(pk=message.payload["id"], status=status).first()


def _find_payment(key: str) -> Any:
    payment = partners.find_payment(key)
    return Found(payment) if payment else NOT_MADE


def cancel(message: Message, cause: Cause) -> None:
    """Cancel the order whose payment or shipment has become a dead letter."""
    if order := _order(message, message.topic.removeprefix("order.")):
        advance(order, "cancelled")


@consumer("order.placed", name="orders.pay", on_give_up=cancel, **OPTIONS)
def pay(message: Message) -> None:
    """Charge the customer."""
    if order := _order(message, "placed"):
        once_outside(message, partial(partners.charge, order.cents), look_up=_find_payment)
        advance(order, "paid")


@consumer("order.paid", name="orders.ship", on_give_up=cancel, **OPTIONS)
def ship(message: Message) -> None:
    """Book the shipment, and cancel the order if the carrier declines it."""
    if order := _order(message, "paid"):
        book = partial(partners.ship, order.country)
        tracking = once_outside(message, book, look_up=same_key_again)
        advance(order, "shipped" if tracking else "cancelled")


@consumer("order.cancelled", name="orders.refund", **OPTIONS)
def refund(message: Message) -> None:
    """Refund the payment if there is one. A request that has timed out may have made it."""
    if order := _order(message, "cancelled"):
        paid = find_call(order.placed_id, consumer="orders.pay", look_up=_find_payment)
        if isinstance(paid, Found):
            once_outside(message, partial(partners.refund, paid.outcome), look_up=same_key_again)
            advance(order, "refunded")
