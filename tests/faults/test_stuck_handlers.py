"""Handlers that cannot be interrupted, in real processes."""

import json

import pytest
from django.db import transaction

from django_outbox import enqueue
from django_outbox.models import Delivery
from tests.faults.stuck_tasks import never_return
from tests.integration.django_tasks.conftest import project
from tests.support.databases import on_every_database, on_postgresql
from tests.support.deliveries import SETTINGS, states
from tests.support.messages import received
from tests.support.plants import Plant
from tests.support.threads import wait_until
from tests.support.workers import workers
from tests.testapp.models import LedgerEntry

__all__ = ["project", "workers"]
OUTBOX = {**SETTINGS, "LEASE": 2, "CONFIRM_TIMEOUT": 0.5, "SHUTDOWN_TIMEOUT": 1}


@pytest.fixture(autouse=True)
def _transport(database, outbox_settings):
    outbox_settings(**OUTBOX)


def order(topic="invoice.issued", count=1, **payload):
    with transaction.atomic():
        return [enqueue(topic, payload).message_id for _ in range(count)]


def start(workers, *arguments, **consumers):
    outbox = {**OUTBOX, "CONSUMERS": {"BACKOFF_BASE": 0.1, **consumers}}
    return workers.outbox_consume(outbox, "--relay", *arguments, CHILD_GRACE="0.7")


@on_every_database
def test_the_failure_is_recorded_and_the_process_exits(workers):
    order(do="never return")
    worker = start(workers, TIMEOUT=1.5)
    assert worker.wait() == 1
    delivery = Delivery.objects.get()
    assert (delivery.attempts, delivery.last_cause, delivery.is_running) == (1, "timed_out", False)
    assert "behaviour.py:" in delivery.last_error
    assert not LedgerEntry.objects.exists()


@pytest.mark.full
@on_postgresql
@pytest.mark.usefixtures("project")
def test_a_stuck_task_has_the_error_in_its_result(workers, settings, outbox_settings):
    outbox_settings(**OUTBOX)
    result = never_return.enqueue()
    child = {"CHILD_GRACE": "0.7", "CHILD_TASKS": json.dumps(settings.TASKS)}
    assert workers.outbox_consume(OUTBOX, "--relay", **child).wait() == 1
    result.refresh()
    assert (result.status, result.attempts) == ("FAILED", 1)
    assert [each.exception_class.__name__ for each in result.errors] == ["TimeLimitExceeded"]


@on_postgresql
def test_another_handler_loses_no_attempt(workers, tmp_path):
    order("patient.work", do="wait", file=str(tmp_path / "never"))
    worker = start(workers, "--concurrency=2", TIMEOUT=1.5)
    workers.diary.wait_for("handling")
    order(do="never return")
    assert worker.wait() == 1
    assert (states(), states("patient")) == ([("pending", 1)], [("pending", 0)])
    assert not Delivery.objects.filter(is_running=True).exists()


@on_postgresql
def test_under_a_supervisor_other_handlers_finish_and_the_stuck_one_ends_dead(workers, tmp_path):
    order("patient.work", do="wait", file=str(tmp_path / "go on"))
    supervisor = start(workers, "--processes=1", "--concurrency=2", TIMEOUT=1.5)
    workers.diary.wait_for("handling")
    order(do="never return")
    wait_until(lambda: states() == [("dead", 3)], "its attempts are used up")
    (tmp_path / "go on").touch()
    wait_until(lambda: states("patient") == [("done", 1)], "the other handler has finished")
    assert len(workers.diary.entries("handling")) == 4
    assert supervisor.stop() == 0


@on_postgresql
@pytest.mark.deep
def test_a_batch_that_is_stuck_is_tried_one_by_one(workers):
    order("bulk.work", do="never return")
    order("bulk.work", count=2)
    start(workers, "--processes=1", TIMEOUT=1.5)
    wait_until(lambda: states("bulk") == [("dead", 3), ("done", 1), ("done", 1)], "all have ended")


@pytest.mark.full
@on_postgresql
def test_a_process_that_a_handler_has_frozen_ends(workers):
    order(do="freeze")
    worker = start(workers, TIMEOUT=1.5)
    assert worker.wait() == 1
    assert "behaviour.py" in worker.text
    assert states() == [("pending", 1)]


@pytest.mark.full
@on_postgresql
def test_without_a_limit_a_handler_that_is_taken_over_uses_up_its_attempts(workers):
    order(do="sleep", seconds=600)
    start(workers, "--processes=1", "--concurrency=3", CONSUMER_TIMEOUT=0.5)
    wait_until(lambda: states() == [("dead", 3)], "its attempts are used up")
    order()
    workers.diary.wait_for("handled")
    assert LedgerEntry.objects.count() == 1


@pytest.mark.full
@on_postgresql
def test_a_last_attempt_that_is_taken_over_is_not_reported_as_a_crash(workers):
    order(do="sleep", seconds=600)
    outbox = {**OUTBOX, "CONSUMERS": {"CONSUMER_TIMEOUT": 0.5}}
    workers.outbox_consume(outbox, "--once").wait()  # It stores the consumers.
    assert workers.outbox_relay(outbox, "--once").wait() == 0
    Delivery.objects.update(attempts=2)
    workers.outbox_consume(outbox, "--processes=2")
    wait_until(lambda: states() == [("dead", 3)], "its attempts are used up")
    assert Delivery.objects.dead().get().last_cause == "timed_out"


@pytest.mark.full
@on_postgresql
def test_on_rabbitmq_interruptions_do_not_use_up_the_deliveries_of_prefetched_messages(
    workers, rabbitmq
):
    plant = Plant(rabbitmq, DELIVERY_LIMIT=3)
    try:
        for _ in range(6):
            plant.publish(received(body=json.dumps({"do": "sleep", "seconds": 600, "until": 2})))
        outbox = {**plant.outbox, "CONSUMERS": {"TIMEOUT": 0.5, "BACKOFF_BASE": 0.1}}
        workers.outbox_consume(outbox, f"--queue={plant.queue}", "--processes=1")

        def has_ended():
            dead = plant.broker.count(plant.dead_letter_queue)
            return dead or len(workers.diary.entries("handled")) == 6

        wait_until(has_ended, "all are handled, or one is dead", every=0.1)
        assert plant.dead_letters() == []
    finally:
        plant.remove()
    assert len({each["pid"] for each in workers.diary.entries("handling")}) > 6


@pytest.mark.full
@on_postgresql
def test_a_time_limit_above_consumer_timeout_keeps_the_lease(workers):
    order("patient.work", do="sleep", seconds=4)
    start(workers, "--concurrency=2", CONSUMER_TIMEOUT=0.5)
    wait_until(lambda: states("patient") == [("done", 1)], "it has finished")


@on_postgresql
@pytest.mark.parametrize("options", [{"RETRY_DELAYS": [1]}, {"PARTITIONS": 1}], ids=str)
@pytest.mark.deep
def test_on_rabbitmq_a_stuck_message_uses_up_its_attempts_and_no_other(
    workers, rabbitmq_node, options
):
    plant = Plant(rabbitmq_node.broker, **options)
    stuck, *others = (received(body=json.dumps({"do": do})) for do in ("never return", "", ""))
    try:
        for message in (stuck, *others):
            plant.publish(message)
        outbox = {**plant.outbox, "CONSUMERS": {"TIMEOUT": 1.5, "BACKOFF_BASE": 0.1}}
        workers.outbox_consume(outbox, f"--queue={plant.queue}", "--processes=1", CHILD_GRACE="0.7")
        wait_until(lambda: plant.broker.count(plant.dead_letter_queue), "it is dead-lettered")
        workers.diary.wait_for("handled", times=2)
        [(properties, _)] = plant.dead_letters()
    finally:
        plant.remove()
    assert properties.headers["x-outbox-cause"] == "timed_out"
    # A partition's first redelivery is not checked for an unfinished attempt.
    attempts = [each["attempt"] for each in workers.diary.entries("handling", stuck.id)]
    assert attempts == [1] * ("PARTITIONS" in options) + [1, 2, 3]
    assert [each["attempt"] for each in workers.diary.entries("handled")] == [1, 1]


@pytest.mark.full
@on_postgresql
def test_a_lone_thread_runs_on_and_is_reported(workers, tmp_path):
    order(do="wait", file=str(tmp_path / "go on"))
    worker = start(workers, CONSUMER_TIMEOUT=0.5)
    worker.wait_for_line("longer than CONSUMER_TIMEOUT")
    wait_until(Delivery.objects.not_leased().exists, "its lease has run out")
    (tmp_path / "go on").touch()
    wait_until(lambda: states() == [("done", 1)], "it has finished")
