"""The shop's ordinary Celery tasks, which the settings make durable, and the code that calls them.

They write each of their steps to the file ``runs``, which survives a rollback and a kill.
"""

import os
import random
import signal
import time
from contextlib import suppress
from pathlib import Path
from uuid import uuid4

from celery import chain, signals
from celery.exceptions import TimeLimitExceeded, WorkerLostError
from django.conf import settings
from django.db import DatabaseError, InterfaceError
from kombu.utils.compat import detect_environment

from django_outbox.durable.envelopes import Envelope
from tests.faults.seeded.options import MARKER, REMOVED_TASK, RETRIES
from tests.faults.seeded.shop.celery import app
from tests.faults.seeded.shop.models import Booking, Call

#: The relative frequency of each behaviour that a call asks of its task.
FATES = {"good": 76, "flaky": 12, "failing": 3, "hopeless": 3, "dying": 3, "dying_late": 3}
IN_GEVENT = detect_environment() == "gevent"


def note(what, task_id, retries=0):
    # The oracle takes a process to run one call at a time. With gevent, each run counts as a process.
    process = f"{os.getpid()}/{task_id}/{retries}" if IN_GEVENT else os.getpid()
    with Path(os.environ["SHOP_CALLS"]).with_name("runs").open("a") as runs:
        runs.write(f"{what} {task_id} {retries} {process} {time.time():.3f}\n")


def work(self, previous=None, *, fate, customer, follows):
    """Behave as the fate says, and return the call's id, which the next step of a chain expects."""
    call = self.request.id, self.request.retries
    note("began" if (customer, previous) == (MARKER, follows) else "garbled", *call)
    if self.name == "atomic":
        Booking.objects.create(task_id=self.request.id, retries=self.request.retries)
        if random.random() < 0.2:
            # Subscribing to the result would be the task's own failure while the backend is down.
            make_call(random).apply_async(ignore_result=True)
    else:
        with suppress(DatabaseError, InterfaceError):  # It would be the task's own failure.
            Call.objects.exists()
    time.sleep(0.7 if random.random() < 0.04 else settings.SHOP.handler_seconds)
    if fate == "hopeless" or (fate == "flaky" and self.request.retries < RETRIES):
        note("failed" if self.request.retries == RETRIES else "retried", *call)
        # Without an exception, Celery's last one would show the arguments in the log.
        raise self.retry(exc=ValueError("The call asks for it."), countdown=0.2)
    if fate == "failing":
        note("failed", *call)
        raise ValueError("The call asks for it.")
    if fate == "dying":
        die_once(self.request)
    note("returned", *call)
    return self.request.id


def die_once(request):
    # With gevent, this would end the whole worker so often that it did little else.
    if not request.delivery_info["redelivered"] and not IN_GEVENT:
        note("died", request.id)
        os.kill(os.getpid(), signal.SIGKILL)


@signals.task_success.connect
def die_before_the_call_is_settled(sender, **kwargs):
    if sender.request.kwargs.get("fate") == "dying_late":
        die_once(sender.request)


@signals.task_failure.connect
def note_failure(sender, task_id, exception, **kwargs):
    if sender.name not in TASKS:
        return
    if isinstance(exception, WorkerLostError):
        note("lost", task_id)
    elif isinstance(exception, TimeLimitExceeded):
        note("overdue", task_id)


# As in Celery, only its time limit ends a task whose own connection never answers.
_shared = {"bind": True, "max_retries": RETRIES, "time_limit": 30}
TASKS = {
    "plain": app.task(work, name="plain", **_shared),
    "late": app.task(work, name="late", acks_late=True, queue="mail", **_shared),
    "atomic": app.task(work, name="atomic", atomic=True, **_shared),
    "limited": app.task(work, name="limited", max_concurrency=2, **_shared),
    REMOVED_TASK: app.task(work, name=REMOVED_TASK, **_shared),
}
#: The tasks that workers call, themselves or as the next step of a chain.
_IN_EVERY_RELEASE = [each for each in TASKS if each != REMOVED_TASK]


@signals.worker_init.connect
def remove_task(**kwargs):
    """Make this a worker of a release without the task, and note the envelopes that it gets for it."""
    folder, read = Path(os.environ["SHOP_CALLS"]).parent, Envelope.read

    def read_and_note(fields):
        if fields["topic"] == f"durable-task.{REMOVED_TASK}":
            with (folder / "refused").open("a") as refused:
                refused.write(f"{fields['id']} {os.getpid()} {time.time():.3f}\n")
        return read(fields)

    if (folder / "removed").exists():
        app.tasks.unregister(REMOVED_TASK)
        Envelope.read = read_and_note


def make_call(dice, task="", follows=None, order=None):
    """Record a call in the open transaction, and return its signature."""
    task = task or dice.choice(_IN_EVERY_RELEASE)
    [fate] = dice.choices(list(FATES), list(FATES.values()))
    key = str(uuid4())
    Call.objects.create(task_id=key, task=task, fate=fate, follows=follows, aggregate=order)
    return TASKS[task].s(fate=fate, customer=MARKER, follows=follows).set(task_id=key)


def call_tasks(order, dice):
    """Start a single call, a chain, or calls with the order header. The order's row must be locked."""
    match dice.choice(["single", "single", "ordered", "chain", "atomic chain"]):
        case "single":
            call = make_call(dice, dice.choice(list(TASKS)))
            call.apply_async(**dice.choice([{}, {}, {"countdown": 1}, {"priority": 5}]))
        case "ordered":
            for _ in range(3):
                headers = {"outbox-order-key": f"order {order.pk}"}
                make_call(dice, dice.choice(list(TASKS)), order=order.pk).apply_async(
                    headers=headers
                )
        case kind:
            task, steps = "atomic" * (kind == "atomic chain"), []
            for _ in range(3):
                steps.append(make_call(dice, task, follows=steps[-1].id if steps else None))
            chain(steps).delay()
