"""The tasks of the scenes in ``../scheduling.py``, and the process that calls them. See ``../scene.py``."""

import json
import time
from datetime import UTC, datetime

from celery import bootsteps, signals
from django.conf import settings
from django.db import transaction

from django_outbox.brokers.celery.wakeups.sender import flush_wake_ups
from tests.faults.seeded.scene import Call
from tests.faults.seeded.shop.celery import app

#: The seconds between two looks at a gate. A standing call takes as long.
_PAUSE = 0.05


def note(what, call="-"):
    with (settings.FOLDER / "steps").open("a") as steps:
        steps.write(f"{what} {call} {settings.SERVICE} {datetime.now(UTC):%T,%f}\n")


def work(**fields):
    call = Call(**fields)
    gate = settings.FOLDER / f"open-{call.name}"
    note("started", call.name)
    if call.is_standing and not gate.exists():
        time.sleep(_PAUSE)
        send(fields)
        return
    while call.is_long and not gate.exists():
        time.sleep(_PAUSE)
    note("ended", call.name)


TASKS = {
    "durable": app.task(work, name="gated.durable"),
    "direct": app.task(work, name="direct.gated"),  # The settings exclude it from the outbox.
    "order": app.task(work, name="gated.ordered"),
    "max_concurrency": app.task(work, name="gated.alone", max_concurrency=1),
    "max_rate": app.task(work, name="gated.paced", max_rate="10/s"),
    "slow_rate": app.task(work, name="gated.slow", max_rate="1/s"),
    "rate_limit": app.task(work, name="gated.rate_limited", rate_limit="10/s"),
}


def send(fields, task_id=None):
    call = Call(**fields)
    headers = {"outbox-order-key": call.order_key} if call.order_key else {}
    TASKS[call.task].apply_async(
        kwargs=fields, task_id=task_id, headers=headers, queue=call.queue, priority=call.priority
    )


@signals.task_received.connect
def note_arrival(request, **kwargs):
    note("received", request.id)


@signals.worker_process_init.connect
def note_new_process(**kwargs):
    note("forked")


class WatchesBroker(bootsteps.StartStopStep):
    """Notes each reconnect, and each message from the broker. Celery has no signals for these."""

    requires = ("celery.worker.consumer.tasks:Tasks",)

    def start(self, parent):
        channel = parent.task_consumer.channel
        convert = channel.message_to_python

        def convert_and_note(raw):
            message = convert(raw)
            note("delivered", message.delivery_info["routing_key"])
            return message

        channel.message_to_python = convert_and_note
        note("connected")

    def stop(self, parent):
        note("disconnected")


app.steps["consumer"].add(WatchesBroker)


def main():
    """Make the calls in each request of the runner, and delete the request when the broker has their messages."""
    app.conf.broker_transport_options = {"confirm_publish": True}
    request = settings.FOLDER / "request.json"
    while True:
        while not request.exists():
            time.sleep(_PAUSE)
        with transaction.atomic():
            for fields in json.loads(request.read_text()):
                send(fields, task_id=fields["name"])
        flush_wake_ups()
        request.unlink()


if __name__ == "__main__":
    main()
