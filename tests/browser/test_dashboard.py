"""The dashboard's first screen has the verdict, the counts, the queues and one chart.

Set ``TEST_SCREENSHOTS`` to a directory to keep pictures in light, in dark and at the width of a phone.
``dashboard-healthy-light.png`` and ``dashboard-incident-light.png`` are the two pictures in ``docs/images``.
"""

import os
from math import sin

import pytest
from axe_playwright_python.sync_playwright import Axe
from django.contrib.auth.models import User
from playwright.sync_api import expect

from django_outbox.admin import dashboard
from django_outbox.consumers.history.figures import ANY_TASK, IDLE, TOTAL, Figures, Series
from django_outbox.models import BEAT_RELAY, RelayProcess
from tests.browser.conftest import LIST
from tests.integration.admin.conftest import make
from tests.support.celery_shop import shop
from tests.support.durable_shop import durable
from tests.support.history import store, this_minute
from tests.support.status import ago, deliver
from tests.support.stopped_workers import QUEUES, TASKS, store_backlog
from tests.support.stored_calls import delivered, in_outbox, run, running, worker

__all__ = ["durable", "shop"]
SCREEN = {"width": 1440, "height": 900}


def store_history(until):
    now = this_minute()
    for minutes in range(61, until, -1):
        backlog = round(24 + 11 * sin(minutes / 6) + 4 * sin(minutes * 1.3))
        store(now - minutes, {TOTAL: Figures(20 * backlog, 0, backlog, 2), ANY_TASK: IDLE})


def empty(shop):
    pass


def healthy(shop):
    store_history(until=-1)
    RelayProcess.objects.create(name=BEAT_RELAY)
    worker("celery@web-1", *QUEUES)
    worker("celery@web-2", "mail", "billing")
    for position, (task, queue) in enumerate(list(TASKS.items())[::7]):
        delivered(task, 9 // (position + 1), queue)
        delivered(task, 1, queue, last_attempted_at=ago(0), **running())
        for minute in range(this_minute() - 2, this_minute() + 1):
            store(minute, {Series("task", task): Figures(170 // (position + 1), 0)})
    shop.task(queue="billing")(lambda message: None)
    deliver("ledger", 6)
    worker("celery@web-2", "billing", consumer="ledger", recently_handled=118)
    in_outbox(next(iter(TASKS)), 140, available_at=ago(-60))


def incident(shop):
    store_history(until=42)
    store_backlog()
    shop.task(queue="billing")(lambda message: None)
    deliver("ledger", 37, available_at=ago(44))


def many_causes(shop):
    incident(shop)
    make()
    for cause in ("crashed", "missing_key", "rejected"):
        deliver(f"warehouse-{cause}", status="dead", last_cause=cause, finished_at=ago(9))
    deliver("a-consumer-that-was-removed-from-the-code-" * 2, available_at=ago(30))
    run("outbox_pause", "--topic", "order.#", "--reason", "maintenance")


@pytest.fixture
def visit(sit_down, durable, monkeypatch):
    def visit(scenario, **options):
        monkeypatch.setattr(dashboard, "SECONDS", 600)
        monkeypatch.setattr(dashboard, "left_out", list)  # The other databases of the tests.
        scenario(durable.shop)
        somebody = sit_down("view", "requeue", "view_pause", viewport=SCREEN, **options)
        User.objects.update(first_name="Operator")
        somebody.visit(f"{LIST}dashboard/")
        return somebody

    return visit


@pytest.mark.full_except("incident")
@pytest.mark.parametrize("scenario", [incident, many_causes, healthy, empty])
def test_the_first_screen(visit, scenario):
    somebody = visit(scenario)
    page = somebody.page
    for part in ("verdict", "tiles", "history", *(["queues"] if scenario is not empty else [])):
        box = page.locator(f".outbox-{part}").bounding_box()
        assert box["y"] + box["height"] <= SCREEN["height"], part
    assert page.locator(".outbox-plot:visible").count() == (scenario is not empty)
    assert page.locator("[data-queue]").count() == (0 if scenario is empty else 5)
    for line in page.locator(".outbox-problem:visible").all():
        assert line.bounding_box()["height"] < 50
    assert somebody.complaints == []

    for name, width in [("light", 1440), ("dark", 1440), ("phone", 390)]:
        page.emulate_media(color_scheme="dark" if name == "dark" else "light")
        page.set_viewport_size({**SCREEN, "width": width})
        assert somebody.fits()
        if folder := os.environ.get("TEST_SCREENSHOTS"):
            path = f"{folder}/dashboard-{scenario.__name__}-{name}.png"
            page.screenshot(path=path, animations="disabled")


def test_a_refresh_keeps_what_is_unfolded_and_chosen(visit):
    page = visit(many_causes).page
    page.get_by_text("No worker is running.").click()
    page.get_by_text("more problems").click()
    page.get_by_role("radio", name="Last 24 hours").check()
    page.get_by_role("radio", name="Backlog").press("ArrowRight")
    in_outbox(queue="another", available_at=ago(5))
    page.evaluate("document.dispatchEvent(new Event('visibilitychange'))")

    expect(page.get_by_text("worker -Q another,billing")).to_be_visible()
    expect(page.locator(".outbox-problem").last).to_be_visible()
    expect(page.get_by_role("img", name="Last 24 hours. Handled")).to_be_visible()
    expect(page.get_by_role("radio", name="Handled")).to_be_focused()
    for scheme in ("light", "dark"):
        page.emulate_media(color_scheme=scheme)
        page.wait_for_function("() => !document.getAnimations().length")
        found = Axe().run(page, context={"include": [[".outbox-verdict"], [".outbox-queues"]]})
        assert found.violations_count == 0, found.generate_report()


def test_the_advice_and_the_switch_need_no_script(visit):
    page = visit(incident, java_script_enabled=False).page
    advice = page.get_by_text("worker -Q billing,celery,mail,reports,search")
    expect(advice).to_be_hidden()
    page.get_by_text("No worker is running.").click()
    expect(advice).to_be_visible()
    page.get_by_role("radio", name="Waiting time").check()
    expect(page.locator(".outbox-plot:visible")).to_contain_text("Waiting time")
