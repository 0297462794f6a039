"""An operator reads from a preview which consumers will run. Set ``TEST_SCREENSHOTS`` to keep pictures."""

import os

from playwright.sync_api import expect

from django_outbox.models import Delivery
from tests.browser.conftest import LIST
from tests.support.stored_calls import run
from tests.support.stored_deliveries import PUBLISHERS, consumer, deployed, end, publish, to


def test_an_order_is_discarded_for_all_and_restored_for_one(sit_down, outbox_settings):
    outbox_settings(PUBLISHERS=PUBLISHERS)
    somebody = sit_down("view", "requeue", "discard", "replay")
    page = somebody.page

    def look(name):
        assert somebody.fits()
        if folder := os.environ.get("TEST_SCREENSHOTS"):
            page.screenshot(path=f"{folder}/preview-{name}.png", full_page=True)

    def discard_in(tab):
        somebody.visit(f"{LIST}?topic=order.paid&state={tab}")
        page.locator(".action-select").check()
        page.locator("select[name=action]").select_option("discard_selected")
        page.get_by_role("button", name="Go").or_(page.get_by_role("button", name="Run")).click()

    with deployed(consumer("points"), consumer("warehouse", "order.paid")):
        publish(7, topic="order.paid")
        end(to("warehouse"), "dead", error="KeyError")
        end(to("points"), "done")
        somebody.visit(f"{LIST}id/{to('points').get().message_id}/")
        look("dead")
        run("outbox_dead_letters", "--discard", "--all", "--reason", "shipped by hand")
        publish(4711, aggregate=("order", "4711"))
        [paid] = publish(4711, topic="order.paid", aggregate=("order", "4711"))
        somebody.visit(f"{LIST}{paid.pk}/change/")
        look("blocked")
        expect(page.locator("#content .button").first).to_have_text("Open the earlier message")

        discard_in("blocked")
        look("one")
        expect(page.locator("[data-fate=dropped] dd")).to_have_text("points (1)")
        expect(page.locator("[data-fate=still_runs] dd")).to_have_text("warehouse (1)")
        discard_in("waiting")
        expect(page.locator("[data-fate] dd")).to_have_text(["points (1), warehouse (1)"])
        page.get_by_label("Reason").fill("fraud")
        page.get_by_role("button", name="Discard").click()
        expect(page.get_by_text("1 message discarded.")).to_be_visible()

        somebody.visit(f"{LIST}consumers/consumer/?name=warehouse&state=discarded")
        page.get_by_role("button", name="Restore all…").click()
        look("restore")
        page.get_by_role("row", name="fraud").get_by_role("button").click()
        expect(page.locator(".outbox-discards tr")).to_have_count(1)
        page.get_by_role("button", name="Restore").click()
        expect(page.get_by_text("1 message restored.")).to_be_visible()
    own = Delivery.objects.filter(message_id=paid.message_id)
    assert dict(own.values_list("destination__name", "status")) == {
        "points": "discarded",
        "warehouse": "pending",
    }
    assert somebody.complaints == []
