"""Tasks that end in unusual ways, and subclasses of the backend."""

from __future__ import annotations

import asyncio

import pytest
from django.apps import apps
from django.db import transaction

from django_outbox.conf import task_backends
from django_outbox.consumers.registry import isolated_registry
from django_outbox.django_tasks import OutboxBackend
from django_outbox.exceptions import ImproperlyConfiguredOutbox
from django_outbox.models import OutboxMessage, Status, TaskRun
from django_outbox.testing import Outbox
from tests.integration.django_tasks import tasks
from tests.integration.django_tasks.tasks import FAILED, READY, SUCCESSFUL
from tests.support.journeys import relay_all
from tests.support.key_service import key_provider_down
from tests.support.tasks import DUMMY, task, task_finished, task_started
from tests.testapp.models import LedgerEntry

pytestmark = pytest.mark.usefixtures("project")


@task
async def cancelled():
    asyncio.current_task().cancel()
    await asyncio.sleep(5)


@task
def book_and_fail_after_the_commit():
    LedgerEntry.objects.create(account="ledger")
    transaction.on_commit(lambda: 1 / 0)
    return "booked"


class OwnBackend(OutboxBackend):
    pass


def test_a_cancelled_task_fails_and_the_relay_continues(outbox_settings):
    outbox_settings(MAX_ATTEMPTS=1)
    first, second = cancelled.enqueue(), tasks.book.enqueue("ledger")
    relay_all()
    first.refresh()
    second.refresh()
    assert (first.status, second.status) == (FAILED, SUCCESSFUL)
    assert first.errors[0].exception_class is asyncio.CancelledError


@pytest.mark.parametrize("signal", [task_started, task_finished], ids=["started", "finished"])
def test_a_signal_receiver_that_exits_does_not_fail_the_task(signal):
    def leave(**kwargs):
        raise SystemExit

    result = tasks.book.enqueue("ledger")
    signal.connect(leave)
    try:
        assert relay_all().published == 1
    finally:
        signal.disconnect(leave)
    result.refresh()
    assert result.status == SUCCESSFUL


def test_a_task_that_committed_is_successful_although_its_callback_failed(outbox_settings):
    outbox_settings(MAX_ATTEMPTS=1)
    result = book_and_fail_after_the_commit.enqueue()
    assert relay_all().published == 1
    result.refresh()
    assert (result.status, result.return_value) == (SUCCESSFUL, "booked")
    assert LedgerEntry.objects.count() == 1


def test_a_committed_result_that_an_earlier_release_stored_as_ready_is_successful():
    result = tasks.book.enqueue("ledger")
    relay_all()
    TaskRun.objects.update(status=READY, finished_at=None)
    result.refresh()
    assert (result.status, result.return_value) == (SUCCESSFUL, 1)


def test_a_task_waits_for_its_key_provider_without_using_an_attempt(project, outbox_settings):
    outbox_settings(MAX_ATTEMPTS=1)
    project(SEAL=True)
    result = tasks.book.enqueue("ledger")
    with key_provider_down():
        for _ in range(3):
            relay_all()
            Outbox().make_due()
    assert OutboxMessage.objects.values_list("status", "attempts").get() == (Status.PENDING, 0)
    relay_all()
    result.refresh()
    assert (result.status, result.attempts, result.errors) == (SUCCESSFUL, 1, [])


def test_a_subclass_of_the_backend_runs_tasks_and_may_have_its_own_options(settings):
    settings.TASKS = {
        "default": {"BACKEND": f"{__name__}.OwnBackend", "OPTIONS": {"LOG_CALLS": True}},
        "other": {"BACKEND": DUMMY},
        "missing": {"BACKEND": "no.such.Backend"},
    }
    assert list(task_backends()) == ["default"]
    with isolated_registry():
        apps.get_app_config("django_outbox").ready()
        result = tasks.book.enqueue("ledger")
        relay_all()
    result.refresh()
    assert result.status == SUCCESSFUL


def test_a_misspelt_seal_is_refused_in_a_subclass_too(settings):
    settings.TASKS = {"default": {"BACKEND": f"{__name__}.OwnBackend", "OPTIONS": {"sealed": True}}}
    with pytest.raises(ImproperlyConfiguredOutbox, match="sealed"):
        tasks.book.enqueue("ledger")
