"""A task that has not started by its deadline is not run."""

import logging
from datetime import UTC, datetime, timedelta

import pytest
from django.db import transaction
from django.db.models import F
from django.utils import timezone

from django_outbox import KeyOutcome, Unique
from django_outbox.databases.clock import DatabaseNow
from django_outbox.deliveries.destinations import store_consumers
from django_outbox.deliveries.vendors import store_for
from django_outbox.django_tasks import enqueue_with_key, task_options, with_expiry
from django_outbox.exceptions import ImproperlyConfiguredOutbox
from django_outbox.models import Delivery, OutboxMessage, StoredFailure
from django_outbox.operations.diagnoses import diagnose
from django_outbox.operations.monitoring.status import collect_status
from django_outbox.schedules import registry, schedule
from django_outbox.schedules.occurrences import is_unfinished, prepare
from django_outbox.testing import Outbox
from tests.integration.django_tasks.attempts import crash, errors, outcome
from tests.integration.django_tasks.options import problems
from tests.support.databases import on_every_database
from tests.support.deliveries import SETTINGS, booked, consume, states
from tests.support.stories import page_of, story
from tests.support.tasks import IMMEDIATE, task

from . import tasks
from .tasks import FAILED, READY, SUCCESSFUL

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("project")]
HOUR, EXPIRED = timedelta(hours=1), (FAILED, 0)


@task
@task_options(expires=600)
def remind(amount=1):
    tasks.book.call("ledger", amount=amount)


@pytest.fixture
def transport(project, outbox_settings):
    outbox_settings(**SETTINGS)
    store_consumers()


def an_hour_passes():
    OutboxMessage.objects.update(created_at=F("created_at") - HOUR)
    Delivery.objects.update(started_at=F("started_at") - HOUR)


@on_every_database
@pytest.mark.parametrize("seal", [False, True])
def test_a_late_task_expires_and_is_no_failure(run, project, seal, caplog):
    caplog.set_level(logging.INFO, "django_outbox")
    project(SEAL=seal)
    late, extended = remind.enqueue(1), with_expiry(remind, 2 * HOUR).enqueue(2)
    an_hour_passes()
    punctual = remind.enqueue(3)
    assert run() == []
    assert [*map(outcome, (late, extended, punctual))] == [EXPIRED, *[(SUCCESSFUL, 1)] * 2]
    assert (errors(late), late.started_at, sorted(booked())) == (["TaskExpired"], None, [2, 3])
    assert late.finished_at is not None
    assert [
        *Delivery.objects.dead(),
        *OutboxMessage.objects.dead(),
        *StoredFailure.objects.all(),
    ] == []
    assert [each.levelname for each in caplog.records if "expired" in each.getMessage()] == ["INFO"]
    assert [each for each in caplog.records if each.levelno > logging.INFO] == []


def test_the_console_says_that_the_task_has_expired(run):
    remind.enqueue(), an_hour_passes(), run()
    message = OutboxMessage.objects.get()
    assert story(message)["consumer django-tasks"] == "expired"
    assert "The task has expired" in page_of(message)
    assert [each for each in diagnose(collect_status()) if each.level == "error"] == []


@on_every_database
def test_an_expired_delivery_is_discarded_and_expires_again_if_it_is_requeued(transport):
    result = remind.enqueue()
    an_hour_passes(), consume()
    assert store_for().requeue(Delivery.objects.filter(last_cause="expired", started_at=None)) == 1
    consume()
    assert (states("django-tasks"), booked()) == ([("discarded", 0)], [])
    assert errors(result) == ["TaskExpired"]


def test_a_fixed_deadline_survives_using_and_ignores_the_clock_of_the_process(run, monkeypatch):
    now = timezone.now()
    late = with_expiry(tasks.book, now - HOUR).using(priority=5).enqueue("ledger")
    punctual = with_expiry(with_expiry(tasks.book, now - HOUR), now + HOUR).enqueue("ledger")
    monkeypatch.setattr(timezone, "now", lambda: now + 2 * HOUR)
    run()
    assert (outcome(late), outcome(punctual), late.task.priority) == (EXPIRED, (SUCCESSFUL, 1), 5)


def test_the_time_counts_from_run_after(run):
    now = timezone.now()
    delayed, late = (remind.using(run_after=now - each).enqueue() for each in (0 * HOUR, HOUR))
    an_hour_passes()
    overdue = remind.using(run_after=now - HOUR).enqueue()
    run()
    assert [outcome(each)[0] for each in (delayed, late, overdue)] == [
        SUCCESSFUL,
        FAILED,
        SUCCESSFUL,
    ]


@on_every_database
def test_a_task_that_has_started_is_retried_after_its_deadline(run):
    result = with_expiry(tasks.book_and_fail, 600).enqueue("ledger")
    run()
    assert outcome(result) == (READY, 1)
    OutboxMessage.objects.update(created_at=F("created_at") - HOUR)
    Outbox().make_due(), run()
    assert (outcome(result), errors(result)) == ((FAILED, 2), ["Refused"] * 2)


@pytest.mark.parametrize(("started_in_time", "status"), [(True, SUCCESSFUL), (False, FAILED)])
def test_after_a_crash_the_first_start_decides(transport, started_in_time, status):
    result = remind.enqueue()
    crash(), an_hour_passes()
    if not started_in_time:
        Delivery.objects.update(started_at=DatabaseNow())
    consume(), Outbox().make_due(), consume()
    assert (outcome(result)[0], len(booked())) == (status, started_in_time)


@on_every_database
@pytest.mark.parametrize(
    ("waiting", "new", "expected"),
    [
        (600, 600, KeyOutcome.REPLACED),
        (600, None, KeyOutcome.REPLACED),
        (6000, 600, KeyOutcome.DROPPED),
        (None, 600, KeyOutcome.DROPPED),
        (*[datetime(2100, 1, 1, tzinfo=UTC)] * 2, KeyOutcome.DROPPED),
    ],
)
def test_unique_keeps_the_call_that_expires_last(waiting, new, expected):
    for expires in (waiting, new):
        OutboxMessage.objects.update(created_at=F("created_at") - timedelta(seconds=1))
        each = with_expiry(tasks.book, expires) if expires else tasks.book
        keyed = enqueue_with_key(each, Unique("key"), "ledger")
    assert keyed.outcome is expected
    Outbox().drain()
    assert (outcome(keyed.result), len(booked())) == ((SUCCESSFUL, 1), 1)


def test_unique_replaces_a_task_that_will_expire_before_it_is_due():
    now = timezone.now()
    soon = with_expiry(remind, now + HOUR)
    with pytest.warns(RuntimeWarning, match="run_after"):
        enqueue_with_key(soon.using(run_after=now + 2 * HOUR), Unique("key"))
    assert enqueue_with_key(soon, Unique("key")).outcome is KeyOutcome.REPLACED


def test_the_deadline_of_an_occurrence_counts_from_its_scheduled_time(run, monkeypatch, database):
    monkeypatch.setattr(registry, "_declared", {})
    # The worker also runs schedules, so this one must not come due during the test.
    schedule("remind", task=remind, cron="0 0 29 2 *")
    declared = registry.schedule_named("remind")
    with transaction.atomic():
        ids = [prepare(declared, timezone.now() - ago)() for ago in (HOUR, 0 * HOUR)]
    run()
    assert [outcome(remind.get_result(str(each))) for each in ids] == [EXPIRED, (SUCCESSFUL, 1)]
    assert not is_unfinished(declared, ids[0], database.alias)
    Outbox().run_schedule("remind", timezone.now() - HOUR)
    assert booked() == [1, 1]


def test_the_test_helpers_can_let_a_deadline_pass(transport):
    result = with_expiry(remind, 60).enqueue(7)
    Outbox().assert_enqueued(with_expiry(remind, 60), args=[7])
    Outbox().drain(late=HOUR)
    assert outcome(result) == EXPIRED


def test_the_settings_override_the_decorator(run, project):
    project(TASK_OPTIONS={remind.module_path: {"expires": 2 * HOUR}})
    result = remind.enqueue()
    an_hour_passes(), run()
    assert outcome(result) == (SUCCESSFUL, 1)


def test_another_backend_ignores_the_deadline(settings):
    settings.TASKS = {"default": {"BACKEND": IMMEDIATE}}
    with_expiry(remind, timezone.now() - HOUR).enqueue()
    assert booked() == [1]


@pytest.mark.parametrize(
    "expires",
    [0, -1, True, "60", float("nan"), 10**12, timedelta(0), datetime(2100, 1, 1)],  # noqa: DTZ001 - invalid
)
def test_an_invalid_deadline_is_refused(project, expires):
    with pytest.raises(ImproperlyConfiguredOutbox, match="expires"):
        task_options(expires=expires)
    with pytest.raises(ValueError, match="expires"):
        with_expiry(remind, expires)
    project(TASK_OPTIONS={remind.module_path: {"expires": expires}})
    assert ["expires" in each for each in problems()] == [True]


def test_with_expiry_needs_a_task():
    with pytest.raises(TypeError, match="takes a task"):
        with_expiry(remind.func, 60)
