"""Canaries for the undocumented parts of Celery that durable tasks use."""

import inspect

import pytest
from billiard import pool
from celery import Celery, Task
from celery.worker import control, state
from kombu import Message

from django_outbox.durable import compat
from django_outbox.foundation.libraries import names
from django_outbox.foundation.libraries.missing import check_features

pytestmark = pytest.mark.canary


def test_every_listed_name_exists():
    assert check_features(list(names.DURABLE_CALLS)) == []


def test_a_request_has_the_chain_and_runs_in_the_tracer():
    app = Celery(set_as_current=False, fixups=[])

    @app.task(name="steps", bind=True, shared=False, lazy=False)
    def task(self):
        return self.request.errbacks

    headers = {"id": "1", "task": "steps"}
    message = Message('[[], {}, {"errbacks": []}]', None, "application/json", headers=headers)
    request = compat.request_for(task, message)
    assert request.request_dict["errbacks"] == []
    compat.renew_tracer(task, "worker")
    assert compat.trace(app, *compat.pool_arguments(request))[:2] == (0, "[]")


def test_an_expired_id_is_not_remembered_and_a_revoke_is_announced_once():
    app = Celery(set_as_current=False, fixups=[], backend="cache+memory://")
    task = app.task(name="late", shared=False, lazy=False)(do_nothing)
    headers = {"id": "2", "task": "late", "expires": "2020-01-01T00:00:00+00:00"}
    request = compat.request_for(
        task, Message("[[], {}, {}]", None, "application/json", headers=headers)
    )
    assert (compat.has_expired(request), "2" in state.revoked) == (True, False)
    for terminated in (False, True):
        compat.announce_revoked(request, terminated=terminated, expired=not terminated)
    assert str(app.AsyncResult("2").result) == "expired"


def do_nothing():
    pass


def test_only_an_overridden_call_is_the_tasks_own():
    own = type("Own", (Task,), {"__call__": lambda self: None})
    assert (compat.has_own_call(own()), compat.has_own_call(Task())) == (True, False)


def test_the_pool_raises_the_soft_limit_at_sigusr1():
    assert pool.SIG_SOFT_TIMEOUT.name == "SIGUSR1"


def test_the_command_revoke_has_the_known_arguments():
    assert list(inspect.signature(control.revoke).parameters)[:4] == [
        "state",
        "task_id",
        "terminate",
        "signal",
    ]
