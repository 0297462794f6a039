"""A sender skips the history of an endpoint whose claims are slow, and still sends everything."""

from datetime import timedelta

import pytest
from django.db import transaction
from django.db.models import F

from django_outbox.models import Delivery
from django_outbox.relay.loop import Relay
from django_outbox.webhooks.outgoing import cursors, sender
from tests.support.databases import on_postgresql
from tests.support.threads import wait_until
from tests.support.webhooks import place, send, senders

pytestmark = on_postgresql

HOUR = timedelta(hours=1)


@pytest.fixture(autouse=True)
def every_claim_is_slow(monkeypatch):
    monkeypatch.setattr(cursors, "SLOW", -1)
    monkeypatch.setattr(cursors, "_LIFETIME", 10**9)
    monkeypatch.setattr(cursors, "_LIFETIME_CAP", 3600)
    monkeypatch.setattr(cursors, "_STEP", 0)
    monkeypatch.setattr(sender, "_SWEEP", 3600)


def relay(*numbers, **options):
    for number in numbers:
        place(n=number, **options)
    Relay().drain()


def wait_for(receiver, numbers):
    def received():
        return [each.data["n"] for each in receiver.requests]

    wait_until(lambda: len(received()) >= len(numbers), "they have arrived")
    assert received() == numbers


def relay_late(number):
    with transaction.atomic():
        relay(number)
        Delivery.objects.filter(pk=Delivery.objects.latest("pk").pk).update(
            available_at=F("available_at") - HOUR
        )


def test_a_delivery_behind_the_cursor_is_skipped_until_a_sender_reads_from_the_beginning(
    endpoint, receiver
):
    endpoint()
    with senders():
        relay(1)
        wait_for(receiver, [1])
        relay_late(2)
        relay(3)
        wait_for(receiver, [1, 3])
        wait_until(lambda: Delivery.objects.open().count() == 1, "the results are stored")
    with senders():
        wait_for(receiver, [1, 3, 2])


def test_the_sweep_finds_a_delivery_behind_the_cursor(endpoint, receiver, monkeypatch):
    monkeypatch.setattr(sender, "_SWEEP", 0.2)
    endpoint()
    with senders():
        relay(1)
        wait_for(receiver, [1])
        relay_late(2)
        wait_for(receiver, [1, 2])


def test_a_sender_that_runs_once_uses_no_cursor(endpoint, monkeypatch):
    monkeypatch.delattr(cursors.Cursors, "_first_pending")
    endpoint()
    relay(*range(20))
    assert send() == 20


@pytest.mark.slow
def test_an_aggregate_stays_in_order_and_its_retry_is_found(
    endpoint, receiver, configure, monkeypatch
):
    monkeypatch.setattr(cursors, "_LATE_COMMIT", 500_000)
    configure(RETRY_DELAYS=[1])
    endpoint(ordered=True)
    answers = iter([200, 500])
    receiver.answers["/"] = lambda request, out: next(answers, 200)
    relay(1, 2, 3, 4, aggregate=("order", "a"))
    with senders():
        wait_for(receiver, [1, 2, 2, 3, 4])
