"""The steps of "Turn it on and off under traffic" in docs/durable-tasks.md, with real workers."""

import re
import signal
from collections import Counter
from itertools import count

import pytest
from django.db import transaction

from django_outbox.databases.clock import DatabaseNow
from django_outbox.models import Delivery, OutboxMessage
from tests.support.databases import on_postgresql
from tests.support.threads import wait_until
from tests.support.woken import project_of
from tests.support.workers import workers
from tests.testapp.models import LedgerEntry
from tests.transports import durable_app

__all__ = ["workers"]


@pytest.fixture
def project(request, database, workers, outbox_settings, monkeypatch):
    yield from project_of(durable_app, request, workers, outbox_settings, monkeypatch)


class Rollout:
    """Replaces the worker while calls keep coming. Workers call tasks too, as the next steps of chains."""

    def __init__(self, project, settings):
        self._project, self._settings = project, settings
        self._workers, self.called = [project.worker()], []

    def call_until(self, condition, what):
        def call():
            plain, late = self._project.app.tasks["plain"], self._project.app.tasks["late"]
            names = [str(len(self.called) + each) for each in range(4)]
            with transaction.atomic():
                (plain.si(names[0]) | late.si(names[1]) | plain.si(names[2])).delay()
                late.apply_async([names[3]], countdown=0.5)
            self.called += names
            self._project.tick()
            return condition()

        wait_until(call, what, every=0.4)

    def call(self, times):
        rounds = count(1)
        self.call_until(lambda: next(rounds) == times, "the calls are made")

    def deploy(self, patterns):
        """Let an old and a new worker serve first an old caller and then a new one, and stop the old worker."""
        project, old = self._project, self._workers[-1]
        project.outbox["CELERY"] = {**project.outbox["CELERY"], "DURABLE": patterns}
        self._workers.append(new := project.worker(ready=""))
        self.call_until(lambda: " ready." in new.text, "the new worker is ready")
        self.call(2)
        self._settings.OUTBOX = {**self._settings.OUTBOX, "CELERY": project.outbox["CELERY"]}
        self.call(2)
        old.signal(signal.SIGTERM)
        self.call_until(lambda: not old.is_alive, "the old worker has stopped")

    def redelivered(self):
        """Return the calls that Celery may repeat, because a worker stopped before it acknowledged one."""
        text = "".join(each.text for each in self._workers)
        received = Counter(re.findall(r"MainProcess\] Task \w+\[(.+?)\] received", text))
        ran = re.findall(r"Task \w+\[(.+?)\] succeeded .*: '(\d+)'", text)
        rounds = {int(name) // 4 for task_id, name in ran if received[task_id] > 1}
        return {name for name in self.called if int(name) // 4 in rounds}


def booked():
    return Counter(LedgerEntry.objects.values_list("account", flat=True))


def stored_tasks():
    return {
        each.partition(".")[2] for each in OutboxMessage.objects.values_list("topic", flat=True)
    }


@pytest.mark.full
@on_postgresql
@pytest.mark.parametrize("project", ["rabbitmq"], indirect=True)
def test_no_call_is_lost_or_repeated_from_off_to_one_task_to_all_and_off_again(project, settings):
    rollout, plain = Rollout(project, settings), project.app.tasks["plain"]
    rollout.call(2)
    assert stored_tasks() == set()
    rollout.deploy(["plain"])
    assert stored_tasks() == {"plain"}
    rollout.deploy(["#"])
    assert stored_tasks() == {"plain", "late"}
    left_over = plain.apply_async(["left over"], countdown=3600)
    rollout.deploy([])
    stored = OutboxMessage.objects.count()
    rollout.call(2)
    assert OutboxMessage.objects.filter(correlation_id=left_over.id).update(
        available_at=DatabaseNow()
    )
    expected = {*rollout.called, "left over"}

    def has_ended():
        project.tick()
        return set(booked()) == expected and not Delivery.objects.open().exists()

    wait_until(has_ended, "all calls have run", every=0.5)
    assert {name for name, times in booked().items() if times > 1} <= rollout.redelivered()
    assert OutboxMessage.objects.count() == Delivery.objects.done().count() == stored
