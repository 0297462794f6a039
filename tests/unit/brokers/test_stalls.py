"""Which messages are sent again after RabbitMQ has refused them."""

from uuid import uuid4

from django_outbox.brokers.rabbitmq import stalls
from django_outbox.brokers.rabbitmq.frames import Outgoing
from django_outbox.causes import Cause
from django_outbox.publishers.base import Outcome, Receipt


def outgoing(count, key="a.b"):
    return [Outgoing(uuid4(), "events", key) for _ in range(count)]


def refused(messages):
    """Return the state after these messages were refused at time 0, and again in a trial at 100."""
    refusals = stalls.Refusals()
    nacks = [Receipt(each.message_id, Outcome.POSTPONED, "nack", Cause.NACKED) for each in messages]
    refusals.record(messages, nacks, 0)
    assert refusals.split(messages, 100)[0] == messages[:1]
    return refusals


def confirm(refusals, message):
    refusals.record([message], [Receipt(message.message_id, Outcome.CONFIRMED)], 101)


def test_nacked_messages_wait_for_a_periodic_probe_while_new_ones_are_sent():
    old, new = outgoing(3), outgoing(1) + outgoing(1, "c.d")
    refusals = refused(old)
    sendable, waiting = refusals.split(old + new, 104)
    assert sendable == new
    assert [(each.message_id, each.cause) for each in waiting] == [
        (each.message_id, Cause.NACKED) for each in old
    ]
    assert refusals.split(old, 105)[0] == old[:1]


def test_nacked_messages_are_sent_again_only_after_one_of_them_is_confirmed():
    old = outgoing(3)
    refusals = refused(old)
    confirm(refusals, *outgoing(1))
    assert refusals.split(old, 101)[0] == []
    confirm(refusals, old[0])
    assert refusals.split(old, 101) == (old, [])


def test_the_number_of_remembered_nacked_messages_is_limited(monkeypatch):
    monkeypatch.setattr(stalls, "MOST_REFUSED", 3)
    old = outgoing(3)
    refusals = refused(old)
    assert refusals.split(outgoing(2), 101)[0] == []
    assert refusals.split(old, 1000) == (old, [])
