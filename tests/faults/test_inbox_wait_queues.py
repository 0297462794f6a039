"""The durable inbox needs no wait queues, but ``outbox_consume`` on the same queue does."""

from io import StringIO

import pika
import pytest
from django.core.management import call_command

from django_outbox.brokers.rabbitmq.topology import configured_connection, declare, topology
from django_outbox.operations.monitoring.backlog import close_monitors
from django_outbox.operations.monitoring.status import collect_status
from tests.support.databases import on_postgresql
from tests.support.receiving import Sender, foreign, receiver
from tests.support.workers import workers

__all__ = ["receiver", "workers"]

pytestmark = on_postgresql

READING = "This worker stores the events"
DELAYS = [1, 10, 60, 300]
FAILS_ONCE = {"do": "raise", "until": 2}


def existing_delays(sender):
    found = []
    for delay in DELAYS:
        try:
            sender.broker.count(f"{sender.queue}.retry.{delay}s")
        except pika.exceptions.ChannelClosedByBroker:
            continue
        found.append(delay)
    return found


def row_of(sender):
    [row] = [each for each in collect_status().flow if each.name == sender.queue]
    return row


def run(*arguments):
    out = StringIO()
    call_command(*arguments, stdout=out)
    return out.getvalue()


@pytest.mark.full
@pytest.mark.parametrize(
    "receiver", ["classic", pytest.param("quorum", marks=pytest.mark.deep)], indirect=True
)
def test_the_inbox_creates_no_wait_queues_and_drains_those_of_an_earlier_release(receiver):
    sender = receiver.sender
    inbox = receiver.worker()
    inbox.wait_for_line(READING)
    sender.send(foreign(FAILS_ONCE))
    receiver.handled(1)
    assert "created" not in run("outbox_topology")
    assert "missing" not in run("outbox_topology", "--dry-run")
    assert "retry" not in run("outbox_dead_letters")
    for _ in range(2):  # The second reading no longer asks for the wait queues.
        row = row_of(sender)
        assert row.retrying.number == 0
        assert not row.unknown
    assert existing_delays(sender) == []
    inbox.stop()

    list(declare(topology(), configured_connection()))
    assert existing_delays(sender) == DELAYS
    Sender(sender.broker, f"{sender.queue}.retry.300s").send(foreign(), task="order")
    receiver.worker().wait_for_line(READING)
    [retried] = Sender(sender.broker, f"{sender.queue}.retry.1s").send(foreign(), task="order")
    assert receiver.handled(2)[-1] == retried
    sender.broker.channel.queue_delete(f"{sender.queue}.retry.10s")
    close_monitors()  # An upgrade restarts this process too.
    assert row_of(sender).retrying.number == 1


def test_outbox_consume_creates_the_wait_queues_that_outbox_topology_has_left_out(receiver):
    sender = receiver.sender
    run("outbox_topology")
    [failing] = sender.send(foreign(FAILS_ONCE, topic="invoice.issued"))
    receiver.outbox["TOPOLOGY"]["QUEUES"][sender.queue]["NEEDS_ORDER"] = False
    # This app can be imported while Django starts.
    receiver.outbox["CELERY"] = receiver.outbox["CELERY"] | {"APP": "tests.transports.bare_app:app"}
    receiver.program("django", "outbox_consume", "--queue", sender.queue, "--consumers", "ledger")
    assert receiver.handled(1) == [failing]
    assert existing_delays(sender) == DELAYS
