"""``outbox.drain()``, ``PUBLISH_ON_COMMIT`` and ``--once`` run the deliveries that they create."""

from datetime import timedelta

import pytest

from django_outbox import enqueue
from django_outbox.consumers import consumer
from django_outbox.deliveries import runners
from django_outbox.exceptions import PostponeMessage
from django_outbox.relay import on_commit
from django_outbox.signals import message_enqueued
from django_outbox.testing import Outbox
from tests.support.deliveries import book, booked, consume, send, states

pytestmark = pytest.mark.usefixtures("transport")


def chain():
    """Declare a consumer that enqueues a message for a second one."""
    consumer("order.placed", name="first")(lambda message: enqueue("order.paid", message.payload))
    consumer("order.paid", name="ledger")(book)


def test_drain_runs_deliveries_and_publishes_the_events_that_their_handlers_enqueue(database):
    chain()
    with database.rolled_back():
        send(1)
        send(2, topic="for.another.service")
        published = Outbox().drain()
        assert {each.topic for each in published} == {
            "order.placed",
            "order.paid",
            "for.another.service",
        }
        assert (booked(), states()) == ([1], [("done", 1)])


def test_drain_tries_each_delivery_once_and_reports_its_failure():
    @consumer("order.placed", name="ledger", retry=[0.001])
    def fail(message):
        raise LookupError

    outbox = Outbox()
    send(1)
    with pytest.raises(AssertionError, match="'ledger': LookupError") as raised:
        outbox.drain()
    assert isinstance(raised.value.__cause__, LookupError)
    assert states() == [("pending", 1)]
    assert outbox.make_due() == 1
    outbox.drain(allow_failures=True)
    assert states() == [("dead", 2)]
    outbox.clear()
    assert states() == []


def test_publish_on_commit_runs_deliveries(settings, outbox_settings):
    chain()
    settings.DEBUG = True
    outbox_settings(PUBLISH_ON_COMMIT=True)
    on_commit.publish_on_commit()
    try:
        send(1)
    finally:
        message_enqueued.disconnect(dispatch_uid=on_commit.__name__)
    assert booked() == [1]


def test_short_postponements_do_not_keep_a_drain_from_ending():
    @consumer("order.placed", name="ledger")
    def postpone(message):
        raise PostponeMessage(timedelta(microseconds=1), "not yet")

    send(1)
    consume()
    assert states() == [("pending", 0)]


def test_a_drain_runs_an_apps_registered_runner_and_handles_the_events_that_it_enqueues(
    monkeypatch,
):
    class Sender:
        left = 1

        def run_due(self, stop):
            count, self.left = self.left, 0
            return len(send(*range(count)))

    monkeypatch.setattr(runners, "_factories", {})
    runners.register_runner("sender", lambda alias: Sender())
    runners.register_runner("not configured", lambda alias: None)
    chain()
    consume()
    assert booked() == [0]
