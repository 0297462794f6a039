"""An order, whose status shows how far it has come."""

from __future__ import annotations

from django.db import models


class Order(models.Model):
    """An order is placed, paid and shipped. If a step fails, it is cancelled and perhaps refunded."""

    cents = models.PositiveIntegerField()
    country = models.CharField(max_length=2)
    status = models.CharField(max_length=10, default="placed")
    #: The id of the event ``order.placed``, under which the request for the payment is recorded.
    placed_id = models.UUIDField()

    def __str__(self) -> str:
        return f"Order {self.pk}"
