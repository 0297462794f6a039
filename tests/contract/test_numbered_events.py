"""A sender numbers its events for a real queue, and replays those that the receiver names."""

import json
import sys
from datetime import timedelta
from functools import partial
from io import StringIO
from uuid import uuid4

import pytest
from celery import Celery
from django.core.management import CommandError, call_command

from django_outbox import Message, enqueue
from django_outbox.conf import DATABASE_PUBLISHER
from django_outbox.databases import database_for, outbox_alias
from django_outbox.databases.clock import DatabaseNow
from django_outbox.deliveries.gaps import MOST_RANGES, edit_series, note_count
from django_outbox.messages.counts import COUNT_HEADER, counts_in
from django_outbox.models import OutboxMessage, ReceivedSeries, SentNumber
from django_outbox.operations.missing_events import advice_for
from django_outbox.operations.prune import prune
from django_outbox.publishers.base import Outcome, Receipt
from django_outbox.publishers.registry import close_publishers
from django_outbox.relay.loop import Relay
from django_outbox.relay.numbering import confirm_numbers, give_numbers
from django_outbox.tenants import TENANT_HEADER
from tests.support.databases import on_every_database, on_every_database_and_mongodb
from tests.support.tenants import HOOK, retire

pytestmark = pytest.mark.slow


class Queue:
    def __init__(self, channel):
        self.channel = channel
        self.name = f"invoices-{uuid4().hex[:8]}"

    def send(self, *numbers):
        with database_for(outbox_alias()).transaction():
            for number in numbers:
                enqueue("invoice.issued", {"number": number})
        Relay().drain()
        close_publishers()  # Nothing may depend on the process.

    def lose(self, *numbers):
        self.send(*numbers)
        assert self.channel.queue_purge(self.name).method.message_count == len(numbers)

    def receive(self):
        """Record the waiting messages as a reader does, and return their invoices."""
        found = []
        while (message := self.channel.basic_get(self.name, auto_ack=True))[0]:
            [count] = counts_in([message[1].headers])
            edit_series(outbox_alias(), self.name, count.series, partial(note_count, count=count))
            found.append(json.loads(message[2])["number"])
        return found

    def command(self):
        advice = advice_for(ReceivedSeries.objects.get(queue=self.name))
        return advice.split("manage.py ")[1].partition(" --dry-run")[0].split()


@pytest.fixture
def queue(database, rabbitmq, settings, monkeypatch):
    app = Celery("billing", broker=rabbitmq.url, set_as_current=False, fixups=[])
    monkeypatch.setattr(sys.modules[__name__], "billing", app, raising=False)
    queue = Queue(rabbitmq.channel)
    rabbitmq.channel.queue_declare(queue.name, durable=True)
    celery = {"APP": f"{__name__}:billing", "SEND_TO": {queue.name: ["invoice.*"]}}
    settings.OUTBOX = {"SOURCE": "/billing", "DATABASE": outbox_alias(), "CELERY": celery}
    yield queue
    close_publishers()
    rabbitmq.channel.queue_delete(queue.name)


def run(*words):
    output = StringIO()
    call_command(*words, stdout=output, stderr=output)
    return output.getvalue()


def missing():
    return sum(row.missing_count for row in ReceivedSeries.objects.all())


@on_every_database_and_mongodb
def test_the_command_sends_exactly_the_lost_events_however_old(queue):
    queue.lose(1)
    queue.send(2)
    assert queue.receive() == [2]
    queue.lose(3, 4)
    queue.send(5)
    assert queue.receive() == [5]
    assert missing() == 3
    OutboxMessage.objects.update(created_at=DatabaseNow() - timedelta(days=30))
    run(*queue.command())
    assert sorted(queue.receive()) == [1, 3, 4]
    assert missing() == 0


@on_every_database
@pytest.mark.parametrize("to_queue", [True, False])
def test_any_replay_ends_the_loss_also_through_deliveries(queue, to_queue, outbox_settings):
    outbox_settings(
        PUBLISHERS={"default": {"BACKEND": DATABASE_PUBLISHER, "WITHOUT_CONSUMER": "confirm"}}
    )
    queue.lose(1)
    run("outbox_replay", "--since", "1h", *(["--consumer", queue.name] if to_queue else []))
    queue.send(2)
    assert sorted(queue.receive()) == [1, 2]
    assert missing() == 0


@on_every_database
def test_an_event_that_is_never_sent_is_not_missed_and_hides_nothing(queue):
    queue.channel.queue_delete(queue.name)
    queue.send(1)
    run("outbox_discard", "--status", "pending", "--all", "--reason", "obsolete")
    queue.channel.queue_declare(queue.name, durable=True)
    queue.send(2)
    assert queue.receive() == [2]
    assert missing() == 0
    queue.lose(3)
    queue.send(4)
    assert queue.receive() == [4]
    assert missing() == 1


@on_every_database
def test_a_command_from_before_the_inbox_was_pruned_repeats_nothing(queue):
    queue.lose(1)
    queue.send(2)
    queue.receive()
    SentNumber.objects.filter(number=1).update(created_at=DatabaseNow() - timedelta(days=7))
    assert "select them with --since" in run(*queue.command())
    assert queue.receive() == []
    assert prune().others["sent_numbers"] == 1
    assert SentNumber.objects.get().number == 2


@on_every_database
def test_the_numbers_must_be_whole_and_come_with_their_queue(queue):
    with pytest.raises(CommandError, match="incomplete"):
        run("outbox_replay", "--consumer", queue.name, "--numbers", "0123456789ab:4-")
    with pytest.raises(CommandError, match="in the sender"):
        run("outbox_replay", "--numbers", "0123456789ab:4")


@on_every_database_and_mongodb
def test_each_tenant_has_its_own_series(database, settings):
    def number(*tenants):
        messages = [
            Message(id=uuid4(), topic="a.b", body="{}", headers={TENANT_HEADER: it})
            for it in tenants
        ]
        numbers = give_numbers(database_for(outbox_alias()), "invoices", messages)
        receipts = [Receipt(each.id, Outcome.CONFIRMED) for each in messages]
        confirm_numbers(database_for(outbox_alias()), numbers, receipts)
        return counts_in({COUNT_HEADER: each.header} for each in numbers.values())

    number("acme", "Acme", "acme")
    acme, other = number("acme", "Acme")
    assert acme.series != other.series
    assert (acme.numbers, acme.confirmed) == ([[3, 3]], [[1, 2]])
    assert (other.numbers, other.confirmed) == ([[2, 2]], [[1, 1]])
    settings.OUTBOX_TENANTS = HOOK
    retire("acme")
    [successor] = number("acme")
    assert (successor.numbers, successor.confirmed) == ([[1, 1]], [])


@on_every_database
def test_a_row_stays_small_and_still_covers_every_loss(database):
    def lose_every_other(row):
        row.missing = [[each, each] for each in range(1, 1000, 2)]

    row = edit_series(outbox_alias(), "invoices", "0123456789ab", lose_every_other)
    assert len(row.missing) == MOST_RANGES
    assert row.missing[0] == [1, 801]
