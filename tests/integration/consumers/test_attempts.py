"""What a recorded attempt without a result means for the delivery that finds it."""

from __future__ import annotations

import threading
from datetime import timedelta

import pytest

from django_outbox import Message
from django_outbox.consumers import Consumer, Mode, Processed, process_once
from django_outbox.consumers.crashes import AttemptRecord
from django_outbox.consumers.policy import Failed, Failure
from django_outbox.databases import Database
from django_outbox.databases.clock import DatabaseNow
from django_outbox.exceptions import RejectMessage
from django_outbox.models import StartedAttempt
from django_outbox.operations.prune import prune
from tests.support.databases import on_every_database_and_mongodb, on_postgresql_and_mysql
from tests.support.messages import received
from tests.support.threads import Worker, wait_for

ENDED = Failed(Failure.RAISED, "its worker's process ended")


def ignore(message: Message) -> None:
    """A handler without an effect."""


def record_of(message: Message, *consumers: Consumer) -> AttemptRecord:
    return AttemptRecord(message, consumers, queue="ledger")


def leave_behind(record: AttemptRecord, attempt: int) -> None:
    """As a process does that ends in its attempt."""
    with pytest.raises(SystemExit), record.recorded(attempt):
        raise SystemExit


def test_the_record_of_an_attempt_is_deleted_when_the_attempt_returns_or_raises(
    database: Database,
) -> None:
    record = record_of(received(), Consumer(name="ledger", handler=ignore))
    with record.recorded(1):
        assert record.unfinished(3) is not None
    with pytest.raises(ValueError, match="no"), record.recorded(2):
        raise ValueError("no")
    assert record.unfinished(3) is None
    assert not StartedAttempt.objects.exists()


@on_every_database_and_mongodb
def test_an_attempt_that_crashed_its_process_counts_as_failed(database: Database) -> None:
    record = record_of(received(), Consumer(name="ledger", handler=ignore))
    leave_behind(record, 2)
    assert record.unfinished(3) == (2, ENDED)
    assert record.unfinished(3) is None


def test_an_attempt_that_crashed_its_process_after_the_commit_is_reported_as_a_duplicate(
    database: Database,
) -> None:
    message, ledger = received(), Consumer(name="ledger", handler=ignore)
    process_once(ledger, message)
    record = record_of(message, ledger)
    leave_behind(record, 3)
    assert record.unfinished(3) == (3, Processed.DUPLICATE)


@on_postgresql_and_mysql
@pytest.mark.thorough
def test_a_message_is_postponed_while_another_worker_runs_its_attempt(database: Database) -> None:
    handling, go_on = threading.Event(), threading.Event()

    def wait(message: Message) -> None:
        handling.set()
        wait_for(go_on, "the test lets it go on")

    message, ledger = received(), Consumer(name="ledger", handler=wait)
    record = record_of(message, ledger)

    def make_attempt() -> None:
        with record.recorded(3):
            process_once(ledger, message)

    worker = Worker(make_attempt)
    wait_for(handling, "the other worker handles it")
    try:
        found = record.unfinished(3)
    finally:
        go_on.set()
    worker.result()
    assert found is not None
    attempt, result = found
    assert (attempt, result.failure) == (3, Failure.POSTPONED)
    assert record.unfinished(3) is None


def test_in_seen_mode_an_unfinished_last_attempt_counts_as_crashed_after_the_brokers_timeout(
    database: Database,
) -> None:
    record = record_of(received(), Consumer(name="ledger", handler=ignore, mode=Mode.SEEN))
    leave_behind(record, 2)
    assert record.unfinished(3) == (2, ENDED), "it may run again: there is another attempt"
    leave_behind(record, 3)
    found = record.unfinished(3)
    assert found is not None
    assert found[1].failure is Failure.POSTPONED
    StartedAttempt.objects.update(started_at=DatabaseNow() - timedelta(minutes=31))
    assert record.unfinished(3) == (3, ENDED)


@on_every_database_and_mongodb
def test_an_only_attempt_can_be_claimed_once_for_each_consumer(database: Database) -> None:
    message, consumers = received(), [Consumer(name="sms", handler=ignore, mode=Mode.SEEN)]
    record = AttemptRecord(message, consumers, consumer="sms")
    record.claim()
    AttemptRecord(message, consumers, consumer="mail").claim()
    assert AttemptRecord(message, consumers, queue="sms").unfinished(3) is None
    with pytest.raises(RejectMessage):
        record.claim()
    record.leave(None)
    record.claim()


@on_every_database_and_mongodb
def test_the_record_of_a_message_that_never_returns_is_pruned(database: Database) -> None:
    leave_behind(record_of(received(), Consumer(name="ledger", handler=ignore)), 1)
    assert prune().others.get("started_attempts", 0) == 0
    StartedAttempt.objects.update(started_at=DatabaseNow() - timedelta(days=8))
    assert prune().others["started_attempts"] == 1
