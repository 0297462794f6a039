"""A Celery app with ordinary tasks, which the settings make durable."""

import asyncio
import json
import os
import threading
import time
from contextlib import suppress
from pathlib import Path

import django
from celery import Celery, current_app
from celery.exceptions import SoftTimeLimitExceeded
from django.db import connection
from django.db.backends.signals import connection_created

from django_outbox.contrib.celery import add_periodic_tasks

PATH = f"{__name__}:app"


def note(what, name="", **more):
    entry = {"what": what, "id": "0" * 32, "name": name, "pid": os.getpid(), **more}
    with Path(os.environ["CHILD_DIARY"]).open("a") as diary:
        diary.write(json.dumps(entry) + "\n")


def book(name):
    from tests.testapp.models import LedgerEntry

    LedgerEntry.objects.create(account=name)


def work(name, until=""):
    """Have an effect, and then wait until the file exists."""
    book(name)
    note("began", name)
    try:
        while until and not Path(until).exists():
            time.sleep(0.05)
    except SoftTimeLimitExceeded:
        note("soft", name)
        raise
    note("ended", name)
    return name


def ignore_interruptions():
    note("began")
    while True:
        with suppress(BaseException):
            time.sleep(1)


def use_session():
    """Leave something in the session, and write down whether an earlier task's is there."""
    with connection.cursor() as cursor:
        cursor.execute(
            "SELECT current_setting('shop.left', TRUE), set_config('shop.left', 'x', FALSE)"
        )
        note("session", left=cursor.fetchone()[0])


def call_from_loop(self):
    async def call():
        self.app.tasks["plain"].delay("from a loop")

    asyncio.run(call())


def retry_once(self):
    note("began", retries=self.request.retries)
    if not self.request.retries:
        raise self.retry(countdown=1)


def book_and_call(self):
    """Call a task through the current app, as ``shared_task`` does, and roll that back twice."""
    book("booking")
    current_app.tasks["plain"].delay("receipt")
    if self.request.retries < 2:
        raise self.retry(countdown=0)
    current_app.tasks["plain"].apply_async(["revoked"], countdown=3600, task_id="later").revoke()


def archive(self, number, document):
    """End in one of three ways."""
    if number % 20 == 1 and not self.request.retries:
        raise self.retry(countdown=0)
    if number % 20 == 2:
        raise ValueError


def make_app(broker, **conf):
    app = Celery("durable", broker=broker, set_as_current="CHILD_BROKER" in os.environ)
    app.conf.update(worker_lost_wait=1, worker_hijack_root_logger=False, **conf)
    for name, function, options in [
        ("plain", work, {}),
        ("late", work, {"acks_late": True}),
        ("atomic", work, {"atomic": True}),
        ("alone", work, {"max_concurrency": 1}),
        ("stuck", ignore_interruptions, {"acks_late": True, "time_limit": 1}),
        ("archive", archive, {"bind": True}),
        ("session", use_session, {}),
        ("loop", call_from_loop, {"bind": True}),
        ("booking", book_and_call, {"bind": True, "atomic": True}),
        ("retry", retry_once, {"bind": True}),
    ]:
        app.task(name=name, shared=False, **options)(function)
    add_periodic_tasks(app)
    return app


def _count_connection(**kwargs):
    if threading.current_thread() is threading.main_thread():
        note("connected")


if "CHILD_BROKER" in os.environ:
    django.setup()
    app = make_app(
        os.environ["CHILD_BROKER"],
        task_default_queue=os.environ["CHILD_QUEUE"],
        **json.loads(os.environ.get("CHILD_CONF", "{}")),
    )
    connection_created.connect(_count_connection)
