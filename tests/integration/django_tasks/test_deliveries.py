"""Django tasks over the database transport."""

import sys
import threading
import time
from datetime import timedelta
from importlib import import_module
from uuid import NAMESPACE_URL, uuid5

import pytest
from django.core.management import CommandError, call_command
from django.db import connection, transaction
from django.test.utils import CaptureQueriesContext
from django.utils import timezone

from django_outbox import Cancellation, KeyOutcome, Replace, cancel, enqueue
from django_outbox.deliveries.destinations import store_consumers
from django_outbox.deliveries.dispatch import Pace
from django_outbox.deliveries.source import DatabaseSource
from django_outbox.deliveries.vendors import store_for
from django_outbox.django_tasks import enqueue_with_key
from django_outbox.encryption.exceptions import SubjectErased
from django_outbox.models import Delivery, OutboxMessage, ProcessedMessage, TaskRun
from django_outbox.relay.loop import Relay
from tests.integration.django_tasks.attempts import crash
from tests.support.databases import on_every_database, on_postgresql
from tests.support.deliveries import SETTINGS, booked, consume, make_due, running
from tests.support.stories import page_of, story
from tests.support.tasks import signals, task
from tests.support.threads import PATIENCE, elsewhere, wait_for, wait_until

from . import tasks
from .conftest import LOCAL
from .tasks import FAILED, READY, RUNNING, SUCCESSFUL

pytestmark = pytest.mark.slow


@task
def statuses(*ids):
    """Return the statuses of tasks, and of this one, as another connection sees them."""
    own = str(Delivery.objects.running().get().message_id)
    backend = statuses.get_backend()
    read = elsewhere(lambda: [backend.get_result(each) for each in (own, *ids)])
    return [(str(each.status), each.attempts) for each in read.result()]


@task
def store_for_erased():
    tasks.book.call("ledger", 5)
    raise SubjectErased("the person has been erased.")


REPLIES = []


@task
def reply():
    name, result = REPLIES.pop(0)
    reply_id = uuid5(NAMESPACE_URL, name)
    enqueue("entry.booked", {"n": result}, message_id=reply_id, on_conflict="ignore")
    OutboxMessage.objects.filter(topic="entry.booked").update(status="discarded")  # No receiver.


@task
def take_first(items):
    return items.pop(0)


@pytest.fixture(autouse=True)
def transport(project, outbox_settings, monkeypatch):
    outbox_settings(
        **SETTINGS, CONSUMERS={"MAX_ATTEMPTS": 2, "BACKOFF_BASE": 10**6, "BACKOFF_CAP": 10**6}
    )
    monkeypatch.setattr(Pace, "rows", 10)
    store_consumers()


def refreshed(result):
    result.refresh()
    return result


@on_every_database
@pytest.mark.parametrize("seal", [False, True])
def test_a_task_stores_its_result(project, seal):
    project(SEAL=seal)
    result = tasks.book.enqueue("ledger", amount=7)
    consume()
    assert (refreshed(result).status, result.return_value, result.attempts) == (SUCCESSFUL, 1, 1)
    assert result.enqueued_at <= result.started_at == result.last_attempted_at <= result.finished_at
    assert (booked(), result.errors) == ([7], [])
    assert ("$jwe" in TaskRun.objects.get().return_value) is seal


@on_every_database
def test_a_result_is_stored_if_the_worker_uses_another_alias_of_the_database(database):
    result = tasks.book.enqueue("ledger", amount=7)
    consume("--database", database.vendor)
    assert (booked(), refreshed(result).status) == ([7], SUCCESSFUL)
    assert (result.return_value, result.attempts) == (1, 1)


@on_postgresql
def test_a_task_costs_one_transaction_and_two_statements():
    for amount in range(5):
        tasks.book.enqueue("ledger", amount)
    Relay().drain()
    with CaptureQueriesContext(connection) as queries:
        call_command("outbox_consume", "--once")
    statements = [each["sql"] for each in queries]
    # A new worker first looks for deliveries that a pause has left behind.
    del statements[: statements.index("COMMIT") + 1]
    assert statements.count("COMMIT") == 5
    # BEGIN, the inbox row, the task's two queries, its result with the settle, and COMMIT.
    first, last = statements.index("BEGIN"), len(statements) - statements[::-1].index("COMMIT")
    asking = [each for each in statements if each.startswith("SELECT") and "pg_backend_pid" in each]
    assert len([each for each in statements[first:last] if each not in asking]) == 5 * 6


@pytest.mark.parametrize("seal", [False, True])
def test_task_signals_carry_each_tasks_status_at_the_time_they_are_sent(project, seal):
    project(SEAL=seal)
    seen = []

    def note(sender, task_result, **_):
        seen.append(task_result)

    signals.task_started.connect(note)
    signals.task_finished.connect(note)
    try:
        ids = [take_first.enqueue([number, 0]).id for number in (1, 2)]
        consume()
    finally:
        signals.task_started.disconnect(note)
        signals.task_finished.disconnect(note)
    assert [(each.id, each.status, each.attempts) for each in seen] == [
        (each, status, 1) for each in ids for status in (RUNNING, SUCCESSFUL)
    ]
    first, second = seen[1::2]
    assert [(each.args, each.return_value) for each in (first, second)] == [
        ([[1, 0]], 1),
        ([[2, 0]], 2),
    ]
    assert first.started_at <= first.finished_at <= second.started_at <= second.finished_at


def test_a_tasks_module_is_imported_only_after_its_attempt_has_been_counted(tmp_path, monkeypatch):
    (tmp_path / "late_tasks.py").write_text(
        "from tests.support.tasks import task\n"
        "from django_outbox.models import Delivery\n"
        "RUNNING = Delivery.objects.running().count()\n"
        "@task\n"
        "def running_at_import():\n"
        "    return RUNNING\n"
    )
    monkeypatch.syspath_prepend(tmp_path)
    result = import_module("late_tasks").running_at_import.enqueue()
    del sys.modules["late_tasks"]
    try:
        consume()
        assert take_first.get_backend().get_result(result.id).return_value == 1
    finally:
        sys.modules.pop("late_tasks", None)


def test_a_claimed_task_is_ready_until_it_starts():
    later = tasks.book.using(run_after=timezone.now() + timedelta(hours=1)).enqueue("ledger")
    first = statuses.enqueue(later.id)
    Relay().drain()
    OutboxMessage.objects.update(available_at=timezone.now() - timedelta(seconds=1))
    consume()
    assert refreshed(first).return_value == [[RUNNING, 1], [READY, 0]]
    assert refreshed(later).status == SUCCESSFUL


@on_every_database
def test_tasks_run_by_priority_across_the_selected_queues():
    for amount, priority, queue in [(1, -5, "a"), (2, 0, "a"), (3, 9, "b"), (4, 50, "c")]:
        tasks.book.using(priority=priority, queue_name=queue).enqueue("ledger", amount)
    tasks.book.using(run_after=timezone.now() + timedelta(hours=1)).enqueue("ledger", 5)
    consume("--no-tasks")
    assert booked() == []
    consume("--tasks", "a", "b")
    assert booked() == [3, 2, 1]
    consume()
    assert booked() == [3, 2, 1, 4]


def test_an_unknown_queue_is_refused(settings):
    settings.TASKS = {"default": {**settings.TASKS["default"], "QUEUES": ["default", "mail"]}}
    with pytest.raises(CommandError, match="'mial'"):
        consume("--tasks", "mial")


@on_every_database
def test_a_failing_task_is_ready_then_failed_and_ready_again_after_a_requeue():
    finished = []

    def note(task_result, **kwargs):
        finished.append(task_result.status)

    signals.task_finished.connect(note)
    result = tasks.book_and_fail.enqueue("ledger")
    consume()
    assert (refreshed(result).status, result.attempts, len(result.errors)) == (READY, 1, 1)
    make_due()
    consume()
    assert (refreshed(result).status, result.attempts) == (FAILED, 2)
    assert [each.exception_class for each in result.errors] == [tasks.Refused] * 2
    assert (finished, booked()) == ([FAILED], [])
    store_for().requeue(Delivery.objects.using("default"))
    assert refreshed(result).status == READY


def test_a_crash_counts_as_an_attempt():
    result = tasks.describe.enqueue("k")
    crash()
    assert (refreshed(result).status, result.attempts) == (READY, 1)
    consume()
    assert (refreshed(result).return_value["attempt"], result.attempts) == (2, 2)


def test_a_task_whose_only_attempt_crashed_has_failed(outbox_settings):
    outbox_settings(CONSUMERS={"MAX_ATTEMPTS": 1})
    result = tasks.book.enqueue("ledger")
    crash()
    consume()
    assert (refreshed(result).status, result.attempts, len(result.errors)) == (FAILED, 1, 1)
    assert result.finished_at is not None
    assert booked() == []


def test_a_non_atomic_task_runs_without_a_transaction_and_only_once():
    result = tasks.charge.enqueue("ledger")
    consume()
    store_for().reset(Delivery.objects.using("default"))
    consume()
    assert (refreshed(result).return_value, booked()) == (False, [0])
    assert ProcessedMessage.objects.count() == 1


def test_a_task_that_already_has_a_delivery_can_be_replaced_and_cancelled():
    first = enqueue_with_key(tasks.book, Replace("k"), "ledger", 1).result
    Relay().drain()
    second = enqueue_with_key(tasks.book, Replace("k"), "ledger", 2)
    third = tasks.book.enqueue("ledger", 3)
    Relay().drain()
    with transaction.atomic():
        assert cancel(third.id) is Cancellation.CANCELLED
    consume()
    assert (second.outcome, booked()) == (KeyOutcome.REPLACED, [2])
    assert (refreshed(first).status, refreshed(third).status) == (FAILED, FAILED)
    assert cancel(second.result.id) is Cancellation.TOO_LATE


def test_a_relay_for_tasks_runs_the_deliveries_that_it_creates():
    tasks.book.enqueue("ledger", 1)
    call_command("outbox_relay", "--tasks", "--once")
    assert booked() == [1]
    with running("--tasks", command="outbox_relay"):
        tasks.book.enqueue("ledger", 2)
        wait_until(lambda: booked() == [1, 2], "the task has run")


@pytest.mark.parametrize("publishers", [SETTINGS["PUBLISHERS"], LOCAL])
def test_a_task_that_stores_data_for_an_erased_person_fails_once(publishers, outbox_settings):
    outbox_settings(PUBLISHERS=publishers)
    result = store_for_erased.enqueue()
    Relay().drain() if publishers is LOCAL else consume()
    assert (refreshed(result).status, result.attempts, booked()) == (FAILED, 1, [])
    row = OutboxMessage.objects.get() if publishers is LOCAL else Delivery.objects.get()
    assert (row.status, row.last_cause) == ("dead", "erased")


def test_the_page_of_a_task_shows_its_failure():
    tasks.book_and_fail.enqueue("ledger")
    row = OutboxMessage.objects.get()
    for expected in ("retrying", "dead"):
        make_due()
        consume()
        assert story(row)["consumer django-tasks"] == expected
    assert "<code>django_tasks/tasks.py:" in page_of(row)
    assert "Refused: ledger" in page_of(row, revealed=True)


hangs, goes_on = threading.Event(), threading.Event()


@task
def hang():
    hangs.set()
    goes_on.wait(PATIENCE)


def test_a_relay_is_not_alive_while_a_task_exceeds_the_consumer_timeout(
    outbox_settings, monkeypatch, tmp_path
):
    hangs.clear()
    goes_on.clear()
    monkeypatch.setattr("django_outbox.relay.health.TOUCH_INTERVAL", 0)
    outbox_settings(CONSUMERS={"CONSUMER_TIMEOUT": 0.2})
    alive = tmp_path / "alive"
    with running("--tasks", "--liveness-file", str(alive), command="outbox_relay"):
        wait_until(alive.exists, "the relay runs")
        hang.enqueue()
        wait_for(hangs, "the task runs")
        try:
            wait_until(lambda: time.time() - alive.stat().st_mtime > 0.5, "it is old", patience=10)
        finally:
            goes_on.set()
        alive.unlink()
        wait_until(alive.exists, "it is updated again")


@on_every_database
def test_long_numbers_in_a_tasks_arguments_and_result_are_unchanged():
    numbers = [20 * 10**18 + 1, 0.9999999999999999, 0.21291890726713458]
    result = take_first.enqueue([numbers])
    consume()
    assert refreshed(result).return_value == numbers


@pytest.mark.parametrize(
    "newer",
    [
        {"task": f"{tasks.__name__}.added_later"},
        {"task": "tests.added_later.tasks.book"},
        {"backend": "added_later"},
        {"queue_name": "added_later"},
    ],
)
def test_a_task_that_only_newer_code_knows_waits_without_an_attempt(newer, settings):
    settings.TASKS = {"default": {**settings.TASKS["default"], "QUEUES": ["default"]}}
    result = tasks.book.enqueue("ledger", 7)
    known = OutboxMessage.objects.get().payload
    OutboxMessage.objects.update(payload=known | newer)
    for _ in range(3):
        consume()
        make_due()
    assert list(Delivery.objects.values_list("status", "attempts")) == [("pending", 0)]
    assert not TaskRun.objects.exists()

    OutboxMessage.objects.update(payload=known)
    consume()
    assert (refreshed(result).status, result.attempts, result.errors) == (SUCCESSFUL, 1, [])


@on_every_database
@pytest.mark.parametrize("earlier_attempts", [0, 1])
def test_a_worker_that_lost_its_lease_does_not_overwrite_a_final_result(
    monkeypatch, earlier_attempts
):
    result, start, final = take_first.enqueue([]), DatabaseSource.start, []
    for _ in range(earlier_attempts):
        consume(), make_due()

    def start_and_freeze(source, items):
        start(source, items)
        monkeypatch.setattr(DatabaseSource, "start", start)
        Delivery.objects.update(lease_expires_at=timezone.now() - timedelta(hours=1))
        elsewhere(consume).result()
        final.append(TaskRun.objects.values().get())

    monkeypatch.setattr(DatabaseSource, "start", start_and_freeze)
    consume()
    assert list(TaskRun.objects.values()) == final
    assert refreshed(result).status == FAILED
    assert result.finished_at is not None


def test_a_restored_task_that_fails_again_waits_for_its_retry():
    result = take_first.enqueue([])
    consume(), make_due(), consume()
    call_command("outbox_discard", "--consumer=django-tasks", "--id", result.id, "--reason=test")
    call_command("outbox_replay", "--id", result.id)
    consume()
    assert (refreshed(result).status, len(result.errors)) == (FAILED, 2)
    call_command("outbox_requeue", "--status=discarded", "--id", result.id)
    consume()
    assert (refreshed(result).status, len(result.errors)) == (READY, 3)


@pytest.mark.parametrize(("ids", "error"), [("ABA", "has been sent since"), ("AA", "payload")])
def test_a_task_cannot_drop_a_corrected_reply(ids, error):
    REPLIES[:] = zip(ids, "ABA", strict=False)
    result = reply.enqueue()
    consume()
    for _ in ids[1:]:
        assert Delivery.objects.done().exists()
        call_command("outbox_replay", f"--id={result.id}", "--consumer=django-tasks", "--force")
        consume()
    assert error in Delivery.objects.dead().get().last_error
