"""What the pages look like: readable in light, dark and at 400 px, and to those who do not see them."""

from __future__ import annotations

from typing import Any

import pytest
from axe_playwright_python.sync_playwright import Axe
from playwright.sync_api import Page, expect

from tests.browser.admin_pages import PAGES, everything, open_page
from tests.browser.conftest import LIST
from tests.integration.admin.dead_letters import letters, plant
from tests.support.plants import Plant
from tests.support.threads import wait_until

__all__ = ["everything", "letters", "plant"]

#: Of Django's own pages, not of what stands in them.
DJANGOS = ["#header", "#nav-sidebar", ".breadcrumbs", "#footer"]


@pytest.fixture(autouse=True)
def rare_refreshes(server: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    """These tests change no data, so the dashboard need not be rendered five times a second."""
    monkeypatch.setattr("django_outbox.admin.dashboard.SECONDS", 30)


EVERY_PERMISSION = (
    *("view", "requeue", "discard", "replay", "reveal", "operate_pause"),
    *("view_externalcall", "resolve_externalcall", "view_relayprocess", "view_consumerprocess"),
)


@pytest.mark.full_except("list", "dashboard", "message", "confirmation")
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


@pytest.mark.full_except("list")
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
    view = page.get_by_role("link", name="View", exact=True)
    letter = page.get_by_title(letters[0], exact=True)
    for link, content in ((None, None), (view, ".outbox-letters"), (letter, "pre")):
        if link:
            link.click()
            page.locator(content).wait_for()
        assert somebody.fits()
        assert somebody.complaints == []
        found = Axe().run(page, context={"exclude": [[each] for each in DJANGOS]})
        assert found.violations_count == 0, found.generate_report()
        somebody.complaints.clear()  # about what Axe has put into the page
    page.go_back()
    page.set_viewport_size({"width": 1440, "height": 900})
    row = page.locator(".outbox-letters tbody tr").first.bounding_box()
    assert row["y"] + 12 * row["height"] <= 900


def background(page: Page) -> str:
    return str(
        page.evaluate("getComputedStyle(document.querySelector('.outbox-tile')).backgroundColor")
    )


@pytest.mark.full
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
