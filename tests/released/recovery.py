"""As durable.py, for what came after 0.7.0: revokes that outlast a requeue, replays, and protected inbox rows."""

import os
import sys
from datetime import timedelta

sys.path.insert(0, os.path.dirname(os.path.abspath(__file__)))
os.environ["DJANGO_SETTINGS_MODULE"] = "recovery_settings"

from deliveries import NAME, command  # This loads the settings before durable.py can choose its own.
from durable import assert_only_these_run, call, dead_letters, just_now, runs, step, work

from django.db import transaction

from django_outbox import enqueue
from django_outbox.consumers import consumer
from django_outbox.exceptions import RejectMessage
from django_outbox.models import Delivery, OutboxMessage, ProcessedMessage, StoredDeadLetter

from crm.consumers import note
from studio.celery import app
from studio.tasks import STORING, late, plain


@consumer("parcel.sent", name="billing")
def bill(message):
    note("billing", message.id, message.payload["to"])


@consumer("parcel.sent", name="tracking")
def track(message):
    if STORING:
        raise RejectMessage("not yet")
    note("tracking", message.id, message.payload["to"])


def consume_parcels():
    command("outbox_consume", "--once", "--publisher", "belt")


def row_of(name):
    return OutboxMessage.objects.get(correlation_id=name)


def store():
    call("revoked", plain, "fail").delay()
    (call("first", plain, "fail") | step("second") | step("revoked step")).delay()
    call("replayed", late).delay()
    call("replayed by mistake", late).delay()
    with transaction.atomic():
        enqueue("parcel.sent", {"to": "Izmir"})
    work()
    consume_parcels()
    app.control.revoke(["revoked", "revoked step"])
    command("outbox_replay", "--task", "studio.late", "--consumer", "celery-tasks", "--force")
    call("grouped", MessageGroupId="customer-7").delay()
    command("outbox_relay", "--once")
    assert sorted(name for name, _ in runs()) == ["billing", "replayed", "replayed by mistake"], runs()
    assert row_of("first").payload["revoked_steps"] == ["revoked step"]
    assert row_of("grouped").payload["message_group"] == "customer-7"
    assert Delivery.objects.filter(status="pending").exclude(succeeded_at=None).count() == 2
    assert StoredDeadLetter.objects.get().protects_inbox
    print("stored")


def open_():
    new = f"{NAME}, retries: 0"
    command("outbox_reencrypt")
    mistake = row_of("replayed by mistake").message_id
    command("outbox_discard", "--id", str(mistake), "--status", "pending", "--reason", "OPS-2")
    assert Delivery.objects.get(message_id=mistake).status == "done"
    Delivery.objects.filter(status="pending").update(available_at=just_now())
    assert_only_these_run({"replayed": new, "grouped": new})

    command("outbox_requeue", "--task", "studio.plain")
    assert_only_these_run({"first": new, "second": f"{NAME} after first, retries: 0"})
    assert dead_letters().keys() == {"revoked"}, dead_letters()

    before = len(runs())
    ProcessedMessage.objects.update(processed_at=just_now() - timedelta(days=400))
    command("outbox_prune")
    command("outbox_dead_letters", "--requeue", "--queue", "parcels.dead", "--all")
    consume_parcels()
    assert runs()[before:] == [("tracking", "Izmir")], runs()[before:]
    print("opened: revokes, replays and protected inbox rows")


if __name__ == "__main__":
    {"store": store, "open": open_}[sys.argv[1]]()
