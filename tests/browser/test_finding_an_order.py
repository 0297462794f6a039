"""Somebody who knows only an order's number finds its events."""

from playwright.sync_api import expect

from django_outbox.admin import call_search
from tests.integration.admin.conftest import make

ORDER = "SO-88213"


def test_the_number_leads_to_the_event_without_being_in_an_address(sit_down, monkeypatch):
    monkeypatch.setattr(call_search, "MATCHES", 2)
    for topic in ("order.placed", "order.paid", "warehouse.shipment.requested"):
        make(topic=topic, payload={"order": {"number": ORDER}})
    somebody, addresses = sit_down("view"), []
    page = somebody.visit()
    page.context.on("request", lambda it: addresses.append((it.url, it.headers)))
    page.get_by_label("Search", exact=True).fill(ORDER)
    page.keyboard.press("Enter")
    expect(page.get_by_text("No message was found.")).to_be_visible()
    page.get_by_role("button", name="Look in payloads").click()
    expect(page.get_by_role("status")).to_contain_text("found 2")
    page.get_by_role("button", name="Search older messages").click()
    expect(page.get_by_role("status")).to_contain_text("No older message")
    with page.context.expect_page() as opened:
        page.locator(".outbox-short-id").click()
    expect(opened.value.get_by_role("heading", name="order.placed")).to_be_visible()
    assert ORDER not in str(addresses)
    assert somebody.complaints == []
