"""A transport that a user has written can be paused, measured and extended, and has dead letters."""

import threading
import time
from collections import deque
from io import StringIO

import pytest
from django.core.management import CommandError, call_command

from django_outbox.consumers import consumer
from django_outbox.consumers.registry import isolated_registry
from django_outbox.exceptions import RejectMessage
from django_outbox.models import StoredDeadLetter
from django_outbox.operations.dead_letters.mover import store_dead_letter
from django_outbox.operations.monitoring.backlog import read_brokers
from django_outbox.publishers.base import Outcome, Receipt
from django_outbox.transports import Incoming, Source, SourceMisconfigured, encode
from tests.support.deliveries import book, booked, send
from tests.support.threads import wait_for

QUEUE = deque()
EXTENDED = []
WAS_EXTENDED = threading.Event()


class Publisher:
    supports_concurrent_publish = True
    queue_names = ("orders",)
    is_down = False

    def __init__(self, alias, options): ...

    def publish(self, messages):
        QUEUE.extend(map(encode, messages))
        return [Receipt(each.id, Outcome.CONFIRMED) for each in messages]

    def probe(self):
        return ""

    def close(self): ...

    def create_source(self, *, queues, prefetch):
        return Orders()

    def backlog(self, queue):
        return len(QUEUE)

    def requeue(self, queue, headers, body):
        if self.is_down:
            raise OSError
        QUEUE.append((headers, body))


class Orders(Source):
    name, extend_every = "orders", 0.01

    def fetch(self, limit, timeout):
        if not QUEUE:
            return []
        headers, body = QUEUE.popleft()
        return [Incoming(queue=self.name, headers=headers, body=body)]

    def ack(self, item): ...

    def retry(self, item, delay, *, failures): ...

    def dead_letter(self, item, reason):
        store_dead_letter("default", item, reason)

    def extend(self, items):
        EXTENDED.append([each.body for each in items])
        WAS_EXTENDED.set()


@pytest.fixture(autouse=True)
def transport(database, outbox_settings):
    outbox_settings(PUBLISHERS={"default": {"BACKEND": f"{__name__}.Publisher"}}, TOPOLOGY={})
    for each in (QUEUE, EXTENDED, WAS_EXTENDED):
        each.clear()
    with isolated_registry():
        yield


def command(*arguments):
    output = StringIO()
    call_command(*arguments, stdout=output, stderr=StringIO())
    return output.getvalue()


def consume():
    command("outbox_consume", "--relay", "--once", "--publisher=default")


def test_a_paused_queue_keeps_its_backlog():
    consumer("order.placed", name="ledger")(book)
    command("outbox_pause", "--queue=orders", "--reason=test")
    send(1, 2)

    consume()

    [row] = read_brokers().rows
    assert (booked(), row.name, row.backlog.number) == ([], "orders", 2)
    command("outbox_resume", "--queue=orders")
    consume()
    assert booked() == [1, 2]


def test_a_dead_letter_is_listed_and_requeued(monkeypatch):
    refusals = [RejectMessage("closed")]

    @consumer("order.placed", name="ledger")
    def refuse_once(message):
        if refusals:
            raise refusals.pop()
        book(message)

    [sent] = send(1)
    QUEUE.append(({"odd": b"\xff"}, b"{"))
    consume()

    assert StoredDeadLetter.objects.count() == 2
    assert str(sent.message_id) in command("outbox_dead_letters", "--queue=orders")
    assert '"orders.dead": 2' in command("outbox_stats", "--json")
    monkeypatch.setattr(Publisher, "is_down", True)
    with pytest.raises(CommandError, match="raised OSError"):
        command("outbox_dead_letters", "--requeue", "--all")
    monkeypatch.setattr(Publisher, "is_down", False)
    command("outbox_dead_letters", "--requeue", "--topic=order.placed")
    consume()
    assert booked() == [1]


def test_a_dead_letter_of_an_unnamed_queue_is_refused():
    with pytest.raises(SourceMisconfigured, match="queue_names"):
        store_dead_letter("default", Incoming(queue="other"), "closed")


def test_only_the_running_messages_deadline_is_extended():
    @consumer("order.placed", name="ledger")
    def slow(message):
        WAS_EXTENDED.clear()
        wait_for(WAS_EXTENDED, "the deadline is extended")
        book(message)

    send(1, 2)
    consume()

    assert booked() == [1, 2]
    assert {len(each) for each in EXTENDED} == {1}


def test_the_deadline_is_no_longer_extended_after_the_consumer_timeout(outbox_settings):
    outbox_settings(CONSUMERS={"CONSUMER_TIMEOUT": 0.05})
    late = []

    @consumer("order.placed", name="ledger")
    def hang(message):
        time.sleep(0.3)
        WAS_EXTENDED.clear()
        late.append(WAS_EXTENDED.wait(0.1))

    send(1)
    consume()

    assert late == [False]
