"""As durable.py, for calls that have returned and started one next step, but could not start the others."""

import os
import sys

sys.path.insert(0, os.path.dirname(os.path.abspath(__file__)))

from durable import NAME, assert_only_these_run, call, command, just_now, runs, step, work

from kombu import Producer

from django_outbox.models import Delivery, OutboxMessage

from studio import tasks
from studio.celery import app

# These two are not durable, so their calls cannot be taken back.
pack = app.task(tasks.work, name="depot.pack", bind=True)
ship = app.task(tasks.work, name="depot.ship", bind=True)
KINDS = {"plain": tasks.plain, "atomic": tasks.atomic}


def sent():
    """Take the ids of the calls that the broker has got for the depot."""
    with app.connection() as connection, connection.SimpleQueue("depot", no_ack=True) as queue:
        return sorted(queue.get_nowait().headers["id"] for _ in range(queue.qsize()))


def refuse_shipping(producer, *arguments, publish=Producer.publish, **options):
    if (options.get("headers") or {}).get("task") == ship.name:
        raise RuntimeError("not yet")
    return publish(producer, *arguments, **options)


def store():
    Producer.publish = refuse_shipping
    for name, task in KINDS.items():
        depot = [each.s().set(task_id=f"{name} {each.name}", queue="depot") for each in (pack, ship)]
        call(name, task, link=[*depot, step(f"{name} receipt")]).delay()
    work()
    assert sent() == ["atomic depot.pack", "plain depot.pack"]
    assert sorted(name for name, _ in runs()) == ["atomic", "plain"], runs()
    assert [each.payload["started_steps"] for each in OutboxMessage.objects.all()] == [["depot.pack"]] * 2
    print("stored")


def open_():
    command("outbox_reencrypt")
    command("outbox_requeue", "--task", "studio.plain", "--task", "studio.atomic")
    Delivery.objects.filter(status="pending").update(available_at=just_now())
    assert_only_these_run({f"{name} receipt": f"{NAME} after {name}, retries: 0" for name in KINDS})
    assert sent() == ["atomic depot.ship", "plain depot.ship"]
    assert not Delivery.objects.exclude(status="done").exists()
    print("opened: calls with started steps")


if __name__ == "__main__":
    {"store": store, "open": open_}[sys.argv[1]]()
