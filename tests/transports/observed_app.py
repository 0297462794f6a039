"""A Celery app that writes down each step of each call, and fails at a step if a test asks for that.

It uses only Celery's own signals, hooks and classes, so it works with and without ``DURABLE``. It shares
these files with the test, whose names start with a task id:

- ``ID.steps`` has one line for each step that the call has reached.
- ``ID.hold`` makes the task wait, and ``ID.broken`` makes it raise an exception.
- ``ID.fault at STEP`` names the one of ``FAULTS`` that happens when the call first reaches that step.
"""

import asyncio
import json
import os
import re
import signal
import socket
import threading
import time
from contextlib import suppress
from functools import cached_property, partial
from pathlib import Path
from weakref import WeakSet

import django
import redis
from celery import Celery, Task, current_task, signals
from celery.backends.base import KeyValueStoreBackend
from celery.exceptions import Ignore, Reject
from celery.worker.request import Request
from django.conf import settings
from django.db import transaction
from django.db.backends.signals import connection_created

from django_outbox.contrib.celery import add_periodic_tasks

PATH = f"{__name__}:app"
IS_WORKER = "CHILD_BROKER" in os.environ
#: For how many seconds the result backend or the database is down.
OUTAGE = 0.4

_main_pid = os.getppid() if "FORKED_BY_MULTIPROCESSING" in os.environ else os.getpid()
_connections = WeakSet()


def file_of(task_id, kind):
    return Path(os.environ["CHILD_DIARY"]).with_name(f"{task_id}.{kind}")


def step(task_id, name, **details):
    entry = {"step": name, "pid": os.getpid(), "in_main": os.getpid() == _main_pid, **details}
    with file_of(task_id, "steps").open("a") as steps:
        steps.write(json.dumps(entry, default=repr) + "\n")
    planned = file_of(task_id, f"fault at {name}")
    if planned.exists():
        fault = planned.read_text()
        planned.unlink()
        step(task_id, "fault")
        FAULTS[fault](task_id)


# Each fault hits only one call or one process, so that many calls can share a prefork worker.


def kill_process(task_id):
    os.kill(os.getpid(), signal.SIGKILL)


def cut_database(task_id):
    """Break this process's connections to PostgreSQL, and make libpq refuse new ones for a while."""
    os.environ["PGTARGETSESSIONATTRS"] = "standby"
    threading.Timer(OUTAGE, os.environ.update, [{"PGTARGETSESSIONATTRS": "any"}]).start()
    for each in list(_connections):
        if not each.closed:
            with suppress(OSError), socket.socket(fileno=os.dup(each.fileno())) as copy:
                copy.shutdown(socket.SHUT_RDWR)


def cut_backend(task_id):
    """Make the backend refuse this call's results for a while, starting with the next one."""
    file_of(task_id, "backend down").touch()


FAULTS = {"process": kill_process, "database": cut_database, "backend": cut_backend}


class Backend(KeyValueStoreBackend):
    """Stores results in the broker's Redis. Unlike Celery's own class, it neither retries nor subscribes."""

    implements_incr = True

    @cached_property
    def client(self):
        return redis.Redis.from_url(self.app.conf.broker_url)

    def get(self, key):
        return self.client.get(key)

    def mget(self, keys):
        return self.client.mget(keys)

    def set(self, key, value):
        self.client.set(key, value)

    def delete(self, key):
        self.client.delete(key)

    def incr(self, key):
        return self.client.incr(key)

    def store_result(self, task_id, result, state, *args, **kwargs):
        if IS_WORKER:
            step(task_id, f"storing {state}")
            self._refuse_if_down(file_of(task_id, "backend down"))
        return super().store_result(task_id, result, state, *args, **kwargs)

    def _refuse_if_down(self, down):
        if not down.exists():
            return
        until = down.read_text()
        if not until:
            down.write_text(str(time.time() + OUTAGE))
        if not until or time.time() < float(until):
            raise redis.ConnectionError("the result backend is down")


class OwnRequest(Request):
    def on_accepted(self, *args, **kwargs):
        super().on_accepted(*args, **kwargs)
        step(self.id, "Request.on_accepted", task=self.name)

    def on_timeout(self, soft, timeout):
        step(self.id, "Request.on_timeout", soft=soft, timeout=timeout)
        return super().on_timeout(soft, timeout)

    def on_retry(self, *args, **kwargs):
        step(self.id, "Request.on_retry")
        return super().on_retry(*args, **kwargs)

    def on_failure(self, *args, **kwargs):
        step(self.id, "Request.on_failure")
        return super().on_failure(*args, **kwargs)


class Observed(Task):
    Request = OwnRequest

    def before_start(self, task_id, *args):
        step(task_id, "before_start")

    def on_success(self, value, task_id, *args):
        step(task_id, "on_success", value=value)

    def on_retry(self, error, task_id, *args):
        step(task_id, "on_retry")

    def on_failure(self, error, task_id, *args):
        step(task_id, "on_failure", error=type(error).__name__)

    def after_return(self, state, value, task_id, *args):
        step(task_id, "after_return", state=state)


def wait_while_held(task_id):
    while file_of(task_id, "hold").exists():
        time.sleep(0.05)


def work(self, value=None, *, books=False, retries=0, countdown=0, ending=""):
    """Return the value, after this many retries. Only if it ``books`` does the task use the database."""
    from tests.testapp.models import LedgerEntry

    request = self.request
    fields = ("retries", "root_id", "parent_id", "hostname", "timelimit", "shop")
    queue = request.delivery_info["routing_key"]
    step(request.id, "began", queue=queue, **{each: request.get(each) for each in fields})
    if books:
        LedgerEntry.objects.create(account=request.id, amount=request.retries)
        step(request.id, "booked")
        transaction.on_commit(partial(step, request.id, "committed"))
    wait_while_held(request.id)
    if file_of(request.id, "broken").exists():
        raise ValueError("broken")
    if request.retries < retries:
        raise self.retry(countdown=countdown)
    match ending:
        case "ignore":
            raise Ignore
        case "reject":
            raise Reject("unwanted", requeue=False)
        case "long error":  # Its report does not fit into a pipe.
            raise ValueError("x" * 500_000)
        case "replace":
            raise self.replace(self.si("replaced"))
        case "compiled code":  # This holds Python's lock, and runs no signal handler.
            sum(range(10**15))
    step(request.id, "ended")
    return value


def run_event_loop(self):
    async def wait():
        step(self.request.id, "began")
        while file_of(self.request.id, "hold").exists():
            await asyncio.sleep(0.05)

    asyncio.run(wait())


def call_another(self, *args):
    self.app.tasks["plain"].apply_async([7], task_id=f"{self.request.id}-child")
    step(self.request.id, "began")
    wait_while_held(self.request.id)


def errback(request, error, traceback):
    step(request.id, "errback", error=type(error).__name__)


def consume(message):
    step(message.payload["id"], "began")
    wait_while_held(message.payload["id"])


def make_app(broker, *, is_durable, **conf):
    app = Celery("observed", broker=broker, backend=f"{__name__}:Backend", set_as_current=IS_WORKER)
    app.conf.update(
        broker_transport_options={
            "polling_interval": 0.2,
            "queue_order_strategy": os.environ.get("CHILD_ORDER", "round_robin"),
        },
        task_send_sent_event=True,
        task_track_started=True,
        worker_lost_wait=1,
        worker_pool_start_method=os.environ.get("CHILD_START_METHOD", "fork"),
        worker_proc_alive_timeout=60,
        worker_send_task_events=True,
        **conf,
    )
    for name, function, options in [
        ("plain", work, {}),
        ("late", work, {"acks_late": True}),
        ("atomic", work, {"atomic": True}),
        ("rejecting", work, {"acks_late": True, "reject_on_worker_lost": True}),
        ("retrying", work, {"retry_on_worker_lost": True}),
        ("limited", work, {"max_concurrency": 1}),
        ("calling", call_another, {}),
        ("loop", run_event_loop, {}),
    ]:
        app.task(name=name, base=Observed, bind=True, shared=False, **options)(function)
    app.task(name="errback", shared=False)(errback)
    if is_durable:
        add_periodic_tasks(app)
    return app


def add_consumer(app):
    from django_outbox.contrib.celery import ConsumerTask

    app.task(name="consume", base=ConsumerTask, topics=["observed.*"], shared=False)(consume)


def _note_signal(signal, sender, task_id=None, request=None, **given):
    details = {each: given[each] for each in ("state", "terminated", "expired") if each in given}
    if given.get("signum"):
        details["signum"] = int(given["signum"])
    name = getattr(sender, "name", type(sender).__name__)
    step(task_id or (request or sender.request).id, signal.name, sender=name, **details)


def _note_next_call(sender, **kwargs):
    if current_task and not re.match(r"(django_outbox|celery)\.", sender):
        step(current_task.request.id, "sent the next call")


def _note_connection(connection, **kwargs):
    if connection.vendor != "sqlite":  # Its connections allow no weak references.
        _connections.add(connection.connection)


if IS_WORKER:
    django.setup()
    app = make_app(os.environ["CHILD_BROKER"], is_durable=bool(settings.OUTBOX))
    if os.environ.get("CHILD_CONSUMES"):
        add_consumer(app)
    for name in ("received", "prerun", "success", "retry", "failure", "revoked", "postrun"):
        getattr(signals, f"task_{name}").connect(_note_signal)
    signals.after_task_publish.connect(_note_next_call)
    connection_created.connect(_note_connection)
    os.register_at_fork(after_in_child=_connections.clear)
