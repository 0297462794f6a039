"""Each list shows twelve rows on the first screen, even during an incident.

Set ``TEST_SCREENSHOTS`` to a directory to keep pictures of the lists.
"""

import os

import pytest
from django.contrib.auth.models import User
from django.utils import timezone
from playwright.sync_api import expect

from django_outbox.admin import dashboard
from django_outbox.models import Delivery, ProcessedMessage, RelayProcess
from tests.browser.conftest import LIST
from tests.integration.admin.conftest import make
from tests.support.celery_shop import shop
from tests.support.durable_shop import durable
from tests.support.stopped_workers import QUEUES, TASKS, store_backlog
from tests.support.stored_calls import HOUR, delivered, running, worker

__all__ = ["durable", "shop"]
SCREEN = {"width": 1440, "height": 900}
LONG = "partners.integrations.accounting.tasks.reconcile_the_open_invoices_of_one_customer"
ERROR = "ConnectionError: the accounting service has closed the connection.\n" * 9
TASK = f"{LIST}consumers/task/?name={LONG}"
ROWS = "#result_list tbody tr, .outbox-rows tbody tr"
ON_SCREEN = """rows => rows.map(row => row.getBoundingClientRect())
    .filter(box => box.height && box.bottom <= innerHeight && box.right <= innerWidth).length"""


@pytest.fixture
def operator(sit_down, durable, monkeypatch):
    monkeypatch.setattr(dashboard, "SECONDS", 600)
    somebody = sit_down(viewport=SCREEN)
    User.objects.update(is_superuser=True, username="ada")
    return somebody


def photograph(page, name):
    if folder := os.environ.get("TEST_SCREENSHOTS"):
        for look, width in [("phone", 390), ("dark", 1440), ("light", 1440)]:
            page.set_viewport_size({**SCREEN, "width": width})
            page.emulate_media(color_scheme="dark" if look == "dark" else "light")
            page.screenshot(path=f"{folder}/list-{name}-{look}.png", animations="disabled")


def store_long_rows():
    queue, failed = "accounting-" * 6, {"attempts": 2, "last_cause": "raised"}
    for number, task in enumerate(list(TASKS)[:12]):
        delivered(LONG, 1, queue, status="dead", last_error=f"{number} {ERROR}", **failed)
        delivered(task, 1, TASKS[task], status="dead", last_error=ERROR, **failed)
        event = make("published", topic=LONG, aggregate_type="invoice", aggregate_id="7" * 99)
        ProcessedMessage.objects.create(consumer=LONG, topic=LONG, message_id=event.message_id)
    later, earlier = timezone.now() + HOUR, timezone.now() - HOUR
    for columns in (
        *({"available_at": each, **failed} for each in (earlier, later)),
        *({"status": each} for each in ("done", "discarded")),
        running(),
    ):
        delivered(LONG, 12, queue, last_error=ERROR, **columns)


@pytest.mark.full
def test_twelve_rows_are_on_the_first_screen_with_no_worker(operator):
    store_backlog()
    photograph(operator.visit(f"{LIST}?state=waiting"), "incident")
    store_long_rows()
    tabs = ("waiting", "retrying", "in_flight", "dead", "handled", "published", "discarded")
    pages = {
        "all": LIST,
        **{each: f"{LIST}?state={each}" for each in tabs},
        "filtered": f"{LIST}?state=retrying&task={LONG}&error=closed",
        **{f"task-{each}": f"{TASK}&state={each}" for each in ("dead", "running")},
        "dead-tile": f"{LIST}consumers/consumer/?name=celery-tasks&state=dead",
        "dead-letters": f"{LIST}dead-letters/",
        "inbox": "/admin/django_outbox/processedmessage/",
    }
    shown = {}
    for name, path in pages.items():
        page = operator.visit(path)
        shown[name] = page.locator(ROWS).evaluate_all(ON_SCREEN)
        if "dead" in name:
            photograph(page, f"long-{name}")
    page = operator.visit(f"{LIST}consumers/")
    shown["tasks"] = page.locator("[data-step]").evaluate_all(ON_SCREEN)
    photograph(page, "tasks")
    assert min(shown.values()) >= 12, shown
    assert operator.complaints == []


def test_a_row_leads_to_its_message_and_has_the_exact_values_on_hover(operator):
    RelayProcess.objects.create(name="web-1:7")
    worker("celery@web-1", *QUEUES)
    photograph(operator.visit(), "empty")
    for number, task in enumerate(sorted(TASKS, key=lambda name: name[-3::-2])):
        at = timezone.now() - HOUR * (60 - number) ** 2 / 3600
        columns = running() if number > 56 else {"status": "done"}
        [call] = delivered(task, 1, TASKS[task], last_attempted_at=at, **columns)
        Delivery.objects.done().filter(message_id=call.message_id).update(finished_at=at)
    page = operator.visit()
    photograph(page, "healthy")
    row, full = page.locator(ROWS).first, str(call.message_id)
    cells = [each.strip() for each in row.locator("th, td").all_inner_texts()]
    assert cells[1:5] == [task, "running", full[-8:], TASKS[task]]
    assert f"{timezone.localtime(at):%Y-%m-%d %H:%M:%S}" in row.locator("time").get_attribute(
        "title"
    )
    row.get_by_role("checkbox").check()
    expect(page.locator("select[name=action]")).to_be_in_viewport()
    photograph(page, "selected")
    link = row.get_by_role("link", name=full[-8:], exact=True)
    assert link.get_attribute("title") == full
    link.click()
    page.wait_for_url(f"**/{call.pk}/change/")


def test_a_task_has_one_red_button_which_follows_the_selection(operator):
    delivered(LONG, 2)
    page = operator.visit(TASK)
    red = page.locator(".outbox-danger:visible")
    expect(red).to_have_text(["Discard all…"])
    page.locator(ROWS).first.get_by_role("checkbox").check()
    expect(red).to_have_text(["Discard selected…"])
