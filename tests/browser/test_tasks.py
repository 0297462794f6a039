"""The person on call answers the daily questions about tasks, cancels a backlog and brings it back.

Set ``TEST_SCREENSHOTS`` to a directory to keep a picture of each page.
"""

import os
import re

import pytest
from django.utils import timezone
from playwright.sync_api import expect

from django_outbox.admin import dashboard
from django_outbox.models import Delivery
from tests.browser.conftest import LIST
from tests.support.celery_shop import shop
from tests.support.durable_shop import durable
from tests.support.stored_calls import HOUR, delivered, in_outbox, running, worker

__all__ = ["durable", "shop"]
NEWS = "shop.newsletter"
PERMISSIONS = ("view", "requeue", "discard", "reveal", "reveal_arguments_outboxmessage")


@pytest.fixture
def busy_day(durable):
    receipt = durable.task("shop.send_receipt")(lambda customer: 1 / (customer - 4712))
    for customer in (4711, 4712, 47110):
        receipt.delay(customer)
    durable.work()
    Delivery.objects.update(queue="celery")
    worker("celery@web-1", "celery", "mail")
    worker("celery@web-2", "mail")
    delivered(NEWS, 20, status="done")
    delivered(NEWS, 2, **running())
    delivered(NEWS, 1200, available_at=timezone.now() - HOUR / 4)
    in_outbox(NEWS, 30)
    in_outbox(NEWS, 7, available_at=timezone.now() + HOUR)
    delivered("shop.export", 3, "reports", available_at=timezone.now() - HOUR / 30)
    for cause, number in [("raised", 5), ("crashed", 1)]:
        delivered("shop.charge", number, "celery", status="dead", last_cause=cause)


@pytest.mark.full_except("1280")
@pytest.mark.parametrize("width", [1280, 390])
def test_the_daily_questions(sit_down, busy_day, width, monkeypatch):
    monkeypatch.setattr(dashboard, "SECONDS", 600)
    somebody = sit_down(*PERMISSIONS, viewport={"width": width, "height": 900})
    page, folder = somebody.visit(f"{LIST}dashboard/"), os.environ.get("TEST_SCREENSHOTS")

    def look(name):
        page.wait_for_load_state()
        if folder:
            page.screenshot(path=f"{folder}/tasks-{name}-{width}.png", full_page=True)
        assert somebody.fits(), name

    def carry_out(button, action, number):
        page.get_by_role("button", name=button).first.click()
        expect(page.get_by_text(f"{number:,} messages will be changed.")).to_be_visible()
        look(action.lower())
        page.get_by_label("Reason").fill("wrong price")
        page.get_by_role("button", name=action, exact=True).click()
        expect(page.get_by_text(f"{number} messages {action.lower()}")).to_be_visible()

    # Which queue is behind?
    queue = page.locator("[data-queue]").first
    expect(queue.locator("th a")).to_have_text(["mail", "7 scheduled"])
    figures = ["1,230", re.compile("min"), "2", "0", "0", "2"]
    expect(queue.get_by_title("celery@web-1, celery@web-2")).to_be_visible()
    expect(queue.locator("td")).to_have_text(figures)
    look("dashboard")

    # What floods, and what runs?
    task = page.locator("[data-step^='task ']").first
    expect(task.locator("[data-label=Due], [data-label=Running]")).to_have_text(["1,230", "2"])
    task.get_by_role("link", name=NEWS).click()
    tabs, before = page.locator(".outbox-count"), ["1,230", "7", "0", "2", "0", "20", "0"]
    expect(tabs).to_have_text(before)
    look("task")

    address = page.url
    carry_out("Discard the backlog…", "Discard", 1237)
    somebody.visit(address)
    expect(tabs).to_have_text(["0", "0", "0", "2", "0", "20", "1,000+"])
    page.get_by_role("link", name="Discarded").click()
    delivered(NEWS, 4, status="discarded", discard_reason="unsubscribed")
    page.get_by_role("button", name="Restore all…").click()
    look("discards")
    carry_out("Only these…", "Restore", 1237)
    somebody.visit(address)
    expect(tabs).to_have_text([*before[:-1], "4"])
    assert Delivery.objects.done().filter(topic__endswith=NEWS).count() == 20

    # Did customer 4711's mail go out?
    somebody.visit()
    page.locator("#outbox-text").fill("send_receipt")
    page.keyboard.press("Enter")
    expect(page.locator(".field-state")).to_have_text(["handled", "dead", "handled"])
    look("list")
    for customer, state in [("4711", "handled"), ("4712", "dead")]:
        page.get_by_label("Argument", exact=True).fill(customer)
        page.get_by_role("button", name="Find calls").click()
        expect(page.locator(".outbox-lines .outbox-state")).to_have_text([state])
        expect(page.get_by_text("Searched 3 calls, and found 1.")).to_be_visible()
        assert page.url.endswith("/?name=shop.send_receipt")
    look("found")

    somebody.visit(f"{LIST}?state=dead")
    carry_out("Requeue everything that matches…", "Requeue", 6)
    assert Delivery.objects.dead().get().last_cause == "crashed"
    assert somebody.complaints == []
