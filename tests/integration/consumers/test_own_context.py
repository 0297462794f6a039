"""What one attempt leaves in its context reaches its own hooks, and no other attempt."""

from contextlib import nullcontext, suppress
from contextvars import ContextVar, copy_context

import pytest
import sentry_sdk
from django.core.cache import caches
from sentry_sdk.integrations.threading import ThreadingIntegration

from django_outbox.conf import LOCAL_PUBLISHER
from django_outbox.consumers import Consumer, consumer, process_once
from django_outbox.consumers.attempt import deliver
from django_outbox.contrib import sentry as outbox_sentry
from django_outbox.contrib.celery import ConsumerTask
from django_outbox.observers import Observer, add_observer, remove_observer
from django_outbox.relay.loop import Relay
from django_outbox.runtime.ticker import Ticker
from tests.support.celery_shop import shop
from tests.support.deliveries import SETTINGS, consume, send
from tests.support.messages import received
from tests.support.sentry import initialised

pytestmark = pytest.mark.slow

__all__ = ["shop"]

LOCAL = {"PUBLISHERS": {"default": {"BACKEND": LOCAL_PUBLISHER}}}

customer = ContextVar("customer", default="nobody")


@pytest.mark.parametrize("has_app", [True, False])
@pytest.mark.parametrize("way", ["deliveries", "batches", "local", "wake-ups"])
def test_a_customer_does_not_stick_to_the_next_event(shop, settings, way, has_app):
    @consumer("order.*", name="ledger", batch=1 if way == "batches" else None)
    def ledger(message):
        sentry_sdk.capture_message(customer.get())
        customer.set("ada")
        sentry_sdk.set_user({"id": "ada"})

    settings.OUTBOX = {"local": LOCAL, "wake-ups": shop.outbox}.get(way, SETTINGS)
    with initialised() as sentry:
        if not has_app:
            outbox_sentry.uninstall()
        sentry_sdk.set_tag("shop", "north")
        send(1, 2)
        if way == "local":
            Relay().run_once()
        elif way == "wake-ups":
            shop.work()
        else:
            consume()
        events = sentry.sent("event")
    found = [(each["message"], each.get("user"), each["tags"]["shop"]) for each in events]
    assert found == [("nobody", None, "north")] * 2


@pytest.mark.parametrize("fails", [False, True])
@pytest.mark.parametrize("way", ["process_once", "call", "eager"])
def test_a_direct_caller_gets_what_the_handler_has_set_and_nothing_else(shop, way, fails):
    request_id = ContextVar("request_id")

    class Binding(Observer):
        def consuming(self, consuming):
            request_id.set("of the producer")
            return nullcontext()

    @shop.task(max_attempts=1)
    def ledger(message):
        customer.set(f"{customer.get()} and ada")
        sentry_sdk.set_user({"id": "ada"})
        assert not fails

    def view():
        request_id.set("of the view")
        customer.set("bob")
        with suppress(AssertionError):
            {
                "process_once": lambda: process_once("ledger", received()),
                "call": lambda: ledger(received()),
                "eager": lambda: ledger.apply([{"n": 1}]),
            }[way]()
        sentry_sdk.capture_message("done")
        return customer.get(), request_id.get()

    add_observer(observer := Binding())
    try:
        with initialised() as sentry:
            assert copy_context().run(view) == ("bob and ada", "of the view")
            assert "user" not in sentry.sent("event")[-1]
    finally:
        remove_observer(observer)


@pytest.mark.parametrize("is_task_message", [False, True])
def test_hooks_share_the_context_of_their_attempt(shop, is_task_message):
    seen = []

    class Hooked(ConsumerTask):
        def before_start(self, *args):
            seen.append(customer.get())
            customer.set("before")

        def on_success(self, *args):
            seen.append(customer.get())
            customer.set("after")

    @shop.task(base=Hooked)
    def ledger(message):
        seen.append(customer.get())
        customer.set("handler")

    for number in range(2):
        if is_task_message:
            copy_context().run(ledger.apply, [{"n": number}], throw=True)
        else:
            send(number)
            shop.work()
    assert seen == ["nobody", "before", "handler"] * 2


def test_attempts_share_their_connection_to_the_cache(database, settings):
    settings.CACHES = {
        "broken": {"BACKEND": "missing.Cache"},
        "default": {"BACKEND": "django.core.cache.backends.locmem.LocMemCache"},
    }
    used = []
    for _ in range(2):
        process_once("ledger", received(), lambda message: used.append(caches["default"]))
    assert used[0] is used[1]


def test_a_background_thread_does_not_keep_the_user_who_has_started_it():
    def job():
        sentry_sdk.capture_message("tick")

    with initialised(integrations=[ThreadingIntegration()]) as sentry:
        sentry_sdk.set_user({"id": "ada"})
        with Ticker("ticks", job, 0):
            pass
        assert "user" not in sentry.sent("event")[0]


@pytest.mark.parametrize("is_shown", [False, True])
def test_the_log_says_how_to_see_a_hidden_text(database, settings, caplog, is_shown):
    settings.OUTBOX = {"SHOW_ERROR_DETAILS": is_shown}
    deliver(Consumer(name="ledger", handler=lambda message: 1 / 0), received())
    assert ("by zero" in caplog.text) is is_shown
    assert ("SHOW_ERROR_DETAILS" in caplog.text) is not is_shown
