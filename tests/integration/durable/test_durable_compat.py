"""Canaries for the undocumented parts of Celery that durable tasks use."""

import inspect
from math import inf
from types import SimpleNamespace
from weakref import ref

from billiard import pool
from celery import Celery, Task
from celery.worker import control, state
from kombu import Message

from django_outbox.brokers.celery.durable import compat
from django_outbox.libraries import names
from django_outbox.libraries.missing import check_features


def test_every_listed_name_exists():
    assert check_features(list(names.DURABLE_CALLS)) == []


def test_a_request_has_the_chain_and_runs_in_the_tracer():
    app = Celery(set_as_current=False, fixups=[])

    @app.task(name="steps", bind=True, shared=False, lazy=False)
    def task(self):
        return self.request.errbacks

    headers = {"id": "1", "task": "steps"}
    message = Message('[[], {}, {"errbacks": []}]', None, "application/json", headers=headers)
    request = compat.request_for(task, message, "worker", None)
    result, info, _, shown = compat.trace(task, request.request_dict)
    assert (result, info, shown) == ([], None, "[]")
    compat.add_revoked(["1"], {})
    assert request.revoked()
    state.revoked.clear()


def test_only_an_overridden_call_is_the_tasks_own():
    own = type("Own", (Task,), {"__call__": lambda self: None})
    assert (compat.has_own_call(own()), compat.has_own_call(Task())) == (True, False)


def test_the_pools_limits_can_be_lifted_from_a_job():
    cancelled = []
    job = pool.ApplyResult({}, None, soft_timeout=1, timeout=2, on_timeout_cancel=cancelled.append)
    compat.lift_time_limits(SimpleNamespace(_apply_result=ref(job)))
    assert (cancelled, job._timeout, job._soft_timeout) == ([job], inf, inf)


def test_the_pool_raises_the_soft_limit_at_sigusr1():
    assert pool.SIG_SOFT_TIMEOUT.name == "SIGUSR1"


def test_the_command_revoke_has_the_known_arguments():
    assert list(inspect.signature(control.revoke).parameters)[:3] == [
        "state",
        "task_id",
        "terminate",
    ]
