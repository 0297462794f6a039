"""Deliveries that ``outbox.drain`` breaks on purpose, on every database."""

from __future__ import annotations

from datetime import timedelta

import pytest
from django.db import transaction
from django.utils import timezone

from django_outbox import enqueue
from django_outbox.consumers import consumer, once_outside
from django_outbox.consumers.registry import isolated_registry
from django_outbox.testing import Outbox, ScriptedPublisher
from tests.support.databases import on_every_database
from tests.support.deliveries import SETTINGS, book, booked, send
from tests.testapp.models import LedgerEntry

pytestmark = [pytest.mark.slow, on_every_database]


@pytest.fixture
def calls(database):
    """Three events of one aggregate wait for a consumer that books each, and notes that it was called."""
    called = []
    with isolated_registry():

        @consumer("a.b", name="ledger")
        def book(message):
            called.append(message)
            LedgerEntry.objects.create(account="ledger", reference=message.payload["n"])

        with transaction.atomic():
            for number in range(3):
                enqueue("a.b", {"n": number}, aggregate=("invoice", 1))
        yield called


def numbers(messages):
    return [message.payload["n"] for message in messages]


def test_what_arrives_twice_is_handled_once(calls):
    assert numbers(Outbox().drain(twice=True)) == [0, 1, 2]
    assert numbers(calls) == [0, 1, 2]


def test_a_publisher_is_given_everything_twice(calls):
    publisher = ScriptedPublisher()
    Outbox().drain(publisher, twice=True)
    assert numbers(publisher.received) == [0, 0, 1, 1, 2, 2]


def test_what_fails_the_first_time_has_its_effect_once(calls):
    assert numbers(Outbox().drain(failing_first=True)) == [0, 1, 2]
    assert numbers(calls) == [0, 0, 1, 1, 2, 2]
    assert LedgerEntry.objects.count() == 3


def test_the_last_may_arrive_first(calls):
    Outbox().drain(out_of_order=True)
    assert numbers(calls) == [2, 1, 0]


def test_messages_may_be_late(calls):
    Outbox().drain(late=timedelta(days=1))
    assert timezone.now() - calls[0].created_at >= timedelta(days=1)


def test_faults_come_together(calls):
    Outbox().drain(out_of_order=True, twice=True, failing_first=True, late=timedelta(days=1))
    assert numbers(calls) == [2, 1, 0, 2, 1, 0]
    assert LedgerEntry.objects.count() == 3


@pytest.fixture(params=["local", "deliveries"])
def order(request, database, outbox_settings):
    """One event waits, and no consumer is declared yet."""
    outbox_settings(**SETTINGS if request.param == "deliveries" else {})
    with isolated_registry():
        yield send(1)


@pytest.mark.parametrize("seen_in", ["table", "cache"])
def test_a_crash_without_a_transaction_repeats_everything_but_the_request(
    order, outbox_settings, seen_in
):
    outbox_settings(CONSUMERS={"SEEN_IN": seen_in})
    requests = []
    consumer("order.placed", name="safe")(lambda message: book(message, "safe"))

    @consumer("order.placed", name="pay", mode="seen")
    def pay(message):
        once_outside(message, requests.append)
        book(message)

    Outbox().drain(twice=True, failing_first=True)
    assert (len(requests), booked(), booked("safe")) == (1, [1, 1], [1])


def test_a_crash_repeats_what_a_batch_does_outside_the_database(order):
    seen = []
    consumer("order.placed", name="statistics", batch=10)(lambda messages: seen.extend(messages))
    Outbox().drain(failing_first=True)
    assert numbers(seen) == [1, 1]


def test_a_duplicate_reveals_an_inbox_that_forgets(order, settings, outbox_settings):
    settings.CACHES = {"default": {"BACKEND": "django.core.cache.backends.dummy.DummyCache"}}
    outbox_settings(CONSUMERS={"SEEN_IN": "cache"})
    consumer("order.placed", name="ledger", mode="seen")(book)
    Outbox().drain(twice=True)
    assert booked() == [1, 1]


def test_a_duplicate_does_not_hide_that_the_first_delivery_failed(order):
    divisors = [1, 0]
    consumer("order.placed", name="ledger")(lambda message: 1 / divisors.pop())
    with pytest.raises(AssertionError, match="ZeroDivisionError"):
        Outbox().drain(twice=True)


@pytest.mark.parametrize("mode", ["transactional", "seen"])
def test_a_failing_handler_fails_every_simulation(order, mode):
    consumer("order.placed", name="ledger", mode=mode)(lambda message: 1 / 0)
    faults = {"twice": True, "failing_first": True, "out_of_order": True, "late": timedelta(1)}
    for name, value in faults.items():
        with pytest.raises(AssertionError, match="ZeroDivisionError"):
            Outbox().drain(**{name: value})
        send(1)


def test_a_publisher_that_raises_fails_the_drain(calls):
    with pytest.raises(AssertionError) as raised:
        Outbox().drain(ScriptedPublisher(lambda message: 1 / 0))
    assert isinstance(raised.value.__cause__, ZeroDivisionError)
