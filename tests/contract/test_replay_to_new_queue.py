"""A replay skips an event that a queue has never had, if the queue has had a later one of its aggregate."""

import sys

import pytest
from celery import Celery

from django_outbox.models import Delivery, OutboxMessage
from django_outbox.models import paused as state
from django_outbox.relay.loop import Relay
from tests.support.databases import on_every_database
from tests.support.deliveries import send
from tests.support.stored_calls import run

pytestmark = [on_every_database, pytest.mark.slow]

SKIP = "1 message that would run out of order"
TO_AUDIT = ("outbox_replay", "--new-consumer", "audit.record", "--all")


class Sender:
    """It sends to the queue ``books``, and after ``add_audit()`` to the queue ``audit`` too."""

    def __init__(self, app, settings):
        self.app = app
        self.settings = settings
        self.numbers = {}
        self._send_to()

    def _send_to(self, **queues):
        queues["books"] = {"order.*": "ledger.book"}
        self.settings.OUTBOX = {"CELERY": {"APP": f"{__name__}:shop", "SEND_TO": queues}}

    def add_audit(self, tasks=None):
        self._send_to(audit=tasks or {"order.*": "audit.record"})

    def send(self, number, aggregate="7", **options):
        [row] = send(number, aggregate=aggregate, **options)
        self.numbers[str(row.message_id)] = number
        Relay().drain()

    def take(self, queue):
        """Empty the queue, and return the numbers of its events."""
        Relay().drain()
        with self.app.connection_for_write() as connection:
            found = iter(lambda: connection.default_channel.basic_get(queue, no_ack=True), None)
            return [self.numbers.get(each.headers["id"]) for each in found]


@pytest.fixture
def sender(database, settings, monkeypatch):
    """A sender that has sent the events 1 and 101, of two aggregates, before ``audit`` exists."""
    app = Celery("shop", broker="memory://", set_as_current=False, fixups=[])
    monkeypatch.setattr(sys.modules[__name__], "shop", app, raising=False)
    monkeypatch.setattr(state, "INTERVAL", 0)
    sender = Sender(app, settings)
    sender.take("audit")
    sender.take("books")
    sender.send(1)
    sender.send(101, aggregate="8")
    yield sender
    sender.take("audit")
    sender.take("books")


@pytest.mark.parametrize("records_publishers", [True, False])
def test_only_an_event_that_the_queue_never_had_needs_consent(sender, records_publishers):
    if not records_publishers:
        OutboxMessage.objects.update(routed_to=None)
    sender.add_audit()
    sender.send(2)
    assert sender.take("audit") == [2]
    assert SKIP in run(*TO_AUDIT, "--dry-run")
    assert SKIP in run(*TO_AUDIT)
    assert sorted(sender.take("audit")) == [2, 101]
    assert SKIP not in run(*TO_AUDIT, "--out-of-order")
    assert sorted(sender.take("audit")) == [1, 2, 101]

    # The broker loses both queues. Neither has a delivery of the first event, but both have had it.
    sender.take("books")
    assert not Delivery.objects.filter(message_id=next(iter(sender.numbers))).exists()
    for queue, task in (("books", "ledger.book"), ("audit", "audit.record")):
        assert SKIP not in run("outbox_replay", "--consumer", task, "--since", "1h")
        assert sender.take(queue) == [1, 101, 2]


def test_a_replay_to_all_leaves_out_only_the_new_queue(sender):
    sender.add_audit()
    sender.send(2)
    assert (sender.take("audit"), sender.take("books")) == ([2], [1, 101, 2])
    assert SKIP in run("outbox_replay", "--all")
    assert sorted(sender.take("audit")) == [2, 101]
    assert [each for each in sender.take("books") if each < 100] == [1, 2]


def test_a_later_event_for_another_task_of_the_queue_does_not_count(sender):
    sender.add_audit({"order.placed": "audit.record", "order.paid": "audit.count"})
    sender.send(2, topic="order.paid")
    assert SKIP not in run(*TO_AUDIT)
    assert sender.take("audit") == [2, 1, 101]


def test_with_a_pause_the_new_queue_gets_the_whole_history_in_order(sender):
    run("outbox_pause", "--topic", "order.*", "--reason", "Adding audit")
    sender.send(2)
    sender.add_audit()
    sender.send(3)
    assert SKIP not in run(*TO_AUDIT)
    run("outbox_resume", "--topic", "order.*")
    assert sender.take("audit") == sender.take("books") == [1, 101, 2, 3]
