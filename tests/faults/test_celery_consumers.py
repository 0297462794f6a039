"""Celery tasks as consumers on bad days: a real worker with two processes, broker and database."""

from __future__ import annotations

import json
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from typing import Any

import pika
import pytest

from django_outbox import Message
from django_outbox.brokers.celery.events.format import ARGS_REPR
from django_outbox.brokers.rabbitmq.subscription import Subscription
from django_outbox.consumers.crashes import PROCESS_ENDED
from django_outbox.databases import Database
from django_outbox.models import OutboxMessage, ProcessedMessage
from tests.support.databases import on_postgresql_and_mysql
from tests.support.messages import received
from tests.support.plants import Plant, plant, reason_of
from tests.support.proxy import TcpProxy
from tests.support.rabbitmq import Broker
from tests.support.threads import wait_until
from tests.support.workers import Process, Workers, workers
from tests.testapp.models import Balance, LedgerEntry

__all__ = ["plant", "workers"]

BOOK = "ledger.book"


def order(**payload: Any) -> Message:
    return received(body=json.dumps(payload))


def start(workers: Workers, plant: Plant, *arguments: str, **more: Any) -> Process:
    Balance.objects.get_or_create(account="sales")
    return workers.celery(plant.outbox, plant.broker.url, plant.queue, *arguments, **more)


def booked(message: Message) -> int:
    return LedgerEntry.objects.filter(reference=str(message.id)).count()


def attempts(workers: Workers, message: Message) -> list[int]:
    return [entry["attempt"] for entry in workers.diary.entries("handling", message.id)]


def hand_over_in_vain(plant: Plant, count: int) -> None:
    """Deliver what is queued three times, as to workers that are stopped before they come to it."""
    for _ in range(3):
        subscription = Subscription(plant.connection, [plant.queue], prefetch=10)
        assert subscription.take(1, timeout=60)
        wait_until(lambda: plant.broker.count(plant.queue) == 0, "all are handed over")
        subscription.close()
        wait_until(lambda: plant.broker.count(plant.queue) == count, "all are back")


def wait_for_ends(worker: Process, count: int) -> None:
    """Until that many deliveries came to an end: a stopped worker gives back what it has not begun."""
    wait_until(
        lambda: worker.text.count(" succeeded in ") >= count,
        f"{count} deliveries are done",
        every=0.05,
    )


@on_postgresql_and_mysql
@pytest.mark.deep_on("mysql", "sqlite")
def test_an_event_takes_effect_once_and_a_stopped_worker_leaves_nothing_behind(
    database: Database, plant: Plant, workers: Workers
) -> None:
    messages = [order(amount=n) for n in range(20)]
    worker = start(workers, plant)
    for message in [*messages, *messages]:
        plant.call(message, BOOK)
    wait_for_ends(worker, 40)
    assert worker.stop() == 0
    assert plant.is_empty()
    assert LedgerEntry.objects.count() == ProcessedMessage.objects.count() == 20
    assert Balance.objects.get().amount == sum(range(20))
    assert set(ProcessedMessage.objects.values_list("consumer", flat=True)) == {BOOK}


def test_a_task_that_raises_is_tried_again_and_in_the_end_dead_lettered(
    database: Database, plant: Plant, workers: Workers
) -> None:
    passing, failing = (
        order(do="raise", until=3, name="Lovelace"),
        order(do="raise", name="Lovelace"),
    )
    good = order()
    worker = start(workers, plant)
    for message in (failing, passing, good):
        plant.call(message, BOOK)
    plant.wait_for_dead(1)
    workers.diary.wait_for("handled", passing.id)
    workers.diary.wait_for("handled", good.id)
    assert attempts(workers, passing) == attempts(workers, failing) == [1, 2, 3]
    [(dead, body)] = plant.dead_letters()
    assert dead.headers["id"] == str(failing.id)
    assert json.loads(body)[0][0]["data"]["name"] == "Lovelace"
    assert reason_of(dead) == "ValueError, attempt 3 of 3"
    assert dead.headers["argsrepr"] == ARGS_REPR
    assert dead.headers["x-outbox-queue"] == plant.queue
    worker.wait_for_line(f"'{failing.id}' will not be retried: ValueError, attempt 3 of 3")
    assert "Lovelace" not in worker.text
    assert booked(passing) == booked(good) == 1
    assert booked(failing) == 0
    assert ProcessedMessage.objects.count() == 2


def test_details_of_an_error_are_logged_and_stay_out_of_the_headers(database, plant, workers):
    outbox = {**plant.outbox, "SHOW_ERROR_DETAILS": True}
    worker = workers.celery(outbox, plant.broker.url, plant.queue)
    plant.call(order(do="raise", name="Lovelace"), BOOK)
    plant.wait_for_dead(1)
    [(dead, _)] = plant.dead_letters()
    worker.wait_for_line("ValueError: Lovelace")
    assert "Lovelace" not in str(dead.headers)


@pytest.mark.full
def test_retries_do_not_wait_in_the_workers_memory(
    database: Database, plant: Plant, workers: Workers
) -> None:
    """With a quorum queue the prefetch is fixed: as many waiting messages would stop everything."""
    plant.settings["QUEUES"][plant.queue]["RETRY_DELAYS"] = [1]
    failing = [order(do="raise", until=2) for _ in range(20)]
    start(workers, plant, "--concurrency", "1", "--prefetch-multiplier", "1")
    for message in failing:
        plant.call(message, BOOK)
    good = order()
    plant.call(good, BOOK)
    workers.diary.wait_for("handled", good.id)
    for message in failing:
        workers.diary.wait_for("handled", message.id)
    assert plant.broker.count(plant.dead_letter_queue) == 0


@pytest.mark.full
@pytest.mark.parametrize(
    ("given", "left"), [({"countdown": 100}, 40_000), ({"countdown": None}, 120_000)]
)
def test_the_wait_that_a_task_asks_for_is_kept_however_long(
    database: Database, rabbitmq: Broker, workers: Workers, given: dict[str, Any], left: int
) -> None:
    """Cut short, its retries would be used up early. Without a countdown Celery has 180 seconds."""
    plant = Plant(rabbitmq, RETRY_DELAYS=[60])
    waiting = f"{plant.queue}.retry.60s"
    message = order(**given)
    try:
        worker = start(workers, plant)
        plant.call(message, "ledger.own_retry")
        wait_until(lambda: rabbitmq.count(waiting) == 1, "it waits")
        worker.wait_for_line("retry: Retry in 1")
        [(properties, body)] = rabbitmq.take(waiting)
        assert properties.headers["x-outbox-still-to-wait"] == left
        plant.send_to_queue(
            body,
            pika.BasicProperties(
                headers={**properties.headers, "x-outbox-still-to-wait": 10_000},
                content_type=properties.content_type,
                content_encoding=properties.content_encoding,
            ),
        )
        wait_until(lambda: rabbitmq.count(waiting) == 1, "it waits for the rest")
        [(properties, _)] = rabbitmq.take(waiting)
        assert properties.expiration == "10000"
        assert "x-outbox-still-to-wait" not in properties.headers
        assert properties.headers["retries"] == 1
        assert attempts(workers, message) == [1]
    finally:
        plant.remove()


@pytest.mark.full
def test_a_retry_that_the_broker_does_not_take_is_sent_later_and_tells_no_values(
    database: Database, plant: Plant, workers: Workers
) -> None:
    failing = order(do="raise", name="Lovelace")
    worker = start(workers, plant)
    plant.broker.channel.queue_delete(f"{plant.queue}.retry.1s")
    plant.call(failing, "ledger.autoretry")
    worker.wait_for_line("sent again: amqp.exceptions.ChannelError")
    workers.diary.wait_for("handling", failing.id, times=2)
    worker.stop()
    assert "Lovelace" not in worker.text


def test_a_message_that_waits_shows_nothing_of_its_payload_in_its_headers(
    database: Database, rabbitmq: Broker, workers: Workers
) -> None:
    """Celery would write the arguments into them, for its log and its monitors."""
    plant = Plant(rabbitmq, RETRY_DELAYS=[60])
    try:
        outbox = {**plant.outbox, "CONSUMERS": {"BACKOFF_BASE": 60, "BACKOFF_CAP": 60}}
        workers.celery(outbox, rabbitmq.url, plant.queue)
        for _ in range(5):
            plant.call(order(do="raise", name="Lovelace"), BOOK)
        waiting = f"{plant.queue}.retry.60s"
        # The wait is random from nothing: one or two of them may be back already.
        wait_until(lambda: rabbitmq.count(waiting) >= 3, "they wait")
        for properties, body in rabbitmq.take(waiting):
            assert b"Lovelace" in body
            assert "Lovelace" not in str(properties)
            assert properties.headers["argsrepr"] == ARGS_REPR
    finally:
        plant.remove()


@pytest.mark.full
def test_celerys_own_ways_to_retry_end_where_they_say(
    database: Database, plant: Plant, workers: Workers
) -> None:
    by_autoretry, by_retry, passing = (
        order(do="raise", name="Lovelace"),
        order(name="Lovelace"),
        order(until=1),
    )
    worker = start(workers, plant)
    plant.call(by_autoretry, "ledger.autoretry")
    plant.call(by_retry, "ledger.own_retry")
    plant.call(passing, "ledger.own_retry")
    dead = plant.dead_letters(at_least=2)
    assert {each.headers["id"] for each, _ in dead} == {str(by_autoretry.id), str(by_retry.id)}
    assert attempts(workers, by_autoretry) == [1, 2]
    assert attempts(workers, by_retry) == [1, 2, 3]
    workers.diary.wait_for("handling", passing.id, times=2)
    wait_until(
        lambda: ProcessedMessage.objects.filter(message_id=passing.id).exists(), "it is processed"
    )
    worker.wait_for_line(f"'{by_retry.id}' will not be retried")
    # Celery's own error for the end of retries has the arguments in its text.
    assert "no retries" in worker.text
    assert "retry: Retry in" in worker.text
    assert "Lovelace" not in worker.text, "nor the text of the error for which it was retried"


@pytest.mark.full
def test_a_message_that_was_only_fetched_has_all_its_attempts(
    database: Database, plant: Plant, workers: Workers
) -> None:
    failing = order(do="raise")
    plant.call(failing, BOOK)
    hand_over_in_vain(plant, 1)
    start(workers, plant)
    plant.wait_for_dead(1)
    assert len(attempts(workers, failing)) == 3


@pytest.mark.full
@pytest.mark.parametrize("task", [BOOK, "ledger.autoretry"])
def test_a_task_may_reject_or_postpone_its_message(
    database: Database, plant: Plant, workers: Workers, task: str
) -> None:
    rejected, postponed, other = order(do="reject"), order(do="postpone"), order()
    worker = start(workers, plant)
    in_an_hour = datetime.now(UTC) + timedelta(hours=1)
    plant.call(rejected, task, expires=in_an_hour.isoformat())
    plant.call(postponed, task)
    plant.call(other, "ledger.picky")
    dead = plant.dead_letters(at_least=2)
    assert {each.headers["id"] for each, _ in dead} == {str(rejected.id), str(other.id)}
    assert [each.expiration for each, _ in dead] == [None, None], "it would not stay"
    worker.wait_for_line("retried: its account is closed")
    worker.wait_for_line("retried: the task")
    workers.diary.wait_for("handling", postponed.id, times=5)
    assert set(attempts(workers, postponed)) == {1}
    assert attempts(workers, rejected) == [1]


@pytest.mark.full
def test_what_a_task_enqueues_carries_the_chain_on_and_names_its_cause(
    database: Database, plant: Plant, workers: Workers
) -> None:
    chained = replace(order(do="enqueue"), correlation_id="chain-1", causation_id="cause-1")
    first = order(do="enqueue")
    start(workers, plant)
    for message in (chained, first):
        plant.call(message, BOOK)
    wait_until(lambda: OutboxMessage.objects.count() == 2, "both handlers have committed")
    by_cause = dict(OutboxMessage.objects.values_list("causation_id", "correlation_id"))
    assert by_cause == {str(chained.id): "chain-1", str(first.id): str(first.id)}


@on_postgresql_and_mysql
@pytest.mark.deep_on("mysql", "sqlite")
def test_two_processes_get_the_same_message_and_it_is_handled_once(
    database: Database, plant: Plant, workers: Workers
) -> None:
    message, second = order(do="sleep", seconds=0.2), order(do="raise", until=2)
    worker = start(workers, plant)
    for each in (message, message, second, second):
        plant.call(each, BOOK)
    workers.diary.wait_for("handled", message.id)
    workers.diary.wait_for("handled", second.id)
    wait_until(plant.is_empty, "nothing waits")
    assert worker.stop() == 0
    assert booked(message) == booked(second) == 1
    assert len(workers.diary.entries("handled", message.id)) == 1


@pytest.mark.deep
def test_a_worker_that_fetches_more_than_it_can_handle_in_time_says_what_to_set(
    database: Database, plant: Plant, workers: Workers
) -> None:
    outbox = {**plant.outbox, "CONSUMERS": {"CONSUMER_TIMEOUT": 2}}
    for fetched, is_too_much in ((6, True), (1, False)):
        message = order(do="sleep", seconds=0.5)
        given = ("--concurrency", "1", "--prefetch-multiplier", str(fetched))
        worker = workers.celery(outbox, plant.broker.url, plant.queue, *given)
        plant.call(message, BOOK)
        worker.wait_for_line("'handled'")
        assert worker.stop() == 0
        assert ("Set worker_prefetch_multiplier to 1." in worker.text) is is_too_much


@pytest.mark.full
def test_in_a_pool_of_threads_a_handler_that_exits_is_tried_again(
    database: Database, plant: Plant, workers: Workers
) -> None:
    message = order(do="exit", until=2)
    start(workers, plant, "--pool", "threads")
    plant.call(message, BOOK)
    workers.diary.wait_for("handled", message.id)
    assert attempts(workers, message) == [1, 2]


@pytest.mark.full_except("quorum")
@pytest.mark.parametrize("kind", ["quorum", "classic"])
def test_a_killed_process_costs_its_own_message_alone(
    database: Database, rabbitmq: Broker, workers: Workers, kind: str
) -> None:
    """It comes again, and in the end is set aside; its neighbours are handled at their first attempt."""
    plant = Plant(rabbitmq, TYPE=kind)
    poison, once = order(do="die"), order(do="die", until=2)
    neighbours = [order() for _ in range(10)]
    try:
        worker = start(workers, plant, CHILD_QUEUE_TYPE=kind)
        for message in [*neighbours[:5], poison, once, *neighbours[5:]]:
            plant.call(message, BOOK)
        [(dead, _)] = plant.dead_letters(at_least=1)
        assert dead.headers["id"] == str(poison.id)
        assert reason_of(dead) == f"{PROCESS_ENDED.reason}, attempt 3 of 3"
        # Nothing tells its first end from a restart of the worker.
        assert attempts(workers, poison) == [1, 1, 2, 3]
        for message in neighbours:
            workers.diary.wait_for("handled", message.id)
            assert attempts(workers, message) == [1]
        workers.diary.wait_for("handled", once.id)
        assert worker.is_alive
        assert worker.stop() == 0
        assert ProcessedMessage.objects.count() == len([*neighbours, once])
    finally:
        plant.remove()


@pytest.mark.full
def test_restarts_are_not_held_against_a_message_whose_process_ends_later(
    database: Database, plant: Plant, workers: Workers
) -> None:
    once, failing = order(do="die", until=2), order(do="raise")
    for message in (once, failing):
        plant.call(message, BOOK)
    hand_over_in_vain(plant, 2)
    start(workers, plant)
    [(dead, _)] = plant.dead_letters(at_least=1)
    assert dead.headers["id"] == str(failing.id)
    assert reason_of(dead) == "ValueError, attempt 3 of 3"
    assert attempts(workers, failing) == [1, 2, 3]
    workers.diary.wait_for("handled", once.id)
    assert attempts(workers, once) == [1, 2]


@pytest.mark.full
def test_an_outage_is_not_held_against_a_message_that_came_back(
    database: Database, plant: Plant, workers: Workers, tmp_path: Any
) -> None:
    gate, address = tmp_path / "gate", database.connection.settings_dict
    message = order(do="wait", file=str(gate))
    plant.call(message, BOOK)
    hand_over_in_vain(plant, 1)
    with TcpProxy(address["HOST"] or "127.0.0.1", int(address["PORT"] or 5432)) as proxy:
        worker = start(workers, plant, database={"HOST": "127.0.0.1", "PORT": str(proxy.port)})
        workers.diary.wait_for("handling", message.id)
        proxy.refuse()
        gate.touch()
        worker.wait_for_line("database was lost")
        proxy.accept()
        workers.diary.wait_for("handled", message.id)
        assert worker.stop() == 0
    assert set(attempts(workers, message)) == {1}
    assert ProcessedMessage.objects.count() == 1


@pytest.mark.full
def test_a_last_attempt_that_outlives_its_connection_takes_effect_and_is_not_dead_lettered(
    database: Database, plant: Plant, workers: Workers, tmp_path: Any
) -> None:
    gate = tmp_path / "gate"
    message = order(do="wait", file=str(gate))
    plant.call(message, BOOK, retries=2)
    hand_over_in_vain(plant, 1)
    with plant.broker.proxy() as proxy:
        workers.celery(plant.outbox, plant.broker.through(proxy), plant.queue)
        workers.diary.wait_for("handling", message.id)
        second = start(workers, plant)
        proxy.refuse()
        second.wait_for_line("still be processing")
        gate.touch()
        workers.diary.wait_for("handled", message.id)
        wait_until(plant.is_empty, "it is acknowledged")
    assert booked(message) == 1
    assert plant.broker.count(plant.dead_letter_queue) == 0


def test_killed_after_the_commit_it_is_a_duplicate(
    database: Database, plant: Plant, workers: Workers
) -> None:
    message = order(do="die after commit")
    worker = start(workers, plant)
    plant.call(message, BOOK)
    workers.diary.wait_for("committed", message.id)
    worker.wait_for_line("'duplicate'")
    assert worker.stop() == 0
    assert plant.is_empty()
    assert len(workers.diary.entries("handling", message.id)) == 1
    assert booked(message) == 1


@pytest.mark.full
def test_a_killed_process_loses_no_event_that_another_task_has_succeeded_with(
    database: Database, plant: Plant, workers: Workers, tmp_path: Any
) -> None:
    """Both calls have the event's id, under which Celery found a success: at the kill, and at the redelivery."""
    message = order(do="die", until=2)
    worker = start(workers, plant, CELERY_RESULT_BACKEND=f"file://{tmp_path}")
    plant.call(message, "ledger.class", retries=1)
    wait_for_ends(worker, 1)
    plant.call(message, BOOK)
    wait_until(lambda: booked(message) == 2, "both tasks have booked it")


def test_the_whole_worker_is_killed_and_the_next_one_goes_on(
    database: Database, plant: Plant, workers: Workers, tmp_path: Any
) -> None:
    gate = tmp_path / "gate"
    at_work, waiting = order(do="wait", file=str(gate)), [order() for _ in range(5)]
    worker = start(workers, plant)
    plant.call(at_work, BOOK)
    workers.diary.wait_for("handling", at_work.id)
    for message in waiting:
        plant.call(message, BOOK)
    worker.close()
    gate.touch()
    start(workers, plant)
    for message in (at_work, *waiting):
        workers.diary.wait_for("handled", message.id)
        wait_until(lambda message=message: booked(message) == 1, "it is committed")
    assert plant.broker.count(plant.dead_letter_queue) == 0


@pytest.mark.full
@pytest.mark.parametrize("kind", ["quorum", pytest.param("classic", marks=pytest.mark.deep)])
def test_time_limits_are_failed_attempts_and_come_to_an_end(
    database: Database, rabbitmq: Broker, workers: Workers, kind: str
) -> None:
    plant = Plant(rabbitmq, TYPE=kind)
    try:
        soft, hard = order(do="sleep", seconds=30), order(do="hang", seconds=30)
        once = order(do="hang", seconds=30, until=2)
        worker = start(workers, plant)
        # One after the other: both update one balance, and who waits for the other meets the soft limit there.
        plant.call(soft, "ledger.book_in_time", timelimit=[60, 4])
        worker.wait_for_line("retried: billiard.exceptions.SoftTimeLimitExceeded, attempt 2 of 2")
        plant.call(hard, "ledger.book_in_time")
        dead = plant.dead_letters(at_least=2)
        assert {each.headers["id"] for each, _ in dead} == {str(soft.id), str(hard.id)}
        assert attempts(workers, soft) == [1, 2]
        assert attempts(workers, hard) == [1, 1, 2]
        reasons = {each.headers["id"]: reason_of(each) for each, _ in dead}
        assert reasons[str(hard.id)] == f"{PROCESS_ENDED.reason}, attempt 2 of 2"
        plant.call(once, "ledger.book_in_time")
        workers.diary.wait_for("handled", once.id)
        assert not LedgerEntry.objects.exclude(reference=str(once.id)).exists()
    finally:
        plant.remove()


@pytest.mark.full
def test_while_the_database_is_away_tasks_wait_and_then_all_are_handled(
    database: Database, plant: Plant, workers: Workers
) -> None:
    address = database.connection.settings_dict
    messages = [order(amount=1) for _ in range(20)]
    with TcpProxy(address["HOST"] or "127.0.0.1", int(address["PORT"] or 5432)) as proxy:
        worker = start(workers, plant, database={"HOST": "127.0.0.1", "PORT": str(proxy.port)})
        plant.call(messages[0], BOOK)
        workers.diary.wait_for("handled", messages[0].id)
        proxy.refuse()
        for message in messages[1:]:
            plant.call(message, BOOK)
        worker.wait_for_line("database was lost")
        assert plant.broker.count(plant.dead_letter_queue) == 0
        proxy.accept()
        for message in messages:
            workers.diary.wait_for("handled", message.id)
        assert worker.stop() == 0
    assert LedgerEntry.objects.count() == Balance.objects.get().amount == 20
    assert plant.is_empty()
    assert {entry["attempt"] for entry in workers.diary.entries("handling")} == {1}


@pytest.mark.full
def test_an_outage_of_the_database_is_not_held_against_a_task_with_a_time_limit(
    database: Database, plant: Plant, workers: Workers
) -> None:
    address = database.connection.settings_dict
    message = order()
    with TcpProxy(address["HOST"] or "127.0.0.1", int(address["PORT"] or 5432)) as proxy:
        worker = start(workers, plant, database={"HOST": "127.0.0.1", "PORT": str(proxy.port)})
        proxy.refuse()
        plant.call(message, BOOK, timelimit=[10, None])
        worker.wait_for_line(f"message '{message.id}' will be retried in")
        proxy.accept()
        workers.diary.wait_for("handled", message.id)
        assert worker.stop() == 0
    assert "time limit" not in worker.text
