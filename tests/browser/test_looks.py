"""What the pages look like: readable in light, dark and at 400 px, and to those who do not see them."""

from __future__ import annotations

from datetime import timedelta
from typing import Any

import pytest
from axe_playwright_python.sync_playwright import Axe
from django.utils import timezone
from playwright.sync_api import Page, expect

from django_outbox.models import CallState, ExternalCall, RelayProcess, Status
from tests.browser.conftest import LIST
from tests.integration.admin.conftest import make, one_in_every_state
from tests.integration.admin.test_dead_letters import letters, plant
from tests.integration.operations.test_status import deliver, process
from tests.support.plants import Plant
from tests.support.threads import wait_until

__all__ = ["letters", "plant"]

PAGES = [
    *("list", "dead messages", "dashboard", "message", "revealed message", "confirmation"),
    *("call", "answer about a call", "consumers", "consumer", "discarding for a consumer"),
]
CALLS = "/admin/django_outbox/externalcall/"
#: Of Django's own pages, not of what stands in them.
DJANGOS = ["#header", "#nav-sidebar", ".breadcrumbs", "#footer"]


@pytest.fixture(autouse=True)
def rare_refreshes(server: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    """These tests change no data, so the dashboard need not be rendered five times a second."""
    monkeypatch.setattr("django_outbox.admin.dashboard.SECONDS", 30)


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


EVERY_PERMISSION = (
    *("view", "requeue", "discard", "replay", "reveal", "operate_pause"),
    *("view_externalcall", "resolve_externalcall", "view_relayprocess", "view_consumerprocess"),
)


@pytest.mark.parametrize("name", PAGES)
def test_a_page_breaks_no_rule_of_axe_or_the_policy_and_fits_into_400_px(
    name: str, sit_down: Any, everything: dict[str, Any]
):
    somebody = sit_down(*EVERY_PERMISSION)
    page = open_page(somebody, name, everything)
    assert somebody.complaints == []
    for scheme in ("light", "dark"):
        page.emulate_media(color_scheme=scheme)
        # The admin fades colours in: axe would look at one in between.
        wait_until(lambda: page.evaluate("!document.getAnimations().length"), "nothing fades", 0.05)
        found = Axe().run(page, context={"exclude": [[each] for each in DJANGOS]})
        assert found.violations_count == 0, f"{scheme}\n{found.generate_report()}"
    page.set_viewport_size({"width": 400, "height": 800})
    assert somebody.fits()


@pytest.mark.parametrize(
    ("name", "width", "height"),
    [("dead messages", 1280, 720), ("dead messages", 400, 800), ("list", 400, 700)],
)
def test_the_first_message_is_above_the_fold(
    name: str, width: int, height: int, sit_down: Any, everything: Any
):
    somebody = sit_down(*EVERY_PERMISSION, viewport={"width": width, "height": height})
    page = open_page(somebody, name, everything)
    expect(page.locator("#result_list tbody tr").first).to_be_in_viewport(timeout=1000)


def test_dead_letters_can_be_read_by_everybody_and_on_a_telephone(
    sit_down: Any, plant: Plant, letters: list[str]
):
    somebody = sit_down("view", "requeue", "discard", viewport={"width": 400, "height": 800})
    page = somebody.visit(f"{LIST}dead-letters/")
    for link in (None, letters[0]):
        if link:
            page.get_by_role("link", name=link).click()
            page.locator("pre").wait_for()
        assert somebody.fits()
        assert somebody.complaints == []
        found = Axe().run(page, context={"exclude": [[each] for each in DJANGOS]})
        assert found.violations_count == 0, found.generate_report()
        somebody.complaints.clear()  # about what Axe has put into the page


def background(page: Page) -> str:
    return str(
        page.evaluate("getComputedStyle(document.querySelector('.outbox-tile')).backgroundColor")
    )


def test_the_dashboard_follows_the_system_s_and_the_admin_s_own_theme(
    sit_down: Any, everything: dict[str, Any]
):
    somebody = sit_down("view", color_scheme="light")
    page = open_page(somebody, "dashboard", everything)
    light = background(page)
    page.emulate_media(color_scheme="dark")
    dark = background(page)
    assert light != dark
    page.evaluate("document.documentElement.dataset.theme = 'light'")
    assert background(page) == light
    page.emulate_media(color_scheme="light")
    page.evaluate("document.documentElement.dataset.theme = 'dark'")
    assert background(page) == dark
