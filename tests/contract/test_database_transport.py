"""What consumers can expect of the database transport, on every database. Their options are in test_options.py."""

from datetime import timedelta

import pytest
from django.db import transaction
from django.utils import timezone

from django_outbox import Cancellation, Replace, Unique, cancel, enqueue
from django_outbox.consumers import consumer
from django_outbox.consumers.registry import isolated_registry
from django_outbox.deliveries.destinations import store_consumers
from django_outbox.deliveries.dispatch import Pace
from django_outbox.deliveries.source import DatabaseSource
from django_outbox.exceptions import PostponeMessage, RejectMessage
from django_outbox.models import Delivery, Destination, OutboxMessage, ProcessedMessage
from django_outbox.relay.loop import Relay
from tests.support.databases import on_every_database
from tests.support.deliveries import SETTINGS, book, booked, consume, make_due, send, states

pytestmark = on_every_database

HOUR = timedelta(hours=1)


@pytest.fixture(autouse=True)
def transport(database, outbox_settings, monkeypatch):
    outbox_settings(**SETTINGS)
    monkeypatch.setattr(Pace, "rows", 10)  # whatever the speed of the machine
    with isolated_registry():
        yield


def ledger(failing=(), error=ValueError, **options):
    """Declare a consumer that books each message, and then raises if its number is in ``failing``."""

    @consumer("order.#", name="ledger", **{"retry": [HOUR, HOUR], **options})
    def handle(received):
        for message in received if options.get("batch") else [received]:
            book(message)
            if message.payload["n"] in failing:
                raise error


def fan_out():
    store_consumers()
    Relay().drain()


def test_a_rejected_delivery_is_dead_after_one_attempt():
    ledger(failing={1}, error=RejectMessage("no such order"))
    send(1, 2)
    consume()
    assert states() == [("dead", 1), ("done", 1)]
    assert Delivery.objects.dead().get().last_error == "no such order"


def test_a_postponed_delivery_waits_for_its_delay_and_counts_no_attempt():
    ledger(failing={1}, error=PostponeMessage(timedelta(days=1), "closed"))
    send(1)
    for _ in range(4):
        make_due()
        consume()
    assert states() == [("pending", 0)]
    assert Delivery.objects.get().available_at > timezone.now() + 23 * HOUR


@pytest.mark.parametrize("options", [{}, {"batch": 10}])
def test_a_handlers_changes_roll_back_if_another_worker_has_taken_over_its_lease(
    options, monkeypatch
):
    def start_and_lose(source, items, start=DatabaseSource.start):
        start(source, items)
        Delivery.objects.update(lease_token="0" * 32)

    monkeypatch.setattr(DatabaseSource, "start", start_and_lose)
    ledger(**options)
    send(1, 2)
    consume()
    assert booked() == []
    assert Delivery.objects.open().count() == 2
    assert not ProcessedMessage.objects.exists()


def test_a_delivery_of_a_topic_that_only_newer_code_handles_stays_pending():
    consumer("order.placed", name="ledger", max_attempts=5)(book)
    store_consumers()
    Destination.objects.update(patterns=["order.paid", "order.placed"])
    send(1, topic="order.paid")
    consume("--max-messages", "1")
    assert (booked(), states()) == ([], [("pending", 0)])


def test_a_delivery_without_its_message_is_dead():
    ledger()
    send(1)
    fan_out()
    OutboxMessage.objects.all().delete()
    consume()
    assert [status for status, _ in states()] == ["dead"]


def test_a_message_can_be_cancelled_until_its_first_delivery_starts():
    ledger(failing={3})
    first, _, third = send(1, 2, 3, aggregate="a")
    fan_out()
    assert cancel(first) is Cancellation.CANCELLED
    consume()
    assert booked() == [2]
    assert cancel(third) is Cancellation.TOO_LATE


def test_a_claimed_delivery_that_is_cancelled_does_not_run():
    @consumer("order.#", name="ledger")
    def handle(message):
        book(message)
        if message.payload["n"] == 1:
            results.append(cancel(second))

    results = []
    _, second, _ = send(1, 2, 3, aggregate="a")
    consume()
    assert results == [Cancellation.CANCELLED]
    assert booked() == [1, 3]


@pytest.mark.parametrize(("key", "expected"), [(Replace("k"), [2]), (Unique("k"), [1])])
def test_a_message_key_applies_to_a_message_that_already_has_deliveries(key, expected):
    ledger()
    send(1, key=key)
    fan_out()
    send(2, key=key)
    consume()
    assert booked() == expected
    send(3, key=key)
    consume()
    assert booked() == [*expected, 3]


def test_deliveries_run_inside_the_transaction_of_a_test():
    ledger(failing={2})
    with transaction.atomic():
        send(1, 2, 3)
        consume()
        assert states() == [("done", 1), ("pending", 1), ("done", 1)]


def test_an_event_about_a_webhook_endpoint_needs_no_consumer(database, outbox_settings):
    outbox_settings()
    with transaction.atomic():
        about = {"endpoint_id": 1, "owner": "7", "failing_since": None, "failures": 1}
        enqueue("webhook-endpoint.disabled", about | {"last_error": ""})
        enqueue("order.unwanted", {})
    Relay().drain()
    assert list(OutboxMessage.objects.pending().values_list("topic", flat=True)) == [
        "order.unwanted"
    ]
