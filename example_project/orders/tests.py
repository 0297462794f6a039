"""What the orders promise: a customer gets either the goods or their money back."""

from __future__ import annotations

from typing import Any
from unittest import mock, skipUnless

from django.conf import settings
from django.test import TestCase

from django_outbox.exceptions import RejectMessage
from django_outbox.testing import OutboxTestMixin
from example_project.orders import partners


@skipUnless(settings.TAKE_ORDERS, "TAKE_ORDERS is not set")
class OrderTests(OutboxTestMixin, TestCase):
    def outcome(self, country: str) -> tuple[str, int, int]:
        """Place an order, and return its last status and the numbers of payments and refunds."""
        from example_project.orders.services import place_order

        partners.payments.clear()
        partners.refunds.clear()
        order = place_order(1200, country)
        self.outbox.drain(allow_failures=True)
        order.refresh_from_db()
        return order.status, len(partners.payments), len(partners.refunds)

    def test_an_order_is_paid_and_shipped(self) -> None:
        self.assertEqual(self.outcome("DE"), ("shipped", 1, 0))

    def test_a_failed_shipment_is_refunded(self) -> None:
        self.assertEqual(self.outcome("AQ"), ("refunded", 1, 1))

    def test_a_payment_whose_answer_was_lost_is_refunded(self) -> None:
        def lose_answer(*arguments: Any, charge: Any = partners.charge) -> None:
            charge(*arguments)
            raise RejectMessage("no answer")

        with mock.patch.object(partners, "charge", lose_answer):
            self.assertEqual(self.outcome("DE"), ("refunded", 1, 1))

    def test_a_payment_that_was_never_made_is_not_refunded(self) -> None:
        with mock.patch.object(partners, "charge", side_effect=RejectMessage("no answer")):
            self.assertEqual(self.outcome("DE"), ("cancelled", 0, 0))
