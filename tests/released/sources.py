"""As received.py, for what came after 0.9.0: the cursors of several sources, fields that the receiver has encrypted, and lost events."""

import io
import json
import os
import sys
from uuid import NAMESPACE_URL, UUID, uuid5

sys.path.insert(0, os.path.dirname(os.path.abspath(__file__)))
os.environ["DJANGO_SETTINGS_MODULE"] = "sources_settings"

from deliveries import FAR, NAME, command, effects  # This loads the settings before durable.py can choose its own.

from django.contrib.auth.models import User
from django.core.management import call_command
from django.db import transaction
from django.test import Client

from django_outbox import enqueue
from django_outbox.consumers import consumer
from django_outbox.event_types import event_type
from django_outbox.models import Delivery, OutboxMessage
from django_outbox.operations.pauses import pause, resume
from django_outbox.testing import Outbox, make_message

from crm.consumers import note

CONSUMERS = "stock,books,envelopes,clashing"
ENVELOPE = {"specversion": "1.0", "id": "7", "source": "/billing", "type": "invoice.issued", "data": {"n": "envelope", "who": NAME}}


@event_type("invoice.issued")
class InvoiceIssued:
    schema = {
        "type": "object",
        "properties": {"n": {"type": "string"}, "who": {"type": "string", "x-gdpr-sensitive": True}},
    }


@consumer("stock.counted", name="stock", drop_stale=True)
def count_stock(message):
    note("stock", message.id, message.payload["n"])


@consumer("invoice.issued", name="books")
def book(message):
    note("books", message.id, f"{message.payload['n']}: {message.payload['who']}")


@consumer("routing.key", name="envelopes")
def unwrap(message):
    note("envelopes", message.id, json.dumps(message.payload, sort_keys=True))


@consumer("order.*", name="clashing")
def clash(message):
    note("clashing", message.id, message.topic)


def id_of(n):
    return UUID(int=uuid5(NAMESPACE_URL, n).int, version=4)


def work():
    for _ in range(2):
        command("outbox_relay", "--once")
        command("outbox_consume", "--once", "--consumers", CONSUMERS)


def count(*events):
    """Handle an event for each source and sequence, of the same aggregate. Return those that were not stale."""
    before = len(effects("stock"))
    for source, sequence in events:
        payload, options = {"n": f"{source} {sequence}"}, {"aggregate": ("shelf", "7"), "sequence": sequence}
        if source == "own":
            with transaction.atomic():
                enqueue("stock.counted", payload, **options)
        else:
            Outbox().receive("stock.counted", payload, source=source, **options)
        work()
    return effects("stock")[before:]


def receive(n, topic, payload, *, is_unlabelled=False):
    """Store an event in plaintext. Only the release that stores the data runs these private imports."""
    from dataclasses import replace

    from django_outbox.deliveries.receiving import Arrival, DurableInbox
    from django_outbox.messages.unlabelled import marked

    message = make_message(topic, payload, source="/billing", message_id=id_of(n))
    message = replace(message, body=json.dumps(payload))
    assert DurableInbox("default").store([Arrival(marked(message) if is_unlabelled else message, "invoices")])


def store_a_loss():
    """Store what a reader records if it misses three events of a relay, and then two more. The report does not expire."""
    from django_outbox.deliveries.gaps import SeenRow, row_name
    from django_outbox.messages.counts import COUNT_HEADER, Run, count_in

    run, sent_at, counts = Run(), 1_800_000_000, []
    for _ in range(9):
        number, header = run.take(sent_at, sent_at)
        run.settle(number, is_confirmed=True)
        if number in (1, 2, 6, 9):
            counts.append(count_in({COUNT_HEADER: header, "ce-source": "/billing"}, is_redelivered=False))
    row = SeenRow("default", row_name("invoices"))
    first, _ = row.write(lambda seen: seen.add(counts, FAR.timestamp())).gaps
    row.write(lambda seen: seen.close(first, is_lost=True))


def problems():
    output = io.StringIO()
    call_command("outbox_stats", "--json", stdout=output, stderr=io.StringIO())
    return {each["code"]: each for each in json.loads(output.getvalue())["problems"]}


def store():
    work()
    assert len(count(("/billing", 50), ("/accounting", 20), ("own", 30))) == 3
    receive("clash", "order.placed", {})
    work()
    receive("clash", "order.paid", {})
    work()
    for name in ("books", "envelopes"):
        pause(consumer=name, by="kit", reason="kept")
    receive("plaintext", "invoice.issued", {"n": "plaintext", "who": NAME})
    receive("unlabelled", "invoice.issued", {"n": "unlabelled", "who": NAME}, is_unlabelled=True)
    receive("envelope", "routing.key", ENVELOPE)
    receive("unhandled", "refund.issued", {})
    command("outbox_reencrypt")
    store_a_loss()

    assert Delivery.objects.get(status="dead").last_cause == "id_clash"
    assert Delivery.objects.get(destination__kind="unhandled").queue == "refund.issued"
    assert not any("Ada" in str(each.payload) for each in OutboxMessage.objects.all())
    print("stored")


def open_():
    assert count(("/billing", 49), ("/accounting", 19), ("own", 29)) == []
    assert count(("/accounting", 21), ("own", 31), ("/billing", 51)) == ["/accounting 21", "own 31", "/billing 51"]

    command("outbox_reencrypt")
    for name in ("books", "envelopes"):
        resume(consumer=name, by="kit")
    work()
    assert effects("books") == [f"plaintext: {NAME}", f"unlabelled: {NAME}"], effects("books")
    assert effects("envelopes") == [json.dumps(ENVELOPE, sort_keys=True)], effects("envelopes")
    assert effects("clashing") == ["order.placed"]

    client = Client()
    client.force_login(User.objects.create(username="operator", is_staff=True, is_superuser=True))
    for message in OutboxMessage.objects.filter(topic__in=["order.paid", "refund.issued"]):
        assert client.get(f"/admin/django_outbox/outboxmessage/{message.pk}/change/", follow=True).status_code == 200
    assert Delivery.objects.get(status="dead").last_cause == "id_clash"
    assert Delivery.objects.get(destination__kind="unhandled").status == "pending"

    missing = problems()["events_missing"]
    assert "/billing" in missing["summary"] and "at least 3" in missing["summary"], missing
    assert "--since 2027-01-15T08:00:00Z" in missing["advice"], missing
    command("outbox_consumers", "--dismiss-missing", "invoices")
    assert "events_missing" not in problems()
    print("opened: the cursors of several sources, fields that the receiver has encrypted, and lost events")


if __name__ == "__main__":
    {"store": store, "open": open_}[sys.argv[1]]()
