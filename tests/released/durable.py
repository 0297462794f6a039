"""As promise.py, for what came after 0.5.0: the encrypted calls of durable Celery tasks, in each state."""

import os
import subprocess
import sys
import time
from datetime import datetime, timezone

sys.path.insert(0, os.path.dirname(os.path.abspath(__file__)))
os.environ["DJANGO_SETTINGS_MODULE"] = "durable_settings"

from deliveries import FAR, NAME, command

from django.db import transaction

from django_outbox.models import Delivery, OutboxMessage

from shop.models import Effect
from studio.celery import app
from studio.tasks import atomic, late, plain

ORDERED = {"outbox-order-key": "invoice 7"}


def call(name, task=plain, while_storing="", **options):
    """Return the signature of a call whose id is the name."""
    return task.s(NAME, while_storing).set(task_id=name, **options)


def step(name, while_storing=""):
    return plain.s(while_storing).set(task_id=name)


def work():
    for _ in range(4):
        command("outbox_relay", "--once")
        command("outbox_consume", "--once", "--consumers", "celery-tasks")


def crash_in(signature):
    signature.delay()
    subprocess.run([sys.executable, __file__, "work"], check=True)


def end_leases():
    Delivery.objects.exclude(lease_expires_at=None).update(lease_expires_at=just_now(), available_at=just_now())


def just_now():
    return datetime.fromtimestamp(time.time() - 1, timezone.utc)


def runs():
    """Return the ids of the calls that have run, in their order, and the note of each."""
    return list(Effect.objects.order_by("pk").values_list("consumer", "text"))


def dead_letters():
    dead = Delivery.objects.filter(status="dead").values_list("message_id", "last_cause")
    return {OutboxMessage.objects.get(message_id=key).correlation_id: cause for key, cause in dead}


def store():
    crash_in(call("interrupted", plain, "crash"))
    end_leases()
    with transaction.atomic():
        call("done").delay()
        call("dead", plain, "fail").delay()
        call("retrying", plain, "retry", headers=ORDERED).delay()
        call("behind", headers=ORDERED).delay()
        (call("first") | step("second", "fail") | step("third")).delay()
        call("countdown", eta=FAR).delay()
        call("discarded").delay()
    app.control.revoke("discarded")
    work()
    # These three are still leased, because nobody has noticed their crashes.
    crash_in(call("running", plain, "crash"))
    crash_in(call("running late", late, "crash"))
    crash_in(call("committed", atomic) | step("owed"))
    call("waiting", queue="mail", priority=5).delay()
    call("revoked").delay()
    command("outbox_relay", "--once")
    app.control.revoke("revoked")
    call("pending", atomic).delay()
    assert sorted(name for name, _ in runs()) == ["committed", "done", "first"], runs()
    assert dead_letters().keys() == {"interrupted", "dead", "second"}, dead_letters()
    assert Delivery.objects.exclude(lease_expires_at=None).count() == 3
    assert not any("Ada" in str(each) for each in OutboxMessage.objects.values_list("payload"))
    print("stored")


def assert_only_these_run(expected):
    """Work, and compare the notes of the new runs with the expected ones, by the call's id."""
    before = len(runs())
    for _ in range(20):  # After a crash, a call waits briefly.
        work()
        if len(runs()) >= before + len(expected):
            break
        time.sleep(0.5)
    assert sorted(runs()[before:]) == sorted(expected.items()), runs()[before:]


def open_():
    new = f"{NAME}, retries: 0"
    end_leases()
    owed = f"{NAME} after committed, retries: 0"
    assert_only_these_run({"running late": new, "owed": owed, "waiting": new, "pending": new})
    assert dead_letters().keys() == {"interrupted", "running", "dead", "second"}, dead_letters()
    assert dead_letters()["interrupted"] == dead_letters()["running"] == "crashed"

    command("outbox_reencrypt")
    OutboxMessage.objects.pending().update(available_at=just_now())
    Delivery.objects.filter(status="pending").update(available_at=just_now())
    assert_only_these_run({"countdown": new, "retrying": f"{NAME}, retries: 1", "behind": new})
    assert [name for name, _ in runs() if name in ("retrying", "behind")] == ["retrying", "behind"]

    command("outbox_dead_letters", "--requeue", "--queue", "consumer:celery-tasks", "--all")
    chain = {"second": f"{NAME} after first, retries: 0", "third": f"{NAME} after first after second, retries: 0"}
    assert_only_these_run({"interrupted": new, "running": new, "dead": new, **chain})
    assert not Delivery.objects.filter(status__in=["pending", "blocked", "dead"]).exists()
    print("opened: the calls of durable tasks")


if __name__ == "__main__":
    {"store": store, "work": work, "open": open_}[sys.argv[1]]()
