"""A task's own attempts, retry delays and time limit, on each transport that runs tasks."""

import asyncio
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from importlib import import_module

import pytest
from asgiref.sync import sync_to_async
from django.utils import timezone

from django_outbox.consumers.registry import consumer_named
from django_outbox.deliveries.destinations import database_publishers
from django_outbox.django_tasks import non_atomic, task_options
from django_outbox.django_tasks.compat import framework_of
from django_outbox.encryption.exceptions import KeyringError
from django_outbox.exceptions import ImproperlyConfiguredOutbox, TimeLimitExceeded
from django_outbox.models import Delivery, OutboxMessage
from django_outbox.runtime.limits import Call
from django_outbox.testing import Outbox
from tests.integration.django_tasks.attempts import crash, errors, outcome
from tests.integration.django_tasks.conftest import TWO
from tests.integration.django_tasks.options import hang, impatient, problems
from tests.support import journeys
from tests.support.databases import on_every_database
from tests.support.deliveries import SETTINGS, consume
from tests.support.plants import plant
from tests.support.tasks import IMMEDIATE, task
from tests.support.threads import PATIENCE

from . import tasks
from .tasks import FAILED, READY, SUCCESSFUL, Refused

__all__ = ["plant"]

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("project")]


@task
@task_options(max_attempts=1)
def once():
    raise Refused


@task
@task_options(retry=[600, timedelta(hours=5)], max_attempts=4)
def patient():
    raise Refused


@task_options(timeout=0.2, max_attempts=1)
@non_atomic
@task
def hang_without_a_transaction():
    time.sleep(PATIENCE)


@task
@task_options(timeout=0.2, max_attempts=1)
async def hang_async():
    await asyncio.sleep(1)


steps = []


@task
@task_options(timeout=0.5, max_attempts=1)
async def pay_async():
    try:
        await asyncio.sleep(PATIENCE)
        steps.append("paid")
    finally:
        await sync_to_async(steps.append)("cleaned up")


@task
@task_options(timeout=PATIENCE)
def slow():
    time.sleep(0.3)


@on_every_database
def test_each_task_has_its_own_number_of_attempts(run):
    results = [once.enqueue(), tasks.book_and_fail.enqueue("ledger"), patient.enqueue()]
    run()
    assert [*map(outcome, results)] == [(FAILED, 1), (READY, 1), (READY, 1)]
    for _ in range(4):
        Outbox().make_due()
        run()
    assert [*map(outcome, results)] == [(FAILED, 1), (FAILED, 2), (FAILED, 4)]


def test_a_task_waits_for_its_own_delays_and_repeats_the_last(run):
    patient.enqueue()
    for delay in (timedelta(minutes=10), timedelta(hours=5), timedelta(hours=5)):
        before = timezone.now()
        [row] = run()
        assert before + delay * 0.99 <= row.available_at <= timezone.now() + delay * 1.11
        Outbox().make_due()
    assert run() == []


@pytest.mark.parametrize("hanging", [hang, hang_without_a_transaction, hang_async])
def test_a_task_is_interrupted_at_its_own_time_limit(run, hanging):
    result, following = hanging.enqueue(), tasks.book.enqueue("ledger")
    run()
    assert (outcome(result), errors(result)) == ((FAILED, 1), ["TimeLimitExceeded"])
    assert (outcome(following), following.return_value) == ((SUCCESSFUL, 1), 1)


def test_an_async_task_does_not_run_on_after_its_time_limit(run):
    steps.clear()
    result = pay_async.enqueue()
    run()
    assert (errors(result), steps) == (["TimeLimitExceeded"], ["cleaned up"])


def test_the_error_of_an_async_task_names_the_line_that_it_had_reached():
    call = Call("django-tasks", [], 0.5, [])
    with pytest.raises(TimeLimitExceeded, match=r"test_options.py:\d+ in pay_async\(\)"):
        call.invoke(framework_of(pay_async).call, pay_async.enqueue())


def test_an_async_task_is_cancelled_outside_the_main_thread_too():
    steps.clear()
    result = pay_async.enqueue()
    call = Call("django-tasks", [], 0.5, [])
    with ThreadPoolExecutor(1) as pool:
        call.thread = pool.submit(threading.get_ident).result()
        error = pool.submit(call.invoke, framework_of(pay_async).call, result).exception()
    assert (type(error), steps) == (TimeLimitExceeded, ["cleaned up"])


def test_a_tasks_time_limit_may_be_longer_than_that_of_the_settings(outbox_settings):
    outbox_settings(**SETTINGS, CONSUMERS={"TIMEOUT": 0.05})
    result = slow.enqueue()
    consume()
    assert outcome(result) == (SUCCESSFUL, 1)


def test_the_settings_override_single_options_even_of_waiting_tasks(run, project):
    results = [patient.enqueue(), tasks.book_and_fail.enqueue("ledger")]
    project(
        TASK_OPTIONS={
            patient.module_path: {"retry": [0]},
            tasks.book_and_fail.module_path: {"max_attempts": 1},
        }
    )
    for _ in range(4):
        run()
    assert [*map(outcome, results)] == [(FAILED, 4), (FAILED, 1)]


@pytest.mark.usefixtures("run")
def test_drain_makes_one_attempt_at_a_time_and_knows_the_last():
    result, outbox, seen = impatient.enqueue(), Outbox(), []
    for _ in range(4):
        outbox.drain(allow_failures=True)
        seen.append(outcome(result))
        outbox.make_due()
    assert seen == [(READY, 1), (READY, 2), (FAILED, 3), (FAILED, 3)]


def test_the_options_apply_on_rabbitmq(plant, settings):
    settings.OUTBOX = {**plant.outbox, "CONSUMERS": TWO}
    results = [impatient.enqueue(), hang.enqueue()]
    journeys.relay_all()
    journeys.consume(plant, consumer_named("django-tasks"), calls=4)
    plant.wait_for_dead(2)
    assert [*map(errors, results)] == [["Refused"] * 3, ["TimeLimitExceeded"]]
    assert [each.status for each in results] == [FAILED, FAILED]


@pytest.mark.parametrize(("attempts", "status"), [(2, SUCCESSFUL), (3, FAILED)])
def test_a_new_process_knows_the_attempts_before_it_imports_the_task(
    run, tmp_path, monkeypatch, attempts, status
):
    """Earlier processes have died in this many attempts, perhaps while they imported the module."""
    (tmp_path / "crashing_tasks.py").write_text(
        "from django_outbox.django_tasks import task_options\n"
        "from tests.support.tasks import task\n"
        "@task\n"
        "@task_options(max_attempts=3)\n"
        "def crash(): ...\n"
    )
    monkeypatch.syspath_prepend(tmp_path)
    result = import_module("crashing_tasks").crash.enqueue()
    del sys.modules["crashing_tasks"]
    if database_publishers():
        journeys.relay_all()
        Delivery.objects.update(attempts=attempts - 1)
        crash()
    else:
        OutboxMessage.objects.update(attempts=attempts)
    try:
        run()
        assert result.task.get_backend().get_result(result.id).status == status
    finally:
        sys.modules.pop("crashing_tasks", None)


@pytest.mark.parametrize("run_after", [timedelta(minutes=5), 300, "2030-01-01T00:00:00Z"])
def test_run_after_must_be_a_datetime(run_after):
    with pytest.raises(framework_of(once).invalid_task, match=r"timezone\.now\(\) \+"):
        once.using(run_after=run_after).enqueue()


def test_another_backend_ignores_the_options(settings):
    settings.TASKS = {"default": {"BACKEND": IMMEDIATE}}
    result = impatient.enqueue()
    assert (result.status, result.attempts) == (FAILED, 1)


@pytest.mark.parametrize(
    ("options", "advice"),
    [
        ({"max_attempts": 0}, "between 1 and"),
        ({"max_attempts": "3"}, "between 1 and"),
        ({"max_attempts": 2, "retry": [1, 2]}, "at least 3"),
        ({"retry": 3}, "use max_attempts"),
        ({"timeout": 0}, "above 0"),
    ],
)
def test_an_invalid_option_is_refused_in_code_and_in_the_settings(project, options, advice):
    with pytest.raises(ImproperlyConfiguredOutbox, match=advice):
        task_options(**options)
    project(TASK_OPTIONS={once.module_path: options})
    [problem] = problems()
    assert advice in problem
    assert once.module_path in problem


@pytest.mark.parametrize(
    ("by_task", "advice"),
    [
        ([once.module_path], "must be a dict"),
        ({once.module_path: 3}, "must be a dict"),
        ({once.module_path: {"MAX_ATTEMPTS": 3}}, "Use 'max_attempts'"),
        ({f"{__name__}.onze": {}}, "names no task"),
        ({"once": {}}, "names no task"),
        ({f"{__name__}.outcome": {}}, "is not a task"),
        ({f"{tasks.__name__}.renamed": {}}, "is not where the task is defined"),
    ],
)
def test_a_setting_that_would_have_no_effect_fails_the_check(project, by_task, advice):
    project(TASK_OPTIONS=by_task)
    [problem] = problems()
    assert advice in problem


@task_options(max_attempts=1)
@non_atomic
@task
def meet_an_outage():
    raise KeyringError("is down", cause="unreachable")


def test_an_outage_counts_once_the_only_attempt_of_a_non_atomic_task_has_started(run):
    result = meet_an_outage.enqueue()
    assert run() == []
    assert outcome(result) == (FAILED, 1)
    assert errors(result) == ["KeyringError"]
