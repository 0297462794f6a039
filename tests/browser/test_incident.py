"""After an incident: find a failed order, requeue one cause and discard another."""

from collections import Counter

from django.db import transaction
from playwright.sync_api import expect

from django_outbox import enqueue
from tests.support.deliveries import SETTINGS, consume
from tests.support.stored_deliveries import consumer, deployed, to

WITHOUT_TEMPLATE, WITHOUT_ADDRESS = range(4700, 4712), range(4712, 4717)


def test_one_cause_is_requeued_and_another_discarded(sit_down, outbox_settings):
    effects, is_fixed = Counter(), False

    def charge(message):
        effects["charge", message.payload["order"]] += 1

    def mail(message):
        order = message.payload["order"]
        if order in WITHOUT_TEMPLATE and not is_fixed:
            raise KeyError("template")
        if order in WITHOUT_ADDRESS and not is_fixed:
            raise ValueError("address")
        effects["mail", order] += 1

    outbox_settings(**SETTINGS)
    orders = range(4700, 4720)
    with deployed(
        consumer("charge", handler=charge), consumer("mail", handler=mail, max_attempts=1)
    ):
        with transaction.atomic():
            for order in orders:
                enqueue("order.placed", {"order": order}, aggregate=("shop.order", str(order)))
        consume()
        is_fixed, somebody = True, sit_down("view", "requeue", "discard", "replay")
        page = somebody.visit()
        page.get_by_label("Search", exact=True).fill("4711")
        page.keyboard.press("Enter")
        expect(page.locator("#result_list .outbox-state")).to_have_text(["dead"])
        page.locator("#result_list").get_by_role("link", name="order.placed").click()
        expect(page.locator("#content button").first).to_have_text("Requeue for mail…")
        event = page.url

        page.get_by_role("link", name="Dead letters").click()
        rows = page.locator(".outbox-dead-letters tbody tr")
        expect(rows.locator(".outbox-amount")).to_have_text(["12", "5"])
        rows.filter(has_text="KeyError").get_by_role("link", name="Requeue…").click()
        expect(page.get_by_text("12 messages will be changed.")).to_be_visible()
        page.get_by_role("button", name="Requeue").click()
        expect(page.get_by_text("12 messages requeued.")).to_be_visible()

        rows.filter(has_text="ValueError").get_by_role("link", name="Discard…").click()
        expect(page.get_by_text("5 messages will be changed.")).to_be_visible()
        page.get_by_label("Reason").fill("sent by hand")
        page.keyboard.press("Enter")
        expect(page.get_by_text("5 messages discarded.")).to_be_visible()
        expect(page.get_by_text("There are no dead letters.")).to_be_visible()

        consume()
        page.goto(event)
        expect(page.locator(".outbox-timeline")).to_contain_text("by user0, as one of 12 messages")
        assert to("mail").discarded().count() == 5
    mailed = [("mail", each) for each in orders if each not in WITHOUT_ADDRESS]
    assert effects == Counter([*(("charge", each) for each in orders), *mailed])
    assert somebody.complaints == []
