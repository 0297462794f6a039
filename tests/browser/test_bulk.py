"""The progress page of a bulk action, under a strict Content-Security-Policy."""

from __future__ import annotations

import os

import pytest
from playwright.sync_api import expect

from django_outbox.admin import actions, bulk
from django_outbox.models import AuditEntry, OutboxMessage
from tests.browser.conftest import LIST
from tests.integration.admin.conftest import make

pytestmark = pytest.mark.thorough


def photograph(page, name):
    if directory := os.environ.get("TEST_SCREENSHOTS"):
        page.screenshot(path=f"{directory}/bulk-{name}.png")


def begin(somebody, action, monkeypatch):
    monkeypatch.setattr(actions, "CHUNK", 2)
    monkeypatch.setattr(bulk, "SECONDS", 0)
    monkeypatch.setattr(bulk, "SECONDS_BY_HAND", 0)
    for _ in range(7):
        make()
    page = somebody.visit(f"{LIST}?state=dead") if action == "requeue" else somebody.page
    if action != "requeue":
        page.goto(f"{somebody.address}{LIST}?state=dead")
    photograph(page, f"{action}-list")
    page.locator(f".outbox-everything form[action$='{action}/'] button").press("Enter")
    page.locator("#id_reason").fill("OPS-118")
    assert page.locator(".outbox-danger").count() == (action == "discard")
    photograph(page, f"{action}-confirm")
    return page


def test_the_steps_follow_each_other_and_survive_a_lost_request(sit_down, monkeypatch):
    somebody = sit_down("view", "requeue", "discard")
    page = begin(somebody, "requeue", monkeypatch)
    posts = []

    def lose_the_second(route):
        posts.extend([route] * (route.request.method == "POST"))
        if len(posts) == 2:
            photograph(page, "running")
            route.fetch()  # The server does the step, but its answer does not arrive.
            route.abort()
        else:
            route.continue_()

    page.route("**/progress/**", lose_the_second)
    page.keyboard.press("Enter")

    expect(page.locator(".outbox-progress a.button")).to_be_focused()
    expect(page.locator("progress")).to_have_attribute("value", "100")
    assert OutboxMessage.objects.pending().count() == AuditEntry.objects.get().count == 7
    assert [each for each in somebody.complaints if "ERR_FAILED" not in each] == []
    photograph(somebody.visit("/admin/django_outbox/auditentry/"), "log")


def test_without_javascript_the_keyboard_continues_and_cancels(sit_down, monkeypatch):
    narrow = {"viewport": {"width": 400, "height": 800}, "color_scheme": "dark"}
    somebody = sit_down("view", "discard", java_script_enabled=False, **narrow)
    page = begin(somebody, "discard", monkeypatch)
    page.keyboard.press("Enter")
    page.locator("[name=continue]").press("Enter")
    expect(page.locator("progress")).to_have_attribute("value", "57")
    photograph(page, "by-hand")
    page.locator("[name=cancel]").press("Enter")

    expect(page.locator(".outbox-progress a.button")).to_be_visible()
    assert OutboxMessage.objects.dead().count() == 3
    assert AuditEntry.objects.get().outcome == "cancelled"
