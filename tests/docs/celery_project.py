"""A Django project that uses Celery without the outbox, and the means to run and kill its processes."""

from __future__ import annotations

import json
import os
import signal
import subprocess
from collections import Counter
from contextlib import suppress
from pathlib import Path
from urllib.parse import unquote, urlsplit

import psycopg
import pymysql

from tests.support import forks
from tests.support.pages import Reader
from tests.support.threads import wait_until

SETTINGS = """
import os

import environ

DATABASES = {"default": environ.Env().db_url("DATABASE_URL")}
if DATABASES["default"]["ENGINE"].endswith("mysql"):
    import pymysql

    pymysql.install_as_MySQLdb()
INSTALLED_APPS += ["reports"]
ALLOWED_HOSTS = ["*"]
CELERY_BROKER_URL = os.environ["BROKER_URL"]
CELERY_BROKER_TRANSPORT_OPTIONS = {"visibility_timeout": int(os.environ.get("VISIBILITY", 7200))}
CELERY_RESULT_BACKEND = f"file://{BASE_DIR}/results"
CELERY_TASK_ROUTES = {"routed": {"queue": "mail"}}
CELERY_TASK_ACKS_LATE = True
CELERY_WORKER_CONCURRENCY = 4
CELERY_WORKER_PREFETCH_MULTIPLIER = 2
"""
CELERY = """
import os

from celery import Celery

os.environ.setdefault("DJANGO_SETTINGS_MODULE", "shop.settings")
app = Celery("shop")
app.config_from_object("django.conf:settings", namespace="CELERY")
app.conf.beat_schedule = {"report": {"task": "plain", "schedule": 2, "args": ["periodic", 0]}}
app.autodiscover_tasks()
"""
TASKS = """
import json
from datetime import UTC, datetime

from celery import chord, shared_task


def note(task, batch, value):
    eta, route = task.request.eta, task.request.delivery_info
    is_early = bool(eta) and datetime.now(UTC) < datetime.fromisoformat(eta)
    worker = task.request.hostname.partition("@")[0]
    line = [batch, task.name, value, worker, route["exchange"], route["routing_key"], is_early]
    with open("notes", "a") as notes:
        notes.write(json.dumps(line) + "\\n")
    return value


@shared_task(bind=True, name="plain")
def plain(self, batch, value):
    return note(self, batch, value)


@shared_task(bind=True, name="routed")
def routed(self, batch, value):
    return note(self, batch, value)


@shared_task(bind=True, name="total")
def total(self, values, batch):
    return note(self, batch, sum(values))


def call_all(batch, tomorrow=10):
    # These are more than a worker prefetches, so on a quorum queue they would block the rest.
    for _ in range(tomorrow):
        plain.apply_async([batch, "tomorrow"], countdown=86400)
    plain.delay(batch, "now")
    plain.apply_async([batch, "soon"], countdown=2)
    routed.delay(batch, "now")
    routed.apply_async([batch, "soon"], countdown=2)
    chord([plain.s(batch, number) for number in (1, 2, 3)])(total.s(batch))
"""
#: The number of tasks that ``call_all`` causes to run today.
TASKS_IN_A_BATCH = 8
#: Stops a process at a chosen point, for as long as the file ``hold`` exists.
HOLDS = """
import time
from pathlib import Path

from django.db import transaction
from django.db.models.signals import post_save

from django_outbox.relay import settle as settling


def hold(point, number):
    if number.endswith(point) and Path("hold").exists():
        Path(f"held {number}").touch()
        time.sleep(600)


def before_commit(instance, **kwargs):
    hold("uncommitted", instance.number)
    transaction.on_commit(lambda: hold(" committed", instance.number))


def settle_late(database, batch, *args, settle=settling.settle, **kwargs):
    for each in batch.claimed:
        hold("unsettled", each.message.payload["number"])
    return settle(database, batch, *args, **kwargs)


post_save.connect(before_commit, sender="ledger.Entry")
settling.settle = settle_late
"""


def connect(database_url: str):
    url = urlsplit(database_url)
    if url.scheme != "mysql":
        return psycopg.connect(database_url, autocommit=True)
    return pymysql.connect(
        host=url.hostname,
        port=url.port,
        user=url.username,
        password=unquote(url.password or ""),
        database=url.path[1:],
        autocommit=True,
    )


class Terminals:
    """A reader's directory, with the processes that run in it."""

    def __init__(self, directory: Path, env: dict[str, str]) -> None:
        self.directory = directory
        self.reader = Reader(directory, env)
        self._processes: dict[str, subprocess.Popen[bytes]] = {}

    def append(self, path: str, text: str) -> None:
        with (self.directory / path).open("a") as file:
            file.write(text)

    def run(self, line: str, *, fails: bool = False) -> str:
        return self.reader.run(["bash", "-c", line], fails=fails)

    def start(self, name: str, line: str, **env: str) -> None:
        with (self.directory / f"{name}.log").open("w") as log:
            self._processes[name] = forks.Popen(
                ["bash", "-c", f"exec {line}"],
                cwd=self.directory,
                env=self.reader.environment() | {"C_FORCE_ROOT": "1", **env},
                stdout=log,
                stderr=subprocess.STDOUT,
                start_new_session=True,
            )

    def log(self, name: str) -> str:
        return (self.directory / f"{name}.log").read_text()

    def kill(self, *names: str) -> None:
        for name in names:
            process = self._processes.pop(name)
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            process.wait()

    def stop(self, *names: str) -> None:
        for name in names:
            self._processes[name].terminate()
        for name in names:
            self._processes[name].wait(120)
        self.kill(*names)

    def wait_until(self, condition, what: str) -> None:
        def is_met():
            for name, process in self._processes.items():
                assert process.poll() is None, self.log(name)
            return condition()

        try:
            wait_until(is_met, what, every=0.1, patience=120)
        except AssertionError as error:
            error.add_note("\n".join(self.log(name)[-3000:] for name in self._processes))
            raise

    def close(self) -> None:
        self.kill(*self._processes)


class CeleryProject(Terminals):
    def __init__(self, directory: Path, database_url: str, broker_url: str) -> None:
        super().__init__(directory, {"DATABASE_URL": database_url, "BROKER_URL": broker_url})
        self.is_on_rabbitmq = urlsplit(broker_url).scheme == "amqp"
        self._database = connect(database_url)
        self.run("python -m django startproject shop .")
        self.reader.env["DJANGO_SETTINGS_MODULE"] = "shop.settings"
        for folder in ("reports", "results"):
            (directory / folder).mkdir()
        self.append("shop/settings.py", SETTINGS)
        self.append("shop/celery.py", CELERY)
        self.append("shop/__init__.py", "from shop.celery import app as celery_app\n")
        self.append("reports/__init__.py", "")
        self.append("reports/tasks.py", TASKS)
        self.append("notes", "")

    def python(self, code: str) -> str:
        return self.reader.run(["python", "manage.py", "shell", "-v", "0", "-c", code])

    def query(self, sql: str) -> list:
        cursor = self._database.cursor()
        cursor.execute(sql)
        return [row[0] for row in cursor] if cursor.description else []

    def notes(self, batch: str) -> Counter:
        """Return how often each task of the batch has run, with its worker, route and result."""
        lines = map(json.loads, (self.directory / "notes").read_text().splitlines())
        return Counter(tuple(line[1:]) for line in lines if line[0] == batch)

    def finished(self, batch: str) -> Counter:
        """Wait for the tasks of the batch, and return its notes."""
        self.wait_until(lambda: len(self.notes(batch)) >= TASKS_IN_A_BATCH, f"{batch!r} has run")
        return self.notes(batch)

    def close(self) -> None:
        super().close()
        self._database.close()
