"""Cancelling Django tasks, and enqueueing them with a key."""

from __future__ import annotations

import pytest
from django.db import transaction

from django_outbox import Cancellation, KeyOutcome, Replace, Unique, cancel, enqueue
from django_outbox.django_tasks import enqueue_with_key
from tests.integration.django_tasks import tasks
from tests.support.journeys import relay_all
from tests.support.tasks import IMMEDIATE
from tests.testapp.models import LedgerEntry

pytestmark = pytest.mark.usefixtures("project")


def booked():
    return list(LedgerEntry.objects.values_list("account", flat=True))


def test_a_cancelled_task_never_runs_and_its_result_has_failed():
    cancelled, kept = tasks.book.enqueue("cancelled"), tasks.book.enqueue("kept")
    assert cancel(cancelled.id)
    relay_all()
    cancelled.refresh()
    assert (cancelled.status, cancelled.attempts, len(cancelled.errors)) == (tasks.FAILED, 0, 1)
    assert booked() == ["kept"]
    assert cancel(kept.id) is Cancellation.TOO_LATE


@pytest.mark.parametrize("seal", [False, True])
def test_a_dropped_task_returns_the_result_of_the_waiting_one(project, seal):
    project(SEAL=seal)
    first, _ = enqueue_with_key(tasks.book, Unique("k"), "first")
    second, outcome = enqueue_with_key(tasks.book, Unique("k"), "second")
    assert (outcome, second.id, second.args) == (KeyOutcome.DROPPED, first.id, ["first"])
    relay_all()
    assert booked() == ["first"]


def test_only_the_replacement_runs_and_may_have_an_argument_named_key():
    enqueue_with_key(tasks.book, Replace("k"), "first")
    result, outcome = enqueue_with_key(tasks.describe, Replace("k"), key="own")
    relay_all()
    result.refresh()
    assert (outcome, result.return_value["key"], booked()) == (KeyOutcome.REPLACED, "own", [])


def test_a_task_is_not_dropped_in_favour_of_an_event():
    with transaction.atomic():
        enqueue("invoice.changed", {}, key=Unique("k"))
    assert enqueue_with_key(tasks.book, Unique("k"), "first").outcome is KeyOutcome.NEW


def test_the_immediate_backend_ignores_the_key(settings):
    settings.TASKS = {"default": {"BACKEND": IMMEDIATE}}
    assert enqueue_with_key(tasks.book, Unique("k"), "now").outcome is KeyOutcome.NEW
    assert booked() == ["now"]
