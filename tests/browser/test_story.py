"""The page of a message with failures fits every screen, under a strict Content-Security-Policy."""

import os
from pathlib import Path

from django_outbox import enqueue
from django_outbox.consumers import consumer
from django_outbox.consumers.registry import isolated_registry
from tests.browser.conftest import LIST
from tests.support.deliveries import SETTINGS, consume, send


def book(message):
    raise LookupError(f"no account for Ada Lovelace, {'x' * 200}")


def test_failures_can_be_read_on_a_wide_and_on_a_narrow_screen(sit_down, outbox_settings):
    outbox_settings(**SETTINGS)
    with isolated_registry():
        consumer("order.#", name="ledger.book", max_attempts=1)(book)
        consumer("order.#", name="search.index", retry=[3600])(
            lambda message: message.payload["sku"]
        )
        consumer("order.#", name="billing.invoice")(lambda message: enqueue("invoice.issued", {}))
        consumer("invoice.#", name="billing.send")(lambda message: None)
        [message] = send(1, aggregate="17")
        consume()
        consumer("order.#", name="reports.count")(lambda message: None)
        for width, scheme in ((1280, "light"), (400, "dark")):
            size = {"width": width, "height": 900}
            somebody = sit_down("view", "reveal", viewport=size, color_scheme=scheme)
            page = somebody.visit(f"{LIST}{message.pk}/change/")
            assert page.locator("[data-progress=dead]").bounding_box()["y"] < 500
            for step in ("masked", "revealed"):
                if step == "revealed":
                    page.locator("form[action$='/reveal/'] button").click()
                    page.locator(".outbox-failure pre").first.wait_for()
                assert ("Lovelace" in page.content()) is (step == "revealed")
                assert somebody.fits()
                if directory := os.environ.get("TEST_SCREENSHOTS"):
                    page.screenshot(
                        path=Path(directory, f"story-{width}-{step}.png"), full_page=True
                    )
            assert somebody.complaints == []
