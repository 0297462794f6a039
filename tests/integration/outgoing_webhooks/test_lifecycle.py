"""Webhook deliveries beside cancel(), keys, pauses, replays and leases."""

from contextlib import closing
from datetime import timedelta
from time import monotonic

import pytest
from django.core.management import call_command

from django_outbox import Cancellation, KeyOutcome, Unique, cancel, enqueue
from django_outbox.databases.claims import Lease
from django_outbox.deliveries.gate import DeliveryGate
from django_outbox.deliveries.vendors import store_for
from django_outbox.models import Delivery, OutboxMessage
from django_outbox.models.paused import PauseWatch
from django_outbox.operations.pauses import pause, resume
from django_outbox.relay.loop import Relay
from django_outbox.webhooks.conf import webhook_settings
from django_outbox.webhooks.models import Endpoint
from django_outbox.webhooks.outgoing.cursors import Cursors
from django_outbox.webhooks.outgoing.dispatch import RequestLoop
from django_outbox.webhooks.outgoing.targets import read_targets
from django_outbox.webhooks.outgoing.turns import Turn
from tests.support.threads import Worker, wait_until
from tests.support.webhooks import place, send

pytestmark = pytest.mark.slow


def turn_of_the_endpoint():
    Relay().drain()
    [target], _ = read_targets(Endpoint.objects.all())
    gate = DeliveryGate(store_for(), PauseWatch())
    turn = Turn(
        store_for(), gate, Cursors(store_for()), Lease.new(timedelta(hours=1), "test"), target
    )
    turn.refill()
    return turn, gate


def test_a_webhook_that_is_being_sent_cannot_be_cancelled_or_stand_in_for_a_new_one(
    endpoint, receiver
):
    endpoint()
    receiver.answers["/"] = receiver.hang
    first = place(key=Unique("k"))
    sending = Worker(send)
    wait_until(lambda: receiver.requests, "the request arrived")
    try:
        assert cancel(first) is Cancellation.TOO_LATE
        with store_for().database.atomic():
            second = enqueue("order.placed", {"account": "a", "n": 2}, key=Unique("k"))
        assert second.key_outcome is KeyOutcome.TOO_LATE
    finally:
        receiver.released.set()
        sending.result()


def test_a_webhook_that_was_given_back_unsent_can_be_cancelled(endpoint):
    endpoint()
    message_id = place()
    turn, gate = turn_of_the_endpoint()
    gate.release(turn.take_back())
    assert cancel(message_id) is Cancellation.CANCELLED
    assert send() == 0


def test_no_request_starts_once_the_lease_may_have_ended(endpoint, receiver):
    endpoint()
    place()
    channel = turn_of_the_endpoint()[0].channel
    woken = []
    with closing(RequestLoop(webhook_settings(), lambda: woken.append(True))) as dispatcher:
        channel.send_until = monotonic()
        dispatcher.start(channel)
        wait_until(lambda: woken, "the dispatcher had finished with the endpoint")
        assert (receiver.requests, len(channel.queue)) == ([], 1)

        channel.send_until = monotonic() + 3600
        dispatcher.start(channel)
        wait_until(lambda: dispatcher.results, "the request was made")


def test_the_pause_of_a_topic_stops_its_queued_webhooks(endpoint, receiver):
    endpoint()
    place(n=1), place(n=2, topic="order.paid")
    Relay().drain()
    pause(topic="order.placed", by="test", reason="test")
    send()
    assert [each.data["n"] for each in receiver.requests] == [2]
    resume(topic="order.placed", by="test")
    send()
    assert [each.data["n"] for each in receiver.requests] == [2, 1]


def test_a_replay_reaches_neither_a_newer_endpoint_nor_one_whose_delivery_was_pruned(endpoint):
    endpoint("/old")
    place()
    assert send() == 1
    endpoint("/new")
    Delivery.objects.all().delete()
    call_command("outbox_replay", "--all")
    assert send() == 0
    assert OutboxMessage.objects.published().count() == 1
    place()
    assert send() == 2
