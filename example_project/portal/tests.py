"""A customer manages its own endpoints, and no others."""

from __future__ import annotations

from decimal import Decimal
from unittest import skipUnless

from django.conf import settings
from django.contrib.auth.models import User
from django.test import TestCase
from django.urls import reverse

from django_outbox import webhooks
from django_outbox.testing import OutboxTestMixin
from example_project.billing.models import Customer
from example_project.billing.services import draw_up_invoice, issue_invoice

FORM = {"url": "https://example.com/hooks", "topics": "invoice.issued", "headers": "s3cret"}


@skipUnless(settings.SEND_WEBHOOKS, "Set SEND_WEBHOOKS=true.")
class PortalTests(OutboxTestMixin, TestCase):
    def setUp(self) -> None:
        super().setUp()
        self.customer = Customer.objects.create(name="Ada Example", email="ada@example.com")
        self.client.force_login(User.objects.create_superuser("staff"))
        self.list_page = reverse("portal:endpoints", args=[self.customer.pk])
        self.page = self.client.post(self.list_page, FORM)["Location"]

    def test_the_token_is_sent_but_never_shown(self) -> None:
        issue_invoice(draw_up_invoice(self.customer, [("Consulting", 1, Decimal(60))]).pk)
        self.outbox.drain()
        [request] = self.outbox.webhooks
        self.assertEqual(request.headers["Authorization"], "Bearer s3cret")
        page = self.client.get(self.page)
        self.assertContains(page, "<td>delivered</td>")
        self.assertNotContains(page, "s3cret")

    def test_an_invalid_url_is_explained(self) -> None:
        page = self.client.post(self.page, {**FORM, "url": "example"})
        self.assertEqual(list(page.context["form"].errors), ["url"])

    def test_the_buttons(self) -> None:
        for action in ("retry", "resend", "test", "resume", "delete-token"):
            answer = self.client.post(f"{self.page}actions/", {"action": action})
            self.assertRedirects(answer, self.page)
        endpoint = webhooks.endpoints_of(self.customer).get()
        self.assertEqual((endpoint.header_names, webhooks.events_of(endpoint).count()), ([], 1))
        answer = self.client.post(f"{self.page}actions/", {"action": "delete"}, follow=True)
        self.assertContains(answer, "no endpoints")

    def test_the_admin_links_to_the_page(self) -> None:
        page = self.client.get(reverse("admin:billing_customer_change", args=[self.customer.pk]))
        self.assertContains(page, self.list_page)

    def test_another_customers_endpoint_is_not_found(self) -> None:
        other = Customer.objects.create(name="Bob Example", email="bob@example.com")
        endpoint = webhooks.endpoints_of(self.customer).get()
        page = self.client.get(reverse("portal:endpoint", args=[other.pk, endpoint.pk]))
        self.assertEqual(page.status_code, 404)
