"""What callers can ask about their tasks, and what nobody can read in between."""

from __future__ import annotations

import logging
from datetime import timedelta

import pytest
from asgiref.sync import async_to_sync
from django.db import connection

from django_outbox.databases.clock import DatabaseNow
from django_outbox.encryption.rotation import Census, Task, reencrypt
from django_outbox.models import OutboxMessage, TaskRun
from django_outbox.operations.messages.changes import DISCARD, REQUEUE
from django_outbox.operations.personal_data.reencryption import PayloadSource
from django_outbox.operations.prune import prune
from tests.integration.django_tasks import tasks
from tests.integration.django_tasks.tasks import FAILED, READY, SUCCESSFUL
from tests.support.databases import on_postgresql
from tests.support.journeys import relay_all
from tests.support.tasks import (
    TaskResultDoesNotExist,
    TaskResultMismatch,
    default_task_backend,
    task_enqueued,
    task_finished,
    task_started,
)

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("project")]

SECRET = "Zyxwvut-Qrstu"


def test_a_result_is_available_right_after_enqueue_with_the_task_and_its_arguments():
    result = tasks.book.enqueue("ledger", amount=3)
    assert (result.status, result.args, result.kwargs) == (READY, ["ledger"], {"amount": 3})
    assert (result.task, result.is_finished, result.attempts) == (tasks.book, False, 0)
    assert result.enqueued_at is not None
    assert default_task_backend.get_result(result.id) == result
    assert async_to_sync(tasks.book.aget_result)(result.id) == result
    with pytest.raises(ValueError, match="not finished"):
        _ = result.return_value


@pytest.mark.parametrize("result_id", ["123", "", "00000000-0000-7000-8000-000000000000"])
def test_an_unknown_result_id_raises_task_result_does_not_exist(result_id):
    with pytest.raises(TaskResultDoesNotExist):
        default_task_backend.get_result(result_id)
    with pytest.raises(TaskResultDoesNotExist):
        async_to_sync(default_task_backend.aget_result)(result_id)


def test_getting_another_tasks_result_raises_task_result_mismatch():
    result = tasks.book.enqueue("ledger")
    with pytest.raises(TaskResultMismatch):
        tasks.charge.get_result(result.id)


def test_a_running_task_sees_its_result_id_its_attempt_and_the_status_running():
    described, status = tasks.describe.enqueue("a"), tasks.own_status.enqueue()
    relay_all()
    described.refresh()
    async_to_sync(status.arefresh)()
    assert described.return_value == {"id": described.id, "attempt": 1, "key": "a"}
    assert status.return_value == "RUNNING"


@pytest.mark.parametrize(
    ("task", "arguments", "error"),
    [
        (tasks.book_and_fail, [SECRET], tasks.Refused),
        (tasks.charge_and_fail, [SECRET], tasks.Refused),
        (tasks.leave, [], SystemExit),
        (tasks.return_an_object, [], TypeError),
    ],
    ids=["raises", "raises outside of a transaction", "exits", "returns no JSON"],
)
def test_a_failed_result_has_the_error_class_and_traceback_but_no_values(
    task, arguments, error, outbox_settings, caplog
):
    outbox_settings(MAX_ATTEMPTS=1)
    caplog.set_level(logging.DEBUG)
    result = task.enqueue(*arguments)
    relay_all()
    result.refresh()
    assert result.status == FAILED
    assert result.finished_at >= result.started_at
    with pytest.raises(ValueError, match="Task failed"):
        _ = result.return_value
    assert result.errors[0].exception_class is error
    assert result.errors[0].traceback.endswith(f"{error.__name__}\n")
    assert "tasks.py" in result.errors[0].traceback or error is TypeError
    assert SECRET not in result.errors[0].traceback + caplog.text


@pytest.mark.parametrize("has_keyring", [False, True])
def test_with_show_error_details_a_result_has_the_exceptions_text_unless_there_is_a_keyring(
    outbox_settings, settings, caplog, has_keyring
):
    if not has_keyring:
        settings.OUTBOX_ENCRYPTION = {}
    outbox_settings(MAX_ATTEMPTS=1, SHOW_ERROR_DETAILS=True)
    result = tasks.book_and_fail.enqueue(SECRET)
    relay_all()
    result.refresh()
    assert SECRET in caplog.text
    assert (SECRET in result.errors[0].traceback) is not has_keyring
    assert (SECRET in str(TaskRun.objects.get().errors)) is not has_keyring
    assert SECRET not in OutboxMessage.objects.get().last_error


@on_postgresql
def test_a_database_outage_does_not_fail_the_task(database, outbox_settings):
    outbox_settings(MAX_ATTEMPTS=1)
    result = tasks.lose_the_connection_once.enqueue()
    relay_all()
    result.refresh()
    assert (result.status, result.errors) == (READY, [])
    OutboxMessage.objects.update(available_at=DatabaseNow())  # the outage postponed it
    relay_all()
    result.refresh()
    assert (result.status, result.attempts) == (SUCCESSFUL, 2)


def test_signals_are_sent_when_a_task_is_enqueued_starts_and_finishes():
    heard = []

    def hear(signal, task_result, **kwargs):
        heard.append((signal, task_result.id, task_result.status))

    signals = [task_enqueued, task_started, task_finished]
    for signal in signals:
        signal.connect(hear)
    result = tasks.book.enqueue("ledger")
    relay_all()
    for signal in signals:
        signal.disconnect(hear)
    statuses = [READY, "RUNNING", SUCCESSFUL]
    assert heard == [(s, result.id, status) for s, status in zip(signals, statuses, strict=True)]


def test_a_dead_task_that_is_requeued_is_ready_again_and_one_that_is_discarded_has_failed(
    outbox_settings,
):
    outbox_settings(MAX_ATTEMPTS=1)
    result = tasks.book_and_fail.enqueue("ledger")
    relay_all()
    REQUEUE.apply(OutboxMessage.objects.all())
    result.refresh()
    assert result.status == READY
    DISCARD.apply(OutboxMessage.objects.all())
    result.refresh()
    assert result.status == FAILED


def test_a_task_that_is_discarded_before_it_has_run_has_failed_and_says_why():
    result = tasks.book.enqueue("ledger")
    DISCARD.apply(OutboxMessage.objects.all(), reason="merged into 43")
    result.refresh()
    assert result.status == FAILED
    assert "discarded: merged into 43" in result.errors[0].traceback


def test_a_result_is_pruned_after_its_message(outbox_settings):
    result, kept = tasks.book.enqueue("ledger"), tasks.book.enqueue("ledger")
    relay_all()
    TaskRun.objects.update(last_attempted_at=DatabaseNow() - timedelta(days=8))
    old = OutboxMessage.objects.filter(message_id=result.id)
    assert prune().task_runs == 0
    old.update(published_at=DatabaseNow() - timedelta(days=8))
    assert prune().task_runs == 1
    with pytest.raises(TaskResultDoesNotExist):
        result.refresh()
    kept.refresh()
    assert kept.status == SUCCESSFUL


def test_supports_get_result_is_false_if_the_retention_is_zero(outbox_settings):
    assert default_task_backend.supports_get_result
    outbox_settings(RETENTION={"published": 0})
    assert not default_task_backend.supports_get_result


def test_with_seal_arguments_and_results_are_encrypted_in_tables_and_decrypted_for_callers(project):
    project(SEAL=True)
    result = tasks.describe.enqueue(SECRET)
    assert result.args == [SECRET]
    relay_all()
    result.refresh()
    assert result.return_value["key"] == SECRET
    with connection.cursor() as cursor:
        for model in (OutboxMessage, TaskRun):
            cursor.execute(f"SELECT * FROM {model._meta.db_table}")
            rows = cursor.fetchall()
            assert len(rows) == 1
            assert SECRET not in repr(rows)
    assert PayloadSource().census("default").kids == {"2026a": 2}, "none of them is forgotten"


def test_reencryption_covers_the_arguments_and_results_from_before_seal(project):
    project(SEAL=False)
    finished = tasks.describe.enqueue(SECRET)
    relay_all()
    waiting = tasks.describe.enqueue(SECRET)
    assert reencrypt(PayloadSource(), Task()).changed == 0
    project()
    assert PayloadSource().census("default") == Census(keyless=3)
    assert reencrypt(PayloadSource(), Task()).changed == 3
    assert SECRET not in repr([*OutboxMessage.objects.values(), *TaskRun.objects.values()])
    relay_all()
    for each in (finished, waiting):
        result = default_task_backend.get_result(each.id)
        assert (result.args, result.return_value["key"]) == ([SECRET], SECRET)
