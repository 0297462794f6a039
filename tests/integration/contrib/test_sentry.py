"""Sentry's trace goes through table and broker; its events are caught before they leave the process."""

from __future__ import annotations

import re
from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any
from uuid import uuid4

import pytest
import sentry_sdk

from django_outbox import Message
from django_outbox.consumers import Consumer, process_once
from django_outbox.consumers.attempt import deliver
from django_outbox.consumers.batches import process_batch
from django_outbox.contrib import sentry as outbox_sentry
from django_outbox.contrib.sentry.apps import SentryConfig
from django_outbox.observers import is_observed, untraced
from tests.support.journeys import consume, produce, relay_all
from tests.support.messages import received
from tests.support.pages import section
from tests.support.plants import plant
from tests.support.sentry import Capturing, initialised
from tests.testapp.models import LedgerEntry

__all__ = ["plant"]


HAS_TRANSACTIONS = hasattr(sentry_sdk, "start_transaction")
CAN_CHOOSE = HAS_TRANSACTIONS and "trace_lifecycle" in sentry_sdk.consts.DEFAULT_OPTIONS


@pytest.fixture(params=[{}, {"trace_lifecycle": "stream"}] if CAN_CHOOSE else [{}])
def sentry(request) -> Iterator[Capturing]:
    with initialised(**request.param) as transport:
        yield transport


def request_span() -> Any:
    if HAS_TRANSACTIONS and sentry_sdk.get_client().options.get("trace_lifecycle") != "stream":
        return sentry_sdk.start_transaction(op="http.server", name="request")
    return sentry_sdk.traces.start_span(name="request", attributes={"sentry.op": "http.server"})


def book(message: Message) -> None:
    LedgerEntry.objects.create(account="sales", reference=str(message.id))


def test_the_trace_goes_on_in_the_consumer(database, plant, settings, sentry):
    settings.OUTBOX = plant.outbox
    with sentry_sdk.isolation_scope(), request_span():
        row = produce(aggregate=("invoice", "a-person-s-id"), correlation_id="a-person-s-mail")
    assert set(row.headers) == {"sentry-trace", "baggage"}
    relay_all()
    consume(plant, Consumer(name="ledger", patterns=("#",), handler=book))
    (published,) = sentry.spans("queue.publish")
    root, *_ = processed = sentry.spans("queue.process")
    assert root["trace_id"] == published["trace_id"]
    assert root["parent_span_id"] == published["span_id"]
    assert root["name"] == "ledger"
    assert processed[-1]["data"]["messaging.message.id"] == str(row.message_id)
    assert processed[-1]["data"]["messaging.message.receive.latency"] >= 0
    assert "a-person-s" not in str(sentry.spans())


def test_inside_another_span_the_consumer_is_its_child(database, sentry):
    with request_span():
        process_once(Consumer(name="ledger", handler=book), received())
    (outer,), (processed,) = sentry.spans("http.server"), sentry.spans("queue.process")
    assert processed["parent_span_id"] == outer["span_id"]


def test_each_batch_is_a_trace_of_its_own(database, sentry):
    for _ in range(2):
        messages = [received(), received()]
        process_batch(Consumer(name="ledger", handler=len, batch=10), messages, print)
    roots = [span for span in sentry.spans() if not span.get("parent_span_id")]
    assert len({span["trace_id"] for span in roots}) == 2


def test_outside_of_any_span_the_message_carries_a_trace_and_no_span_is_sent(database, sentry):
    assert "sentry-trace" in produce().headers
    assert sentry.spans() == []


def test_the_privacy_options_of_the_docs_keep_variables_out_of_events():
    text = section("howto/logs-and-traces.md", "Keep personal data out of Sentry")
    newer, older = re.findall(r"```python\n(.*?)```", text, re.DOTALL)
    options: dict[str, Any] = {}
    recorder = SimpleNamespace(init=lambda dsn, **given: options.update(given))
    exec(older if HAS_TRANSACTIONS else newer, {"sentry_sdk": recorder, "SENTRY_DSN": ""})

    def fail(name):
        raise ValueError

    for given, is_sent in (({}, True), (options, False)):
        with initialised(**given) as sentry:
            name = uuid4().hex
            try:
                fail(name)
            except ValueError:
                sentry_sdk.capture_exception()
            (event,) = sentry.sent("event")
        assert (name in str(event)) is is_sent


def test_a_trace_that_the_caller_gives_is_kept(database, sentry):
    given = "d49d9bf66f13450b81f65bc51cf49c03-1cc4b26ab9094ef0-1"
    assert produce(headers={"sentry-trace": given}).headers == {"sentry-trace": given}


def test_a_handler_that_raises_marks_the_span_as_failed_and_raises_on(database, sentry):
    def handle(message: Message) -> None:
        raise ValueError("Ada Lovelace")

    with pytest.raises(ValueError, match="Ada"):
        process_once(Consumer(name="ledger", handler=handle), received())
    assert sentry.spans()[0]["status"] in ("error", "internal_error")
    assert "Lovelace" not in str(sentry.spans())


def test_without_sentry_nothing_is_carried(database):
    outbox_sentry.install()
    try:
        assert not sentry_sdk.is_initialized()
        assert produce().headers == {}
        process_once(Consumer(name="ledger", handler=book), received())
    finally:
        outbox_sentry.uninstall()
    assert LedgerEntry.objects.count() == 1


def test_the_app_turns_it_on():
    try:
        SentryConfig.create("django_outbox.contrib.sentry").ready()
        assert is_observed()
    finally:
        outbox_sentry.uninstall()


def test_a_workers_attempt_leaves_an_unrelated_trace_for_the_producers(database, sentry):
    trace_id = uuid4().hex
    message = received(headers={"sentry-trace": f"{trace_id}-1cc4b26ab9094ef0-1"})
    with request_span():
        deliver(Consumer(name="ledger", handler=book), message)
    assert {each["trace_id"] for each in sentry.spans("queue.process")} == {trace_id}


def test_an_event_of_a_schedule_is_traced_although_its_tick_is_not(database, sentry):
    with untraced():
        message = received(headers=produce().headers)
        deliver(Consumer(name="ledger", handler=book), message)
        assert sentry_sdk.get_traceparent().endswith("-0")
    assert {each["op"] for each in sentry.spans()} == {"queue.process"}
