"""Real workers of ``tests/transports/observed_app.py`` on Redis, with or without ``DURABLE``, and without beat.

Many scenarios share a worker. While you work on one, set ``TEST_SCENARIOS`` to a regular expression for its
name, and ``TEST_PATIENCE`` to the number of seconds after which a wait fails.
"""

import json
import os
import re
import traceback
from contextlib import closing, contextmanager
from functools import partial
from io import StringIO

import pytest
from django.core.management import call_command
from kombu import pools

from django_outbox.consumers.registry import isolated_registry
from django_outbox.models import Delivery, OutboxMessage
from tests.support import threads
from tests.support.workers import Workers
from tests.testapp.models import LedgerEntry
from tests.transports import observed_app

LEASE = 6
TICK = 1
PATIENCE = float(os.environ.get("TEST_PATIENCE", threads.PATIENCE))
DURABLE = {
    "CELERY": {"APP": observed_app.PATH, "DURABLE": ["#"], "TICK": TICK},
    "CONSUMERS": {"BACKOFF_BASE": 0.2, "BACKOFF_CAP": 1},
    "LEASE": LEASE,
    "CONFIRM_TIMEOUT": 1,
}


def is_chosen(scenario):
    return bool(re.search(os.environ.get("TEST_SCENARIOS", ""), scenario))


def wait_until(condition, what):
    threads.wait_until(condition, what, every=0.1, patience=PATIENCE)


class Call:
    """One call, which the test knows by a readable task id."""

    def __init__(self, site, task_id):
        self.site, self.id = site, task_id

    def file(self, kind):
        return self.site.workers.folder / f"{self.id}.{kind}"

    def signature(self, task="plain", *args, **kwargs):
        tasks = self.site.app.tasks
        return tasks[task].s(*args, **kwargs).set(task_id=self.id).on_error(tasks["errback"].s())

    def send(self, task="plain", kwargs=None, **options):
        self.signature(task, 7, **(kwargs or {})).apply_async(**options)
        return self

    def hold(self):
        self.file("hold").touch()
        return self

    def release(self):
        self.file("hold").unlink(missing_ok=True)

    def make_raise(self):
        self.file("broken").touch()
        return self

    def plan(self, fault, step):
        self.file(f"fault at {step}").write_text(fault)
        return self

    def steps(self, name=""):
        text = self.file("steps").read_text() if self.file("steps").exists() else ""
        found = map(json.loads, text.split("\n")[:-1])
        return [each for each in found if name in ("", each["step"])]

    @property
    def runs(self):
        return len(self.steps("began"))

    @property
    def effects(self):
        """The number of retries of each run whose change to the database has committed."""
        return sorted(LedgerEntry.objects.filter(account=self.id).values_list("amount", flat=True))

    @property
    def result(self):
        """The state in the result backend, and the value or the name of the exception."""
        meta = self.site.app.backend.get_task_meta(self.id, cache=False)
        value = None if meta["status"] == "STARTED" else meta["result"]
        return meta["status"], type(value).__name__ if isinstance(value, Exception) else value

    @property
    def statuses(self):
        return stored_statuses(correlation_id=self.id).get(self.id, [])

    def wait_for(self, step, times=1):
        wait_until(lambda: len(self.steps(step)) >= times, f"{self.id} has reached {step!r}")
        return self

    def wait_for_result(self, state):
        wait_until(lambda: self.result[0] == state, f"the result of {self.id} is {state}")

    def wait_for_status(self, status):
        wait_until(lambda: self.statuses == [status], f"{self.id} is {status}")

    def listed_as(self, kind):
        """Wait until ``inspect()`` lists the call as active, reserved or scheduled, and return the entry."""
        found = {}

        def is_listed():
            found.update(self.site.inspect(kind))
            return self.id in found

        wait_until(is_listed, f"inspect() lists {self.id} as {kind}")
        return found[self.id]

    def revoke(self, **options):
        assert self.site.app.control.revoke(
            self.id, reply=True, limit=1, timeout=PATIENCE, **options
        )

    def requeue(self):
        which = ["--consumer", "celery-tasks", "--correlation-id", self.id]
        call_command("outbox_requeue", *which, stdout=StringIO())

    def story(self):
        """Return the call's steps and its lines in the workers' logs, for the message of a failure."""
        own = re.compile(rf"[\[ ']{re.escape(self.id)}[\]']")
        lines = [each[:300] for each in self.site.log.splitlines() if own.search(each)]
        steps = ", ".join(each["step"] for each in self.steps()[:50])
        return "\n    ".join([f"  {self.id} {self.statuses} {self.result}: {steps}", *lines[:12]])


def stored_statuses(**filters):
    """Return the status of each row, by task id. A call that has not ended is "waiting"."""
    ended = dict(Delivery.objects.exclude(finished_at=None).values_list("message_id", "status"))
    rows = OutboxMessage.objects.filter(**filters)
    found = {}
    for task_id, message_id, status in rows.values_list("correlation_id", "message_id", "status"):
        own = status if status in ("dead", "discarded") else "waiting"
        found.setdefault(task_id, []).append(ended.get(message_id, own))
    return found


class Site:
    """The project: its app, its broker and its workers."""

    def __init__(self, workers, app, redis, outbox):
        self.workers, self.app, self.redis, self.outbox = workers, app, redis, outbox
        self.calls = {}

    def call(self, task_id):
        return self.calls.setdefault(task_id, Call(self, task_id))

    def worker(self, pool, concurrency, *arguments, **more):
        if pool == "spawn":
            pool, more["CHILD_START_METHOD"] = "prefork", pool
        given = ["--pool", pool, "--concurrency", str(concurrency), *arguments]
        more |= {"CHILD_LOG": "", "PGSSLMODE": "disable"}
        url = self.app.conf.broker_url
        return self.workers.celery(
            self.outbox, url, "celery", *given, app=observed_app.PATH, **more
        )

    def inspect(self, kind):
        """Return the requests of this kind that the only worker holds, by id."""
        replies = getattr(self.app.control.inspect(limit=1, timeout=5), kind)() or {}
        requests = [each.get("request", each) for reply in replies.values() for each in reply]
        return {each["id"]: each for each in requests}

    def queue_length(self):
        with self.app.connection_for_read() as broker:
            return broker.default_channel.queue_declare("celery").message_count

    def settle(self, *, except_for=()):
        """Wait until every stored call has ended. Each end and each planned fault renews the patience."""

        def waiting():
            stored = stored_statuses()
            return {each for each in stored if "waiting" in stored[each]} - {*except_for}

        def faults():
            return set(self.workers.folder.glob("*.fault at *"))

        def has_progressed():
            return before - waiting() or planned - faults()

        while before := waiting():
            planned = faults()
            wait_until(has_progressed, f"one of {sorted(before)} has ended")

    def run_together(self, scenarios):
        """Give each function a thread and a call of its name. Return their values, and their failures."""
        values, failures = {}, []

        def run(name, scenario):
            try:
                values[name] = scenario(self.call(name))
            except Exception:
                failures.append(f"{name}: {traceback.format_exc()}{self.call(name).story()}")
            self.call(name).release()

        chosen = [each for each in scenarios.items() if is_chosen(each[0])]
        for running in [threads.elsewhere(partial(run, *each)) for each in chosen]:
            running.result()
        return values, failures

    @property
    def log(self):
        logs = sorted(self.workers.folder.glob("*.log"))
        return "".join(f"----- {each}\n{each.read_text(errors='replace')}" for each in logs)


@pytest.fixture
def open_site(database, redis_server, settings, monkeypatch, tmp_path):
    """A context manager for a ``Site`` with an empty broker. A failed test shows its workers' logs."""

    @contextmanager
    def open_site(*, is_durable):
        folder = tmp_path / ("durable" if is_durable else "celery")
        folder.mkdir()
        redis_server.client.flushall()
        # The limit is global, and removing it would drop other tests' connections without closing them.
        for pool in pools.connections.values():
            pool.force_close_all(close_pool=False)
        pools.set_limit(None)
        app = observed_app.make_app(redis_server.url, is_durable=is_durable, broker_pool_limit=None)
        monkeypatch.setattr(observed_app, "app", app, raising=False)
        settings.OUTBOX = DURABLE if is_durable else {}
        with isolated_registry(), closing(app), Workers(folder) as workers:
            app.finalize()
            site = Site(workers, app, redis_server.client, settings.OUTBOX)
            try:
                yield site
            finally:
                for log in sorted(folder.glob("*.log")):
                    print(f"----- {log}\n{log.read_text(errors='replace')[-8000:]}")

    return open_site


@pytest.fixture
def site(open_site):
    """A ``Site`` whose tasks are durable."""
    with open_site(is_durable=True) as opened:
        yield opened


def fail_for(problems):
    if problems:
        pytest.fail(f"{len(problems)} problems:\n" + "\n".join(problems[:40]), pytrace=False)
