"""As durable.py, for what came after 0.6.0: expected errors, requeued calls and discards that can be undone."""

import os
import sys

sys.path.insert(0, os.path.dirname(os.path.abspath(__file__)))

from durable import FAR, NAME, assert_only_these_run, call, command, just_now, runs, work

from django_outbox.models import Delivery, OutboxMessage

from studio import tasks
from studio.celery import app

lenient = app.task(tasks.work, name="studio.lenient", bind=True, throws=(ValueError,))


def store():
    call("expected", lenient, "fail").delay()
    call("requeued", tasks.late, "fail").delay()
    work()
    call("discarded").delay()
    call("revoked").delay()
    call("countdown", eta=FAR).delay()
    command("outbox_relay", "--once")
    command("outbox_discard", "--task", "studio.plain", "--status", "pending", "--reason", "OPS-1")
    app.control.revoke("revoked")
    command("outbox_requeue", "--task", "studio.late")
    assert Delivery.objects.filter(requeues=1).count() == 1 and not runs()
    print("stored")


def open_():
    new = f"{NAME}, retries: 0"
    expected = Delivery.objects.get(status="done")
    assert (expected.last_cause, expected.last_error) == ("expected", "ValueError")
    Delivery.objects.filter(status="pending").update(available_at=just_now())
    assert_only_these_run({"requeued": new})
    command("outbox_requeue", "--task", "studio.plain", "--status", "discarded", "--error", "OPS-1")
    Delivery.objects.filter(status="pending").update(available_at=just_now())
    assert_only_these_run({"discarded": new})
    OutboxMessage.objects.pending().update(available_at=just_now())
    assert_only_these_run({"countdown": new})
    print("opened: expected errors, requeues and discards")


if __name__ == "__main__":
    {"store": store, "open": open_}[sys.argv[1]]()
