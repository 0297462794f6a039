"""Every page of the admin, with data to show and the steps that open it."""

from __future__ import annotations

from datetime import timedelta
from typing import Any

import pytest
from django.utils import timezone
from playwright.sync_api import Page

from django_outbox.models import CallState, ExternalCall, RelayProcess, Status
from tests.browser.conftest import LIST
from tests.integration.admin.conftest import make, one_in_every_state
from tests.support.status import deliver, process

PAGES = [
    *("list", "dead messages", "dashboard", "message", "revealed message", "confirmation"),
    *("call", "answer about a call", "consumers", "consumer", "discarding for a consumer"),
    "table of dead letters",
]
CALLS = "/admin/django_outbox/externalcall/"


@pytest.fixture
def everything(person: Any) -> dict[str, Any]:
    """Something of all that the pages can show."""
    since = (timezone.now() - timedelta(minutes=7)).isoformat()
    outage = {"default": {"reason": "the broker cannot be reached", "since": since}}
    RelayProcess.objects.create(name="host-with-a-rather-long-name.example.org:4711", topics="#")
    RelayProcess.objects.create(name="host:2", topics="#", breakers=outage)
    for topic in ("invoice.issued", "customer.address.changed.by.themselves"):
        make(
            topic=topic,
            last_error="no queue is bound for its topic: 312 NO_ROUTE",
            last_cause="returned",
            attempts=10,
        )
    deliver("ledger", 37, available_at=timezone.now() - timedelta(minutes=6))
    deliver("send-the-welcome-mail-to-new-customers", 2, status="dead", last_cause="raised")
    process("worker-1:17", {"seen_at": timezone.now() - timedelta(minutes=6), "handled": 120_433})
    failing = {
        "recently_handled": 90,
        "recently_failed": 14,
        "cause": "raised",
        "error": "KeyError",
    }
    process("worker-2:18", consumer="send-the-welcome-mail-to-new-customers", **failing)
    process(
        "worker-3:19",
        transport="celery",
        queue="reports",
        consumer="reports.tasks.render",
        recently_handled=7,
    )
    message_id = make(Status.PUBLISHED, topic="order.placed").message_id
    call = ExternalCall.objects.create(
        consumer="payments",
        message_id=message_id,
        state=CallState.UNKNOWN,
        last_error="TimeoutError",
    )
    return {**one_in_every_state(), "person": person, "call": call}


def open_page(somebody: Any, name: str, messages: dict[str, Any]) -> Page:
    paths = {
        "list": LIST,
        "dead messages": f"{LIST}?state=dead&topic=%23",
        "dashboard": f"{LIST}dashboard/",
        "message": f"{LIST}{messages['blocked'].pk}/change/",
        "revealed message": f"{LIST}{messages['person'].pk}/change/",
        "consumers": f"{LIST}consumers/",
        "consumer": f"{LIST}consumers/consumer/?name=send-the-welcome-mail-to-new-customers",
        "discarding for a consumer": f"{LIST}consumers/consumer/?name=ledger",
        "table of dead letters": f"{LIST}dead-letters/",
        "confirmation": f"{LIST}?state=dead",
        "call": f"{CALLS}{messages['call'].pk}/change/",
        "answer about a call": f"{CALLS}{messages['call'].pk}/change/",
    }
    page: Page = somebody.visit(paths[name])
    if name == "revealed message":
        page.get_by_role("button", name="Reveal personal data").click()
        page.locator("mark").first.wait_for()
    if name == "confirmation":
        page.get_by_role("button", name="Requeue everything that matches…").click()
        page.get_by_label("Reason").wait_for()
    if name == "discarding for a consumer":
        page.get_by_role("button", name="Discard all…").click()
        page.get_by_label("Reason").wait_for()
    if name == "answer about a call":
        page.get_by_role("button", name="Record the outcome…").click()
        page.get_by_label("Reason").wait_for()
    return page
