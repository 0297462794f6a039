"""Each of an operator's daily questions is answered within three clicks of the dashboard."""

import os
import threading
import time
from pathlib import Path

import pytest
from django.core.mail import DNS_NAME, send_mail
from django.db import transaction
from playwright.sync_api import expect

from django_outbox.deliveries.destinations import store_consumers
from django_outbox.publishers.registry import close_publishers
from tests.browser.conftest import LIST
from tests.integration.django_tasks.conftest import project
from tests.support.databases import on_postgresql
from tests.support.deliveries import SETTINGS, booked, consume, running
from tests.support.smtp import SmtpServer
from tests.support.tasks import task
from tests.support.threads import wait_for
from tests.testapp.models import LedgerEntry

__all__ = ["project"]

pytestmark = on_postgresql
begun, released = threading.Event(), threading.Event()


@task
def charge(order):
    raise LookupError("the card was declined")


@task
def export():
    time.sleep(1)


@task
def ping():
    pass


@task
def delete_everything():
    LedgerEntry.objects.create(account="ledger", amount=1)
    begun.set()
    while not released.is_set():
        time.sleep(0.01)


class Operator:
    """Somebody at the dashboard, who has three clicks."""

    def __init__(self, somebody):
        self.somebody, self.clicks = somebody, 0
        self.page = somebody.visit(f"{LIST}dashboard/")

    def click(self, selector):
        self.clicks += 1
        assert self.clicks <= 3
        with self.page.expect_navigation():
            self.page.locator(f"#content {selector}").first.click()
        if directory := os.environ.get("TEST_SCREENSHOTS"):
            name = os.environ["PYTEST_CURRENT_TEST"].split("::")[1].partition("[")[0]
            self.page.screenshot(path=Path(directory, f"{name}-{self.clicks}.png"), full_page=True)
        assert self.somebody.fits()
        assert self.somebody.complaints == []

    def reads(self, selector, text):
        expect(self.page.locator(selector).first).to_contain_text(text)


@pytest.fixture(autouse=True)
def transport(project, outbox_settings):
    outbox_settings(**SETTINGS, CONSUMERS={"MAX_ATTEMPTS": 1})
    store_consumers()


@pytest.mark.full
def test_why_did_this_fail(sit_down):
    charge.enqueue("ORDER-4711")
    consume()
    operator = Operator(sit_down("view", "reveal", "reveal_arguments_outboxmessage"))
    operator.click("a[data-key='total dead']")
    operator.click(".outbox-deliveries a")
    operator.reads(".outbox-now .outbox-state", "dead")
    operator.click("button:text('Reveal personal data')")
    operator.reads(".outbox-failure pre", "LookupError: the card was declined")
    operator.reads("[aria-labelledby=outbox-arguments]", "ORDER-4711")


@pytest.mark.full
def test_what_is_slow(sit_down):
    ping.enqueue()
    consume()
    export.enqueue()
    consume()
    operator = Operator(sit_down("view"))
    operator.click("a:text('Running times')")
    operator.reads(".outbox-times", ping.module_path)
    operator.click(f".outbox-times a:text('{export.module_path}')")
    operator.reads(".outbox-times", "Last hour")
    operator.click(".outbox-deliveries a")
    operator.reads(".outbox-receivers", "Running time:")


def test_stop_that(sit_down):
    begun.clear(), released.clear()
    delete_everything.enqueue()
    with running("--relay"):
        try:
            wait_for(begun, "the task runs")
            operator = Operator(sit_down("view", "stop"))
            operator.click(f"[data-step='task {delete_everything.module_path}'] a[href$=running]")
            operator.click("a:text('Stop')")
            operator.page.get_by_label("Reason").fill("started by mistake")
            operator.click("input[type=submit]")
            operator.reads("[data-stopping]", "rolled back")
            operator.reads(".outbox-now .outbox-state", "stopped")
        finally:
            released.set()
    assert booked() == []


@pytest.fixture
def smtp(settings, monkeypatch):
    monkeypatch.setattr(DNS_NAME, "_fqdn", "shop.example", raising=False)  # no look-up
    smtp = SmtpServer()
    smtp.start()
    for name, value in smtp.settings.items():
        setattr(settings, name, value)
    yield
    close_publishers()
    smtp.stop()


@pytest.mark.full
def test_did_her_mail_go_out(sit_down, smtp):
    with transaction.atomic():
        for address in ("ada@example.com", "bob@example.com"):
            send_mail("Your receipt", "Thank you.", "shop@example.com", [address])
    consume()
    operator = Operator(sit_down("view", "reveal"))
    operator.click("[data-step^=outbox] th a")
    operator.page.locator("#outbox-text").fill("ada@example.com")
    operator.click(".outbox-search [type=submit]")
    expect(operator.page.locator("#result_list tbody tr")).to_have_count(1)
    operator.click("#result_list tbody th a")
    operator.reads(".outbox-now .outbox-state", "published")
