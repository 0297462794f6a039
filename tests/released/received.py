"""As durable.py, for what came after 0.8.0: received events in each state, and discards that can be undone."""

import io
import os
import re
import subprocess
import sys
import time
from dataclasses import replace
from datetime import datetime, timezone
from html import unescape
from unittest.mock import patch
from uuid import NAMESPACE_URL, UUID, uuid5

sys.path.insert(0, os.path.dirname(os.path.abspath(__file__)))
os.environ["DJANGO_SETTINGS_MODULE"] = "received_settings"

from deliveries import FAR, NAME, command, effects  # This loads the settings before durable.py can choose its own.
from durable import call, end_leases, just_now, step

from celery.contrib.testing.worker import start_worker
from django.contrib.auth.models import User
from django.core.management import call_command
from django.db import transaction
from django.test import Client

from django_outbox import enqueue
from django_outbox.consumers import consumer
from django_outbox.contrib.celery import ConsumerTask
from django_outbox.event_types import event_type
from django_outbox.exceptions import RejectMessage
from django_outbox.models import AuditEntry, ConsumerProcess, Delivery, OutboxMessage
from django_outbox.operations.pauses import pause, resume
from django_outbox.testing import make_message

from crm.consumers import note
from shop.models import Effect
from studio.celery import app
from studio.tasks import STORING

SENT_AT = datetime(2026, 5, 1, 12, 0, 0, 7, tzinfo=timezone.utc)
CONSUMERS = ["books", "archive", "reminders", "celery-tasks", *([] if STORING else ["refunds", "studio.future"])]
MESSAGES = "/admin/django_outbox/outboxmessage/"


@event_type("invoice.issued")
class InvoiceIssued:
    schema = {
        "type": "object",
        "properties": {"n": {"type": "string"}, "who": {"type": "string", "x-gdpr-sensitive": True}},
    }


def event_id_of(n):
    """Return the id that the sender has given to the event. One event has the id of another."""
    found = uuid5(NAMESPACE_URL, "handled" if n == "same id" else n)
    return found if n == "other source" else UUID(int=found.int, version=4)


def source_of(n):
    return "/accounting" if n == "other source" else "/billing"


def id_of(n):
    """Return the id that handlers see. Unless the sender's id is random, it is derived from that id and the source."""
    return UUID("48685803-7313-5e9a-8f2b-55434d35185d") if n == "other source" else event_id_of(n)


def handle(name, message):
    """Note the event, and everything that its sender has said about it."""
    n = message.payload["n"]
    if STORING and n == "running":
        os._exit(0)
    if STORING and n == "retrying":
        raise ValueError("not yet")
    if STORING and n in ("dead", "discarded", "bulk 1", "bulk 2"):
        raise RejectMessage("not yet")
    said = [message.event_id, message.source, message.created_at == SENT_AT, message.headers["region"], message.payload["who"]]
    note(name, message.id, f"{n}: {said}")


@consumer("invoice.*", name="books", retry=[86400], max_attempts=5)
def book(message):
    handle("books", message)


@app.task(base=ConsumerTask, name="studio.archive", consumer_name="archive")
def archive(message):
    handle("archive", message)


@consumer("reminder.due", name="reminders")
def remind(message):
    note("reminders", message.id, message.payload["n"])


if not STORING:  # These two are deployed after their events have arrived.

    @consumer("refund.issued", name="refunds")
    def refund(message):
        handle("refunds", message)

    @app.task(base=ConsumerTask, name="studio.future")
    def future(message):
        handle("studio.future", message)


def work():
    for _ in range(2):
        command("outbox_relay", "--once")
        command("outbox_consume", "--once", "--consumers", ",".join(CONSUMERS))


def receive(n, topic="invoice.issued", consumer="", **options):
    """Store an event as a reader does. Only the release that stores the data runs these private imports."""
    from django_outbox.deliveries.receiving import Arrival, DurableInbox

    payload, headers = {"n": n, "who": NAME}, {"region": "north"}
    message = make_message(topic, payload, source=source_of(n), message_id=event_id_of(n), headers=headers, **options)
    assert DurableInbox("default").store([Arrival(replace(message, created_at=SENT_AT), "invoices", consumer)])


def store_notes_of_workers():
    """Store what workers note about their queues, with the private functions that they use."""
    from datetime import timedelta
    from time import monotonic

    from django_outbox.celery_workers.turns import take_turn
    from django_outbox.durable.worker.announcements import announce_lane
    from django_outbox.operations.monitoring.recreated_queues import Sighting, note_sighting

    note_sighting(Sighting("invoices", "invoices", False, monotonic()), "default")
    assert note_sighting(Sighting("invoices", "invoices", True, monotonic() + 1), "default")
    assert take_turn("default", "reader invoices", timedelta(seconds=30))
    announce_lane("default", (Delivery.objects.filter(destination__name="celery-tasks")[0].destination_id, "celery", 0))
    reader = {"transport": "durable-inbox", "queue": "invoices", "reader": "failing", "reader_for": 600, "error": "no database"}
    worker = {"transport": "celery", "queue": "invoices", "fault": "no binding", "refusal": "no permission", "held": 2}
    ConsumerProcess.objects.create(name="worker:1", is_connected=True, reports=[reader, worker])


def browser():
    client = Client()
    client.force_login(User.objects.get_or_create(username="operator", is_staff=True, is_superuser=True)[0])
    return client


def requeue_half_in_the_admin():
    """Start a bulk action whose request has time for one message only."""
    client, url = browser(), f"{MESSAGES}act/requeue/"
    page = client.post(url, {"filters": "state=dead&topic=invoice.sent"})
    form = {name: unescape(value) for name, value in re.findall(r'type="hidden" name="(\w+)" value="(.*?)"', page.content.decode())}
    with patch("django_outbox.admin.actions.CHUNK", 1), patch("django_outbox.admin.bulk.SECONDS", 0):
        client.post(url, form | {"reason": "OPS-9"})
    assert AuditEntry.objects.get(outcome="unfinished").count == 1


def store():
    work()
    invoice = ("invoice", "7")
    for n in ("handled", "dead", "discarded"):
        receive(n)
    receive("retrying", aggregate=invoice)
    receive("blocked", aggregate=invoice)
    for n in ("bulk 1", "bulk 2"):
        receive(n, "invoice.sent")
    receive("handled task", consumer="archive")
    work()
    command("outbox_discard", "--id", str(id_of("discarded")), "--reason", "OPS-9")
    with transaction.atomic():
        enqueue("reminder.due", {"n": "scheduled"}, message_id=id_of("scheduled"), available_at=FAR)
        enqueue("reminder.due", {"n": "unscheduled"}, message_id=id_of("unscheduled"))
    for n in ("scheduled", "unscheduled"):
        command("outbox_discard", "--id", str(id_of(n)), "--status", "pending", "--reason", "OPS-9")
    receive("running")
    subprocess.run([sys.executable, __file__, "work"], check=True)
    requeue_half_in_the_admin()
    (call("first") | step("second")).delay()
    command("outbox_relay", "--once")
    pause(topic="invoice.held", by="kit", reason="kept")
    receive("paused", "invoice.held")
    receive("due")
    receive("due")  # A duplicate.
    receive("other source", aggregate=invoice)
    receive("same id", "invoice.paid", consumer="archive")
    receive("due task", consumer="archive")
    receive("unhandled", "refund.issued")
    receive("unknown task", consumer="studio.future")
    store_notes_of_workers()

    assert Effect.objects.count() == 2
    assert Delivery.objects.exclude(lease_expires_at=None).get().message_id == id_of("running")
    for n, status in {"handled": "done", "retrying": "pending", "blocked": "blocked", "dead": "dead", "discarded": "discarded"}.items():
        assert Delivery.objects.get(message_id=id_of(n)).status == status, n
    assert Delivery.objects.get(destination__kind="unhandled").message_id == id_of("unhandled")
    assert OutboxMessage.objects.get(topic="invoice.paid").message_id != id_of("same id")
    assert OutboxMessage.objects.exclude(discarded_at=None).count() == 2
    assert not any("Ada" in str(each.payload) for each in OutboxMessage.objects.filter(topic="invoice.issued"))
    print("stored")


def handled():
    return [(each.consumer, each.message_id, each.text) for each in Effect.objects.filter(text__contains=": [").order_by("pk")]


def expected(name, n):
    return name, id_of(n), f"{n}: {[str(event_id_of(n)), source_of(n), True, 'north', NAME]}"


def assert_only_these_are_handled(*events):
    """Work, and compare what the handlers have got with what was sent. Each event is a consumer's name and its own."""
    before = len(handled())
    work()
    assert sorted(handled()[before:]) == sorted(expected(*each) for each in events), handled()[before:]


def start_a_celery_worker():
    """Run a worker without a reader, until it has given the unhandled event to its new consumer."""
    with start_worker(app, pool="solo", queues=["celery"], perform_ping_check=False):
        for _ in range(600):
            if not Delivery.objects.filter(destination__kind="unhandled", status="pending").exists():
                break
            time.sleep(0.05)


def status():
    output = io.StringIO()
    call_command("outbox_stats", "--json", stdout=output, stderr=io.StringIO())
    return output.getvalue()


def open_():
    # However old the data is, the lease and the wait for the retry last until this program ends them.
    Delivery.objects.filter(message_id=id_of("running")).update(lease_expires_at=FAR, available_at=FAR)
    Delivery.objects.filter(message_id=id_of("retrying")).update(available_at=FAR)
    assert sorted(handled()) == [expected("archive", "handled task"), expected("books", "handled")]
    assert browser().get(MESSAGES).status_code == 200
    ConsumerProcess.objects.filter(name="worker:1").update(seen_at=just_now())
    assert "no database" in status(), status()
    assert_only_these_are_handled(
        ("books", "due"),
        ("books", "bulk 1"),
        ("books", "other source"),
        ("archive", "same id"),
        ("archive", "due task"),
        ("studio.future", "unknown task"),
    )
    assert len(effects("first")) == len(effects("second")) == 1

    command("outbox_reencrypt")
    resume(topic="invoice.held", by="kit")
    end_leases()
    Delivery.objects.filter(message_id=id_of("retrying")).update(available_at=just_now())
    assert_only_these_are_handled(*(("books", n) for n in ("paused", "running", "retrying", "blocked")))
    assert handled().index(expected("books", "retrying")) < handled().index(expected("books", "blocked"))

    AuditEntry.objects.filter(outcome="unfinished").update(updated_at=just_now())  # After a day, it would be cancelled.
    browser().post(f"{MESSAGES}progress/{AuditEntry.objects.get(outcome='unfinished').key}/", {"continue": ""})
    assert_only_these_are_handled(("books", "bulk 2"))

    command("outbox_requeue", "--id", str(id_of("dead")))
    for n in ("discarded", "scheduled", "unscheduled"):
        command("outbox_requeue", "--status", "discarded", "--id", str(id_of(n)))
    assert_only_these_are_handled(("books", "dead"), ("books", "discarded"))
    assert effects("reminders") == ["unscheduled"], effects("reminders")
    assert OutboxMessage.objects.pending().get().available_at == FAR

    before = len(handled())
    start_a_celery_worker()
    work()
    assert handled()[before:] == [expected("refunds", "unhandled")], handled()[before:]

    command("outbox_replay", "--id", str(id_of("handled")), "--consumer", "books")
    assert Delivery.objects.get(message_id=id_of("handled")).status == "pending"
    assert_only_these_are_handled()  # The inbox remembers the event.
    assert not Delivery.objects.exclude(status="done").exists()
    print("opened: received events and discards that can be undone")


if __name__ == "__main__":
    {"store": store, "work": work, "open": open_}[sys.argv[1]]()
