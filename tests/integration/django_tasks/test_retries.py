"""``retry_on``, ``fail_on`` and ``RetryMessage``, for tasks and consumers."""

from datetime import timedelta
from functools import partial

import pytest
from django.db import OperationalError, connection, transaction
from django.utils import timezone

from django_outbox import enqueue
from django_outbox.consumers import consumer
from django_outbox.consumers.registry import consumer_named, unregister
from django_outbox.deliveries.destinations import database_publishers, store_consumers
from django_outbox.django_tasks import task_options
from django_outbox.exceptions import ImproperlyConfiguredOutbox, RetryMessage, TimeLimitExceeded
from django_outbox.testing import Outbox
from tests.integration.django_tasks.attempts import errors, outcome
from tests.integration.django_tasks.conftest import TWO
from tests.integration.django_tasks.options import problems
from tests.support import journeys
from tests.support.databases import on_postgresql
from tests.support.plants import plant
from tests.support.tasks import task

from . import tasks
from .tasks import FAILED, READY

__all__ = ["plant"]

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("project")]

ERRORS = {
    "OSError": OSError,
    "ConnectionError": ConnectionError,
    "PermissionError": PermissionError,
    "ValueError": ValueError,
    "RetryMessage": RetryMessage,
    "TimeLimitExceeded": partial(TimeLimitExceeded, "it took too long"),
}


@task
@task_options(retry_on=OSError, fail_on=[PermissionError])
def picky(error):
    raise ERRORS[error]()


@task
def plain(error):
    raise ERRORS[error]()


@task
@task_options(max_attempts=3, fail_on=Exception)
def later(seconds):
    tasks.book.call("ledger")
    raise RetryMessage(seconds, "the account is not ready")


@task
@task_options(max_attempts=1)
def wraps_an_outage():
    try:
        with connection.cursor() as cursor:
            cursor.execute("SELECT pg_terminate_backend(pg_backend_pid())")
    except OperationalError as error:
        raise RetryMessage(60) from error


def statuses(run, called):
    results = {name: called.enqueue(name) for name in ERRORS}
    run()
    return {name for name, result in results.items() if outcome(result) == (FAILED, 1)}


def test_a_task_is_retried_only_after_the_exceptions_that_it_names(run):
    assert statuses(run, picky) == {"PermissionError", "ValueError"}


@pytest.mark.parametrize(
    ("options", "failed"),
    [
        ({}, set()),
        ({"fail_on": "ValueError"}, {"ValueError"}),
        (
            {"fail_on": "builtins.Exception", "retry_on": ["ConnectionError"]},
            {"OSError", "PermissionError", "ValueError", "TimeLimitExceeded"},
        ),
        ({"fail_on": "django_outbox.exceptions.TimeLimitExceeded"}, {"TimeLimitExceeded"}),
    ],
)
def test_the_settings_name_exceptions_by_their_path(run, project, options, failed):
    project(TASK_OPTIONS={plain.module_path: options})
    assert statuses(run, plain) == failed


def test_retry_message_waits_for_its_delay_and_counts_the_attempt(run):
    result = later.enqueue(600)
    for attempt in (1, 2):
        before = timezone.now()
        [row] = run()
        assert timedelta(seconds=599) <= row.available_at - before
        assert row.available_at - timezone.now() <= timedelta(seconds=600)
        assert outcome(result) == (READY, attempt)
        Outbox().make_due()
    assert run() == []
    assert outcome(result) == (FAILED, 3)
    assert errors(result) == ["RetryMessage"] * 3


@on_postgresql
def test_an_outage_that_is_wrapped_in_retry_message_uses_no_attempt(run):
    result = wraps_an_outage.enqueue()
    assert len(run()) == 1
    assert outcome(result)[0] == READY


@pytest.mark.parametrize("batch", [None, 5])
def test_a_consumer_is_retried_only_after_the_exceptions_that_it_names(run, batch):
    @consumer("failing.now", name="picky", retry_on=OSError, fail_on=PermissionError, batch=batch)
    def handle(received):
        raise ERRORS[(received[0] if batch else received).payload["error"]]()

    try:
        if database_publishers():
            store_consumers()
        with transaction.atomic():
            names = {enqueue("failing.now", {"error": name}).message_id: name for name in ERRORS}
        waiting = {names[row.message_id] for row in run()}
    finally:
        unregister("picky")
    assert set(ERRORS) - waiting == {"PermissionError", "ValueError"}


def test_the_options_apply_on_rabbitmq(plant, settings):
    settings.OUTBOX = {**plant.outbox, "CONSUMERS": TWO}
    results = [picky.enqueue("ValueError"), later.enqueue(0)]
    journeys.relay_all()
    journeys.consume(plant, consumer_named("django-tasks"), calls=4)
    plant.wait_for_dead(2)
    assert [*map(outcome, results)] == [(FAILED, 1), (FAILED, 3)]


@pytest.mark.parametrize(
    ("options", "advice"),
    [
        ({"retry_on": []}, "max_attempts=1"),
        ({"retry_on": ValueError()}, "must be an exception class"),
        ({"fail_on": [int]}, "must be an exception class"),
        ({"fail_on": "smtplib.Refused"}, "cannot be imported"),
        ({"fail_on": "django_outbox.exceptions.HandlerInterrupted"}, "TimeLimitExceeded"),
        ({"retry_on": OSError, "fail_on": "OSError"}, "Remove it from one"),
    ],
)
def test_an_invalid_option_is_refused(project, options, advice):
    with pytest.raises(ImproperlyConfiguredOutbox, match=advice):
        task_options(**options)
    with pytest.raises(ImproperlyConfiguredOutbox, match=advice):
        consumer("failing.now", name="picky", **options)(print)
    project(TASK_OPTIONS={plain.module_path: options})
    [problem] = problems()
    assert advice in problem
