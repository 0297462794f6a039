"""A Celery app that runs with versions 0.6.0 and 0.7.0, and with the working tree.

As a program, it makes the calls of the function that its first argument names.
"""

import os
import sys
import time
from pathlib import Path

import django
from celery import Celery
from django.db import transaction

import django_outbox
from django_outbox.contrib.celery import ConsumerTask, add_periodic_tasks

PATH = "tests.transports.versions_app:app"
VERSION = "new" if Path(django_outbox.__file__).parents[1] == Path(__file__).parents[2] else "old"
KINDS = ("plain", "late", "atomic")


class ServiceDown(Exception):
    pass


def work(self, name, *, retry_in=None, if_old="", then=""):
    """Book the name together with the version, unless the arguments ask for something else."""
    from tests.testapp.models import LedgerEntry

    if retry_in is not None and not self.request.retries:
        raise self.retry(countdown=retry_in)
    if if_old and VERSION == "old":
        if if_old == "hang":
            Path(os.environ["CHILD_DIARY"]).with_name(f"{name}.hangs").touch()
            time.sleep(3600)
        raise ServiceDown if if_old == "outage" else ValueError
    LedgerEntry.objects.create(account=f"{name}@{VERSION}")
    if then:
        self.delay(then)


def consume(message):
    from tests.testapp.models import LedgerEntry

    LedgerEntry.objects.create(account=f"{message.payload['name']}@{VERSION}")


def make_app(broker, **conf):
    app = Celery("versions", broker=broker, set_as_current="CHILD_BROKER" in os.environ)
    app.conf.update(worker_hijack_root_logger=False, **conf)
    for name, options in {
        "plain": {},
        "late": {"acks_late": True},
        "atomic": {"atomic": True},
        "alone": {"acks_late": True, "max_concurrency": 1},
        "dependent": {"outage_on": (ServiceDown,)},
        "paused": {},
    }.items():
        app.task(name=name, bind=True, shared=False, **options)(work)
    for name in ("any", "old", "new"):
        route = {} if name == "any" else {"queue": name}
        app.task(name=name, base=ConsumerTask, topics=[f"{name}.*"], shared=False, **route)(consume)
    add_periodic_tasks(app)
    return app


def call(task, name, order="", **arguments):
    signature = app.tasks[task].si(name, **arguments)
    return signature.set(headers={"outbox-order-key": order}) if order else signature


def traffic():
    """Make calls of every kind. Their names begin with the caller's version."""
    for kind in KINDS:
        name = f"{VERSION} {kind}"
        call(kind, f"{name} countdown").apply_async(countdown=1)
        with transaction.atomic():
            call(kind, f"{name} nested 0", then=f"{name} nested 1").delay()
            steps = [call(kind, f"{name} chain {n}", retry_in=[None, 0, 1][n]) for n in range(3)]
            (steps[0] | steps[1] | steps[2]).delay()
            for n in range(3):
                call(kind, f"{name} order {n}", order=kind, retry_in=[1, None, 0][n]).delay()
        with transaction.atomic():
            call(kind, f"{name} rolled back").delay()
            transaction.set_rollback(True)


def events():
    """Enqueue ordered events for the shared queue, and for the queue of each version."""
    for n in range(5):
        for queue in ("any", "old", "new"):
            name = f"{VERSION} to {queue}"
            with transaction.atomic():
                django_outbox.enqueue(
                    f"{queue}.happened", {"name": f"{name} {n}"}, aggregate=("test", name)
                )


def everything():
    traffic()
    events()


def alternate(*queues):
    """Make a chain and ordered calls that go through these queues."""
    steps = [call("atomic", f"chain {n}").set(queue=each) for n, each in enumerate(queues)]
    with transaction.atomic():
        (steps[0] | steps[1] | steps[2]).delay()
        for n, each in enumerate(queues):
            call("plain", f"order {n}", order="both", retry_in=0).apply_async(queue=each)


def settling():
    """Make the calls that an old worker finishes or leaves waiting."""
    call("plain", "done").delay()
    (call("plain", "dead", if_old="fail") | call("plain", "after dead")).delay()
    (call("plain", "retrying", "a", retry_in=3600) | call("plain", "after retrying")).delay()
    call("plain", "blocked", "a").delay()
    call("paused", "paused").delay()
    call("dependent", "outage", if_old="outage").delay()
    call("plain", "countdown").apply_async(countdown=3600)


def hanging():
    """Make the calls that keep running in an old worker, and one that waits for their limit."""
    for kind in (*KINDS, "alone"):
        (call(kind, kind, if_old="hang") | call("plain", f"after {kind}")).delay()
    call("alone", "limited").delay()


def unseen():
    call("plain", "unseen").delay()


if "CHILD_BROKER" in os.environ and __name__ != "__main__":
    django.setup()
    app = make_app(os.environ["CHILD_BROKER"], task_default_queue=os.environ["CHILD_QUEUE"])

if __name__ == "__main__":
    from tests.transports import versions_app  # The settings name that module's app.

    getattr(versions_app, sys.argv[1])(*sys.argv[2:])
