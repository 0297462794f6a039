"""The admin works under Django's own theme, Unfold, Jazzmin and Grappelli.

Set ``TEST_SCREENSHOTS`` to a directory to get a picture of every page::

    TEST_SCREENSHOTS=screenshots pytest -m "" tests/browser/test_themes.py
"""

import os
import re
from pathlib import Path

import django
import pytest
from django.contrib.auth.models import User
from playwright.sync_api import expect

from django_outbox.models import OutboxMessage, Status
from tests.browser.admin_pages import CALLS, PAGES, everything, open_page
from tests.browser.conftest import LIST
from tests.integration.admin.conftest import make
from tests.support.children import Child

__all__ = ["everything"]

OTHER_PAGES = {
    "relays": "/admin/django_outbox/relayprocess/",
    "calls": CALLS,
    "inbox": "/admin/django_outbox/processedmessage/",
    "dead letters": f"{LIST}dead-letters/",
    "keys": "/admin/django_outbox_encryption/keyfingerprint/",
}


class ThemedServer:
    def __init__(self, theme, url):
        self.theme, self.url = theme, url


# Unfold changes the admin most. The other browser tests use Django's own theme.
OTHERS = [pytest.param(name, marks=pytest.mark.deep) for name in ("django", "jazzmin", "grappelli")]


@pytest.fixture(params=["unfold", *OTHERS])
def server(request, database, monkeypatch):
    monkeypatch.setenv("TEST_ADMIN_THEME", request.param)
    monkeypatch.setenv("DJANGO_SETTINGS_MODULE", "tests.browser.themed_site")
    from tests.browser.themed_site import serve

    with Child(serve) as child:
        yield ThemedServer(request.param, child.hear())


def check(somebody, server, name):
    page = somebody.page
    if folder := os.environ.get("TEST_SCREENSHOTS"):
        version = "".join(map(str, django.VERSION[:2]))
        page.screenshot(
            path=Path(folder) / f"{version}-{server.theme}-{name}.png", full_page=name != "selected"
        )
    assert somebody.fits(), name
    assert somebody.complaints == [], name


@pytest.mark.full
def test_every_page_opens_and_messages_can_be_requeued(server, sit_down, everything):
    somebody = sit_down()
    User.objects.update(is_superuser=True)
    for name in PAGES:
        open_page(somebody, name, everything)
        check(somebody, server, name)
    expect(somebody.visit("/admin/").locator(f'a[href$="{LIST}dashboard/"]').last).to_be_visible()
    check(somebody, server, "index")
    for name, path in OTHER_PAGES.items():
        somebody.visit(path)
        check(somebody, server, name)

    page = somebody.visit(f"{LIST}?state=dead")
    expect(page.get_by_role("search").locator("#outbox-text")).to_be_visible()
    # The status and the tabs are above the results and as wide as those, not beside the title.
    dashboard, tabs, results = (
        page.locator(each).bounding_box()
        for each in (".outbox-above", ".outbox-tabs", "#result_list")
    )
    assert dashboard["y"] < tabs["y"] < results["y"]
    assert min(dashboard["width"], tabs["width"]) > 0.9 * results["width"]

    chosen = everything["dead"]
    page.locator(f'input[name="_selected_action"][value="{chosen.pk}"]').check()
    page.locator("select[name=action]").select_option("requeue_selected", force=True)
    check(somebody, server, "selected")
    page.locator("button[name=index]").click()
    page.get_by_label("Reason").fill("the queue exists now")
    page.get_by_role("button", name=re.compile("^Requeue")).click()
    page.wait_for_url(re.compile("state=dead"))
    assert OutboxMessage.objects.get(pk=chosen.pk).status == Status.PENDING
    assert OutboxMessage.objects.dead().count() == 2

    somebody.visit(CALLS)
    page.locator('input[name="_selected_action"]').check()
    page.locator("select[name=action]").select_option("resolve_selected", force=True)
    page.locator("button[name=index]").click()
    expect(page.get_by_label("Reason")).to_be_visible()

    for _ in range(100):
        make(Status.PUBLISHED)
    somebody.visit(f"{LIST}?state=published")
    page.locator("#action-toggle").check()
    # Unfold labels the checkbox for this page "Select all rows". The link for all pages has a number.
    expect(page.get_by_text(re.compile(r"Select all \d"))).to_have_count(0)
    page.locator("#action-toggle").uncheck()  # the action bar of Unfold covers the page links
    page.locator('a[href*="p=2"]').last.click()
    expect(page.locator('input[name="_selected_action"]')).to_have_count(2)
    check(somebody, server, "second page")
