"""Django's own tasks as rows of the outbox: which become one, who runs them, and how often."""

from __future__ import annotations

import json
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest
from asgiref.sync import async_to_sync
from django.apps import apps
from django.core.checks import run_checks
from django.core.management import call_command
from django.db import connection, transaction
from django.utils import timezone

from django_outbox import Message
from django_outbox.consumers.registry import consumer_named, is_registered, isolated_registry
from django_outbox.exceptions import (
    ImproperlyConfiguredOutbox,
    InvalidPayload,
    MessageTooLarge,
    NoRoute,
)
from django_outbox.models import OutboxMessage
from django_outbox.publishers.locmem import LocMemPublisher
from django_outbox.testing import Outbox
from tests.integration.django_tasks import tasks
from tests.integration.django_tasks.tasks import FAILED, READY, SUCCESSFUL
from tests.support.databases import on_every_database
from tests.support.journeys import consume, relay_all
from tests.support.plants import Plant, plant
from tests.support.tasks import (
    DUMMY,
    InvalidTask,
    TaskResultDoesNotExist,
    default_task_backend,
    task,
)
from tests.support.threads import Worker
from tests.support.workers import Process, Workers, workers
from tests.testapp.models import LedgerEntry

__all__ = ["plant", "workers"]

pytestmark = pytest.mark.usefixtures("project")


def booked() -> list[str]:
    return sorted(LedgerEntry.objects.values_list("account", flat=True))


# What becomes a row.


@on_every_database
def test_a_task_commits_with_its_caller_and_runs_after_that(database):
    with transaction.atomic():
        result = tasks.book.enqueue("ledger", amount=3)
        assert booked() == []
    relay_all()
    assert booked() == ["ledger"]
    result.refresh()
    assert (result.status, result.return_value, result.attempts) == (SUCCESSFUL, 1, 1)
    assert result.enqueued_at <= result.started_at <= result.finished_at
    assert result.last_attempted_at == result.started_at


def test_a_rolled_back_transaction_leaves_no_task():
    with transaction.atomic():
        result = tasks.book.enqueue("ledger")
        transaction.set_rollback(True)
    with pytest.raises(TaskResultDoesNotExist):
        tasks.book.get_result(result.id)
    assert relay_all().claimed == 0


def test_a_task_can_be_enqueued_outside_of_a_transaction():
    tasks.book.enqueue("ledger")
    with transaction.atomic():
        transaction.on_commit(lambda: tasks.book.enqueue("ledger"))
    assert relay_all().published == 2


def test_async_code_enqueues_in_the_transaction_that_it_is_called_in():
    with transaction.atomic():
        async_to_sync(tasks.book.aenqueue)("ledger")
        transaction.set_rollback(True)
    assert OutboxMessage.objects.count() == 0


def test_a_task_does_not_run_before_run_after():
    later = timezone.now() + timedelta(hours=1)
    result = tasks.book.using(run_after=later).enqueue("ledger")
    assert relay_all().claimed == 0
    assert result.task.run_after == later
    assert OutboxMessage.objects.get().available_at == later
    Outbox().make_due()
    relay_all()
    assert booked() == ["ledger"]
    assert tasks.book.get_result(result.id).task == result.task


def test_run_after_works_with_use_tz_off(settings):
    settings.USE_TZ = False
    later = datetime.now() + timedelta(hours=1)  # noqa: DTZ005 - as such projects have it
    result = tasks.book.using(run_after=later).enqueue("ledger")
    assert tasks.book.get_result(result.id) == result
    assert relay_all().claimed == 0


def test_the_queue_is_part_of_the_topic_so_that_workers_can_choose():
    tasks.book.using(queue_name="slow reports").enqueue("ledger")
    tasks.book.enqueue("ledger")
    path = "tests.integration.django_tasks.tasks.book"
    topics = [*OutboxMessage.objects.order_by("id").values_list("topic", flat=True)]
    assert topics == [f"django-task.slow.reports.{path}", f"django-task.default.{path}"]


def test_tasks_need_no_event_type(outbox_settings):
    outbox_settings(REQUIRE_EVENT_TYPES=True)
    tasks.book.enqueue("ledger")
    assert relay_all().published == 1


# What does not.


@pytest.mark.parametrize(
    ("argument", "error"),
    [
        (datetime(2027, 1, 1, tzinfo=UTC), TypeError),
        (b"\xff", ValueError),
        (float("nan"), InvalidPayload),
        ("\0", InvalidPayload),
        ({1: "one"}, InvalidPayload),
        ([[[[0] * 1000] * 1000] * 1000] * 1000, MessageTooLarge),
    ],
    ids=["a date", "bytes", "no number", "NUL", "a key", "huge"],
)
def test_arguments_that_are_not_json_are_refused_without_breaking_the_transaction(argument, error):
    with transaction.atomic():
        with pytest.raises(error):
            tasks.book.enqueue(argument)
        tasks.book.enqueue("ledger")
    assert OutboxMessage.objects.count() == 1


def test_a_task_that_workers_would_not_find_is_refused():
    with pytest.raises(InvalidTask, match="@task"):
        tasks.renamed.enqueue()
    assert OutboxMessage.objects.count() == 0


def test_an_unknown_queue_is_refused(settings):
    other = tasks.book.using(queue_name="other")
    settings.TASKS = {"default": {**settings.TASKS["default"], "QUEUES": ["default"]}}
    with pytest.raises(InvalidTask, match="other"):
        other.enqueue("ledger")


def test_a_task_that_no_route_sends_is_refused(outbox_settings):
    outbox_settings(ROUTES=[("invoice.#", {})])
    with pytest.raises(NoRoute):
        tasks.book.enqueue("ledger")


def test_a_misspelt_seal_option_is_refused_and_no_task_is_stored_in_plaintext(project):
    project(SEALED=True)
    with pytest.raises(ImproperlyConfiguredOutbox, match=r"\['SEALED'\].*Did you mean 'SEAL'"):
        tasks.book.enqueue("ledger")
    assert OutboxMessage.objects.count() == 0


# How it runs.


def test_the_task_consumer_is_registered_only_if_the_settings_name_our_backend(settings):
    with isolated_registry():
        apps.get_app_config("django_outbox").ready()
        assert is_registered("django-tasks")
    settings.TASKS = {"default": {"BACKEND": DUMMY}}
    with isolated_registry():
        apps.get_app_config("django_outbox").ready()
        assert not is_registered("django-tasks")


@on_every_database
def test_a_task_that_fails_writes_nothing_and_is_tried_again(database, outbox_settings):
    outbox_settings(MAX_ATTEMPTS=2, BACKOFF_BASE=60)
    result = tasks.book_and_fail.enqueue("ledger")
    statuses = []
    for _ in range(2):
        relay_all()
        result.refresh()
        statuses.append((result.status, result.attempts, len(result.errors), result.is_finished))
        Outbox().make_due()
    assert statuses == [(READY, 1, 1, False), (FAILED, 2, 2, True)]
    assert booked() == []
    assert OutboxMessage.objects.get().status == "dead"


def test_an_async_task_writes_in_the_transaction_as_well(outbox_settings):
    tasks.book_async.enqueue("ledger")
    outbox = Outbox()
    outbox.drain(failing_first=True)  # rolls back what was written first
    assert booked() == ["ledger"]


def test_a_simulated_crash_repeats_the_writes_of_a_task_without_a_transaction():
    result = tasks.charge.enqueue("card")
    Outbox().drain(failing_first=True)
    result.refresh()
    assert (booked(), result.return_value) == (["card", "card"], False)


def test_a_redelivered_message_runs_its_task_once():
    tasks.book.enqueue("ledger")
    tasks.charge.enqueue("card")
    Outbox().drain(twice=True)
    assert booked() == ["card", "ledger"]


def test_relays_for_tasks_run_the_highest_priority_first():
    results = [tasks.book.using(priority=n).enqueue(str(n)) for n in (-100, 0, 100, 3)]
    call_command("outbox_relay", "--once", "--tasks")
    ran = [*LedgerEntry.objects.order_by("pk").values_list("account", flat=True)]
    assert ran == ["100", "3", "0", "-100"]
    assert tasks.book.get_result(results[0].id).task.priority == -100


def test_a_priority_stays_valid_after_a_move_to_a_broker(settings):
    waiting = tasks.book.using(priority=3).enqueue("before")
    settings.OUTBOX = {"PUBLISHERS": {"default": {"BACKEND": "project.Publisher"}}}
    assert not default_task_backend.supports_priority
    assert task(priority=5)(tasks.book.func).priority == 5
    tasks.book.using(priority=3).enqueue("after")
    with pytest.raises(InvalidTask, match="priority"):
        tasks.book.using(priority=101)
    assert tasks.book.get_result(waiting.id).task.priority == 3
    Outbox().drain()
    assert booked() == ["after", "before"]


def test_a_priority_is_accepted_with_the_in_memory_publisher(settings):
    backend = f"{LocMemPublisher.__module__}.{LocMemPublisher.__name__}"
    settings.OUTBOX = {"PUBLISHERS": {"default": {"BACKEND": backend}}}
    assert tasks.book.using(priority=3).enqueue("ledger").task.priority == 3


def test_a_relay_for_tasks_runs_only_the_tasks_of_its_queues():
    tasks.book.using(queue_name="urgent").enqueue("urgent")
    tasks.book.enqueue("default")
    call_command("outbox_relay", "--once", "--tasks", "urgent")
    assert booked() == ["urgent"]
    call_command("outbox_relay", "--once", "--tasks")
    assert booked() == ["default", "urgent"]


def test_a_non_atomic_task_runs_outside_of_a_transaction():
    result = tasks.charge.enqueue("card")
    relay_all()
    result.refresh()
    assert result.return_value is False


def test_a_non_atomic_task_is_not_repeated_if_its_result_cannot_be_stored():
    result = tasks.charge_and_return_an_object.enqueue("card")
    assert relay_all().published == 1
    result.refresh()
    assert (result.status, result.errors[0].exception_class) == (FAILED, TypeError)
    assert booked() == ["card"]


def test_concurrent_workers_that_get_the_same_task_message_run_it_once():
    tasks.book.enqueue("ledger")
    (row,) = OutboxMessage.objects.all()
    message = Message(id=row.message_id, topic=row.topic, body=connection_text(row))
    run = consumer_named("django-tasks").handler
    workers = [Worker(run, message) for _ in range(4)]
    for worker in workers:
        try:
            worker.result()
        except Exception as error:  # one of them may be told to come again
            assert type(error).__name__ == "MessageInProgress"  # noqa: PT017
    assert booked() == ["ledger"]
    assert default_task_backend.get_result(str(row.message_id)).status == SUCCESSFUL


def connection_text(row: OutboxMessage) -> str:
    """The payload as a relay reads it."""
    with connection.cursor() as cursor:
        cursor.execute("SELECT payload FROM django_outbox_outboxmessage WHERE id = %s", [row.pk])
        text: Any = cursor.fetchone()[0]
    return str(text)


def test_a_task_published_to_rabbitmq_is_run_by_a_worker_of_that_queue(plant: Plant, settings):
    settings.OUTBOX = plant.outbox
    result = tasks.describe.enqueue(key="value")
    assert relay_all().published == 1
    assert tasks.describe.get_result(result.id) == result
    consume(plant, consumer_named("django-tasks"))
    result.refresh()
    assert result.return_value == {"id": result.id, "attempt": 1, "key": "value"}


@pytest.mark.slow
def test_a_queue_only_for_tasks_needs_no_partitions(plant: Plant, settings):
    options = {"CONSUMERS": ["django-tasks"], "RETRY_DELAYS": [1]}
    topology = plant.settings | {"QUEUES": {plant.queue: options}}
    settings.OUTBOX = plant.outbox | {"TOPOLOGY": topology}
    assert "django_outbox.E225" not in [each.id for each in run_checks(tags=["django_outbox"])]
    result = tasks.describe.enqueue(key="value")
    relay_all()
    call_command("outbox_consume", "--queue", plant.queue, "--once", verbosity=0)
    result.refresh()
    assert result.status == SUCCESSFUL


def test_a_task_that_a_worker_dead_letters_has_the_status_failed(plant: Plant, settings):
    settings.OUTBOX = {**plant.outbox, "CONSUMERS": {"MAX_ATTEMPTS": 1}}
    result = tasks.book_and_fail.enqueue("ledger")
    relay_all()
    consume(plant, consumer_named("django-tasks"))
    plant.wait_for_dead(1)
    result.refresh()
    assert (result.status, len(result.errors)) == (FAILED, 1)


def test_a_task_dead_lettered_before_the_relay_marks_it_as_published_has_the_status_failed(
    plant: Plant, settings
):
    settings.OUTBOX = plant.outbox
    result = tasks.reject.enqueue("ledger")
    (row,) = OutboxMessage.objects.all()
    plant.publish(Message(id=row.message_id, topic=row.topic, body=connection_text(row)))
    consume(plant, consumer_named("django-tasks"))
    relay_all()
    result.refresh()
    assert (result.status, len(result.errors)) == (FAILED, 1)


@pytest.mark.thorough
def test_a_task_that_kills_each_of_its_workers_has_failed_and_says_why(
    plant: Plant, settings, workers: Workers
):
    settings.OUTBOX = {**plant.outbox, "CONSUMERS": {"MAX_ATTEMPTS": 1, "CONSUMER_TIMEOUT": 1}}
    result = tasks.kill_the_worker.enqueue()
    relay_all()
    worker = start_worker(workers, settings, plant.queue)
    worker.restart_until(
        lambda: plant.broker.count(plant.dead_letter_queue) == 1, "the task is a dead letter"
    )
    result.refresh()
    assert (result.status, result.is_finished) == (FAILED, True)
    assert "process ended" in result.errors[0].traceback


def start_worker(workers: Workers, settings: Any, queue: str) -> Process:
    return workers.outbox_consume(
        settings.OUTBOX, "--queue", queue, CHILD_TASKS=json.dumps(settings.TASKS)
    )
