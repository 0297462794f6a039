"""Support finds out what happened to invoice 4711. Set ``TEST_SCREENSHOTS`` to keep pictures."""

import os

import pytest
from django.db import transaction
from playwright.sync_api import expect

from django_outbox import enqueue
from django_outbox.consumers.registry import Mode
from django_outbox.idempotency.calls import once_outside
from tests.browser.conftest import LIST
from tests.support.celery_shop import PATH, shop
from tests.support.databases import on_postgresql_and_mysql
from tests.support.deliveries import consume
from tests.support.receiving import STORING, foreign, receive
from tests.support.stored_deliveries import PUBLISHERS, consumer, deployed

__all__ = ["shop"]
pytestmark = on_postgresql_and_mysql


def submit(message):
    once_outside(message, lambda key: {"signed_by": "Ada Lovelace"}, name="submit")
    with transaction.atomic():
        enqueue("invoice.accepted", {}, aggregate=("order", message.aggregate_id))


def fail(message):
    raise LookupError


class Support:
    """An operator with every permission."""

    def __init__(self, somebody, database):
        self.somebody = somebody
        self.page = somebody.page
        self._database = database

    def press(self, name):
        self.page.get_by_role("button", name=name, exact=True).click()

    def search(self, text):
        self.somebody.visit(LIST)
        self.page.get_by_label("Search", exact=True).fill(str(text))
        self.press("Search")

    def confirm(self, action, reason):
        self.page.get_by_label("Reason").fill(reason)
        self.press(action)
        expect(self.page.locator(".messagelist .success")).to_be_visible()

    def look(self, name):
        self.page.wait_for_load_state()
        assert self.somebody.fits()
        if folder := os.environ.get("TEST_SCREENSHOTS"):
            self.page.screenshot(path=f"{folder}/{name}-{self._database}.png", full_page=True)


@pytest.fixture
def support(request, sit_down, shop, outbox_settings):
    outbox_settings(PUBLISHERS=PUBLISHERS, CELERY={"APP": PATH, **STORING})
    somebody = sit_down("view", "requeue", "discard", "replay", "reveal", "view_externalcall")
    yield Support(somebody, request.node.callspec.id)
    assert somebody.complaints == []


def test_a_received_invoice_is_found_with_its_request_and_its_past(support):
    page = support.page
    integrator = consumer("integrator", "invoice.issued", handler=submit, mode=Mode.SEEN)
    with deployed(integrator, consumer("mail", "invoice.accepted")):
        event = foreign({"invoice": 4711}, "invoice.issued", event_id="invoice-1", aggregate=17)
        receive(event, foreign({"name": "a customer"}, "customer.created", aggregate=4711))
        consume()
        support.search(4711)
        support.look("number")
        support.press("Look for 4711 in payloads")
        expect(page.locator(".field-name")).to_contain_text("invoice.issued")

        support.search("invoice-1")
        expect(page.locator(".outbox-related")).to_contain_text("invoice.accepted")
        expect(page.locator("[data-request=submit]")).to_contain_text("succeeded")
        assert "Lovelace" not in page.content()
        support.press("Replay…")
        support.confirm("Replay", "after the restore")
        support.press("Discard for integrator…")
        expect(page.locator("[data-fate] dt")).to_have_text(["Already handled by"])
        support.look("discard-of-replay")
        consume()

        support.search(event.id)
        support.press("Reveal personal data")
        expect(page.locator("[data-request=submit]")).to_contain_text("Ada Lovelace")
        expect(page.locator(".outbox-timeline strong")).to_have_text(
            [
                "Received",
                "Handled: integrator",
                "Replay: after the restore",
                "Skipped: integrator",
                "Personal data revealed",
            ]
        )
        support.look("replayed")
        page.set_viewport_size({"width": 400, "height": 800})
        support.look("replayed-narrow")


@pytest.mark.full
def test_a_dead_invoice_is_discarded_for_all_and_restored_for_one(support):
    page = support.page
    failing = (consumer(it, "invoice.#", handler=fail, max_attempts=1) for it in ("ledger", "mail"))
    with deployed(*failing):
        topics = ("invoice.issued", "invoice.sent", "invoice.paid")
        first, *later = (foreign(topic=topic, aggregate=4711) for topic in topics)
        receive(first, *later)
        consume()
        support.search(first.id)
        support.look("dead")
        support.press("Discard for all consumers…")
        expect(page.locator("#content-main > p").first).to_have_text(
            "This releases 2 later events for ledger (2), mail (2)."
        )
        support.look("releases")
        support.confirm("Discard", "issued by hand")
        support.press("Restore for ledger…")
        support.confirm("Restore", "a mistake")
        page.get_by_role("link", name="History of admin actions").click()
        expect(page.locator(".outbox-timeline strong")).to_have_text(
            ["Discard (ledger, mail): issued by hand", "Restore (ledger): a mistake"]
        )
        support.look("history")
        support.somebody.visit("/admin/django_outbox/auditentry/")
        expect(page.locator(".field-summary").first).to_contain_text("Restore")
        expect(page.locator(".field-summary").last).to_contain_text(f"{first.id}, for ledger, mail")
        support.look("audit")
