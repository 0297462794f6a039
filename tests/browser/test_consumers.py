"""From a failing consumer to its message, and back to a consumer that works."""

from datetime import timedelta

import pytest
from playwright.sync_api import expect

from django_outbox.models import RelayProcess
from tests.browser.conftest import LIST
from tests.support.deliveries import SETTINGS, consume
from tests.support.stored_deliveries import consumer, deployed, publish


@pytest.mark.full_except("with JavaScript")
@pytest.mark.parametrize("script", [True, False], ids=["with JavaScript", "without JavaScript"])
def test_a_failing_message_is_two_clicks_away_and_is_retried(script, sit_down, outbox_settings):
    rates = {1: 1.0, 3: 1.0}
    ledger = consumer("ledger", handler=lambda it: rates[it.payload["n"]], retry=(timedelta(1),))
    outbox_settings(**SETTINGS)
    with deployed(ledger):
        _, failed, _ = publish(1, 2, 3)
        consume()
        somebody = sit_down("view", "requeue", java_script_enabled=script)
        page = somebody.visit("/admin/")
        page.get_by_role("link", name="Dashboard").click()

        page.locator('[data-step="consumer ledger"] [data-label="Retrying"] a').click()
        expect(page.locator(".outbox-groups")).to_contain_text("KeyError at browser/test_consumers")
        page.get_by_title(str(failed.message_id), exact=True).click()

        rates[2] = 1.0
        state = page.locator(".outbox-now .outbox-state")
        expect(state).to_have_text("retrying")
        page.get_by_role("button", name="Retry now for ledger…").click()
        page.get_by_role("button", name="Retry now", exact=True).click()
        expect(page.get_by_text("1 message is due now.")).to_be_visible()
        consume()
        page.reload()
        expect(state).to_have_text("handled")
    assert somebody.complaints == []


@pytest.mark.full
def test_a_dashboard_whose_refresh_hangs_says_so_and_recovers(sit_down):
    RelayProcess.objects.create(name="host:1")
    somebody, hanging = sit_down("view"), []
    page = somebody.page
    page.clock.install()
    page.route("**/panel/", lambda route: hanging.append(route))
    with page.expect_request("**/panel/"):
        somebody.visit(f"{LIST}dashboard/")
    page.clock.fast_forward(16_000)
    expect(page.get_by_text("Not refreshed")).to_be_visible()
    expect(page.locator("[data-outbox-figures]")).to_have_css("filter", "grayscale(1)")

    page.route("**/panel/", lambda route: route.continue_())
    page.clock.fast_forward(30_000)
    expect(page.get_by_text("Not refreshed")).to_be_hidden()
