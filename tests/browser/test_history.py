"""The history's charts in a browser."""

import os
from math import sin
from pathlib import Path

import pytest
from axe_playwright_python.sync_playwright import Axe
from playwright.sync_api import expect

from django_outbox.consumers.history.figures import RELAYS, TOTAL, Figures
from tests.browser.conftest import LIST
from tests.support.history import store, this_minute

#: Whether every label of an axis is inside its chart's figure.
LABELS_FIT = """[...document.querySelectorAll('.outbox-plot text')].every((label) => {
  const own = label.getBoundingClientRect(), box = label.closest('figure').getBoundingClientRect();
  return own.left >= box.left - 1 && own.right <= box.right + 2 && own.bottom <= box.bottom + 1;
})"""


@pytest.fixture
def a_day(database):
    """A day with an outage, and an hour with a gap and a growing backlog."""
    now = this_minute()
    for ago in [
        *range(1440, 700, -15),
        *range(600, 60, -15),
        *range(60, 35, -1),
        *range(30, 0, -1),
    ]:
        handled = round((900 + 500 * sin(ago / 170) + 90 * sin(ago)) * (15 if ago > 60 else 1))
        stuck = max(22 - ago, 0) if ago > 6 else 0
        figures = Figures(0 if stuck else handled, 9 * stuck, 800 * stuck + ago % 7, 60 * stuck)
        store(now - ago, {TOTAL: figures, RELAYS: Figures(handled, 0)})


@pytest.mark.full
def test_the_charts_are_readable_and_their_table_stays_open(sit_down, a_day):
    somebody = sit_down("view")
    page = somebody.visit(f"{LIST}dashboard/")
    expect(page.get_by_role("img", name="Last hour. Backlog: latest")).to_be_visible()
    page.get_by_text("Last hour as a table").click()
    table = page.get_by_role("region", name="Last hour as a table")
    expect(table.get_by_role("cell", name="15 min")).to_be_visible()

    page.evaluate("document.querySelector('.outbox-history').dataset.old = ''")
    expect(page.locator("[data-old]")).to_have_count(0)
    expect(table).to_be_visible()
    assert somebody.complaints == []

    page.route("**/panel/", lambda route: None)  # Keep the elements that are measured below.
    for width in (1280, 400):
        page.set_viewport_size({"width": width, "height": 900})
        assert somebody.fits()
        assert page.evaluate(LABELS_FIT)
        for scheme in ("light", "dark"):
            page.emulate_media(color_scheme=scheme)
            page.wait_for_function("() => !document.getAnimations().length")
            if folder := os.environ.get("TEST_SCREENSHOTS"):
                page.screenshot(path=Path(folder, f"history-{width}-{scheme}.png"), full_page=True)
            found = Axe().run(page, context={"include": [[".outbox-history"]]})
            assert found.violations_count == 0, found.generate_report()
