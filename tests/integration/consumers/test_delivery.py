from __future__ import annotations

import logging
from contextlib import suppress
from datetime import timedelta

import pytest
from django.db import DatabaseError, IntegrityError, OperationalError, connections, transaction

from django_outbox import Message
from django_outbox.consumers import Consumer, Processed
from django_outbox.consumers.attempt import deliver
from django_outbox.consumers.batches import deliver_batch
from django_outbox.consumers.inbox import database_answers, failure_of
from django_outbox.consumers.lost_connections import MAX_LOST_CONNECTIONS
from django_outbox.consumers.policy import Ack, Failure, GiveUp, Postpone, RetryLater
from django_outbox.exceptions import PostponeMessage, RejectMessage
from django_outbox.models import ProcessedMessage
from django_outbox.signals import consumer_failed
from tests.support.databases import needs_postgresql, on_every_database, on_postgresql_and_mysql
from tests.support.messages import received
from tests.support.outages import UNKNOWN_USER, database_away, login_refused
from tests.testapp.models import Balance, LedgerEntry

SECRET = "jane@example.org"


class Broken(Exception):
    pass


def book(message: Message) -> None:
    LedgerEntry.objects.create(account="sales", reference=str(message.id))


def raising(error: Exception) -> Consumer:
    def handle(message: Message) -> None:
        book(message)
        raise error

    return Consumer(name="ledger", handler=handle, max_attempts=3)


def nothing_happened() -> bool:
    return not LedgerEntry.objects.exists() and not ProcessedMessage.objects.exists()


@on_every_database
def test_a_handled_message_and_its_duplicate_are_both_acknowledged(database):
    consumer = Consumer(name="ledger", handler=book)
    message = received()
    assert deliver(consumer, message) == Ack(Processed.HANDLED)
    assert deliver(consumer, message) == Ack(Processed.DUPLICATE)


@on_every_database
def test_a_handler_that_raises_is_rolled_back_and_retried_up_to_max_attempts(database):
    consumer = raising(Broken())
    first = deliver(consumer, received(attempt=1))
    assert isinstance(first, RetryLater)
    assert first.reason == f"{Broken.__module__}.Broken"
    last = deliver(consumer, received(attempt=3))
    assert isinstance(last, GiveUp)
    assert last.reason.endswith("attempt 3 of 3")
    assert nothing_happened()


def test_max_attempts_comes_from_the_settings_if_the_consumer_sets_none(database, settings):
    settings.OUTBOX = {**settings.OUTBOX, "CONSUMERS": {"MAX_ATTEMPTS": 2}}

    def fail(message: Message) -> None:
        raise Broken

    consumer = Consumer(name="ledger", handler=fail)
    assert isinstance(deliver(consumer, received(attempt=1)), RetryLater)
    assert isinstance(deliver(consumer, received(attempt=2)), GiveUp)


def test_a_handler_can_reject_a_message_at_once(database):
    disposition = deliver(raising(RejectMessage("no such account")), received())
    assert disposition == GiveUp("no such account")
    assert nothing_happened()


def test_a_handler_can_postpone_a_message(database):
    error = PostponeMessage(timedelta(seconds=90), "the period is not open yet")
    disposition = deliver(raising(error), received(attempt=3))
    assert disposition == Postpone(timedelta(seconds=90), "the period is not open yet")
    assert nothing_happened()


def test_a_keyboard_interrupt_is_raised_and_not_treated_as_a_failed_attempt(database):
    def leave(message: Message) -> None:
        book(message)
        raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        deliver(Consumer(name="ledger", handler=leave), received())
    assert nothing_happened()


@on_every_database
def test_neither_the_log_nor_the_reason_contains_the_exceptions_text(database, caplog):
    Balance.objects.create(account=SECRET)

    def duplicate(message: Message) -> None:
        Balance.objects.create(account=message.payload)

    caplog.set_level(logging.DEBUG, "django_outbox")
    consumer = Consumer(name="ledger", handler=duplicate, max_attempts=1)
    message = received(body=f'"{SECRET}"')
    disposition = deliver(consumer, message)
    assert isinstance(disposition, GiveUp)
    assert IntegrityError.__name__ in disposition.reason
    assert SECRET not in disposition.reason
    assert SECRET not in caplog.text
    assert "in duplicate" in caplog.text  # where it was raised
    assert str(message.id) in caplog.text
    assert {record.consumer for record in caplog.records} == {"ledger"}


def test_the_consumer_failed_signal_carries_the_exception(database):
    told = []

    def receive(sender: object, **kwargs: object) -> None:
        told.append(kwargs)

    error = Broken("details")
    message = received()
    consumer_failed.connect(receive)
    try:
        deliver(raising(error), message)
    finally:
        consumer_failed.disconnect(receive)
    assert told[0]["error"] is error
    assert told[0]["message"] is message
    assert told[0]["consumer"].name == "ledger"
    assert told[0]["failed"].failure is Failure.RAISED


def test_only_the_bad_message_of_a_batch_is_retried_and_signalled(database):
    messages = [received() for _ in range(5)]

    def handle(batch: list[Message]) -> None:
        if messages[2] in batch:
            raise Broken

    told = []

    def receive(sender: object, **kwargs: object) -> None:
        told.append(kwargs["message"])

    consumer_failed.connect(receive)
    try:
        dispositions = deliver_batch(Consumer(name="ledger", handler=handle, batch=10), messages)
    finally:
        consumer_failed.disconnect(receive)
    assert [type(each) for each in dispositions] == [Ack, Ack, RetryLater, Ack, Ack]
    assert told == [messages[2]]


@on_postgresql_and_mysql
def test_a_database_outage_postpones_messages_without_counting_an_attempt(database):
    consumer = Consumer(name="ledger", handler=book)
    batch = Consumer(name="ledger", handler=lambda messages: None, batch=10)
    message = received(attempt=1000)
    with database_away():
        dispositions = [
            deliver(consumer, message),
            *deliver_batch(batch, [received(attempt=1000) for _ in range(4)]),
        ]
    for disposition in dispositions:
        assert isinstance(disposition, Postpone)
        assert "connection" in disposition.reason
    assert deliver(consumer, message) == Ack(Processed.HANDLED)


@on_postgresql_and_mysql
def test_a_refused_login_postpones_a_message_with_the_servers_reason(database):
    message = received(attempt=1000)
    with login_refused():
        disposition = deliver(Consumer(name="ledger", handler=book), message)
    assert isinstance(disposition, Postpone)
    assert UNKNOWN_USER in disposition.reason


def cut(alias: str = "default") -> None:
    """End the session from within, as an administrator or a restart would from outside."""
    kill = {
        "postgresql": "SELECT pg_terminate_backend(pg_backend_pid())",
        "mysql": "KILL CONNECTION_ID()",
    }
    with connections[alias].cursor() as cursor:
        cursor.execute(kill[connections[alias].vendor])


class Unbookable(Exception):
    pass


def wrapped() -> None:
    try:
        cut()
    except DatabaseError as error:
        raise Unbookable from error


def wrapped_without_a_cause() -> None:
    try:
        cut()
    except DatabaseError:
        raise Unbookable from None


def in_an_inner_block() -> None:
    with transaction.atomic():
        cut()


def caught_and_gone_on() -> None:
    with suppress(DatabaseError):
        in_an_inner_block()
    Balance.objects.create(account="after")


def caught_at_a_save() -> None:
    with suppress(DatabaseError):
        cut()
    with suppress(DatabaseError):
        Balance.objects.create(account="after")


@on_postgresql_and_mysql
@pytest.mark.parametrize(
    "lose",
    [
        cut,
        wrapped,
        wrapped_without_a_cause,
        in_an_inner_block,
        caught_and_gone_on,
        caught_at_a_save,
    ],
)
def test_a_connection_lost_in_a_handler_counts_no_attempt_even_if_the_database_is_up(
    database, lose
):
    def handle(message: Message) -> None:
        lose()

    def handle_all(messages: list[Message]) -> None:
        lose()

    dispositions = [
        deliver(Consumer(name="ledger", handler=handle, max_attempts=1), received()),
        *deliver_batch(
            Consumer(name="ledger", handler=handle_all, max_attempts=1, batch=2),
            [received(), received()],
        ),
    ]
    for disposition in dispositions:
        assert isinstance(disposition, Postpone)
    # The broken connection is gone: the next message is handled.
    assert deliver(Consumer(name="ledger", handler=book), received()) == Ack(Processed.HANDLED)


@needs_postgresql
def test_a_lost_connection_to_another_database_never_counts_an_attempt(database):
    def handle(message: Message) -> None:
        book(message)
        cut("postgresql")

    # However often: nothing that the message does to its own database ends it.
    message = received()
    for _ in range(MAX_LOST_CONNECTIONS + 2):
        disposition = deliver(Consumer(name="ledger", handler=handle, max_attempts=1), message)
        assert isinstance(disposition, Postpone)
    assert nothing_happened()


@pytest.mark.slow
@on_postgresql_and_mysql
def test_a_message_that_loses_the_connection_every_time_is_dead_lettered(database):
    fatal, harmless = received(), received()

    def handle(messages: list[Message]) -> None:
        if fatal.id in [message.id for message in messages]:
            cut()

    consumer = Consumer(name="ledger", handler=handle, batch=2)
    for _ in range(MAX_LOST_CONNECTIONS):
        dispositions = deliver_batch(consumer, [fatal, harmless])
        assert [type(each) for each in dispositions] == [Postpone, Postpone]
    given_up, handled = deliver_batch(consumer, [fatal, harmless])
    assert isinstance(given_up, GiveUp)
    assert "connection" in given_up.reason
    assert handled == Ack(Processed.HANDLED)


def test_probing_the_database_inside_a_transaction_does_not_close_the_connection(database):
    with transaction.atomic():
        Balance.objects.create(account="before")
        assert database_answers("default")
        assert failure_of(OperationalError(), "default").failure is Failure.RAISED
    assert Balance.objects.count() == 1


@pytest.mark.slow
@on_postgresql_and_mysql
def test_a_message_is_dead_lettered_if_its_handler_keeps_swallowing_a_lost_connection(database):
    message = received()

    def handle(message: Message) -> None:
        with suppress(DatabaseError):
            cut()

    consumer = Consumer(name="ledger", handler=handle)
    dispositions = [deliver(consumer, message) for _ in range(MAX_LOST_CONNECTIONS + 1)]
    assert {type(each) for each in dispositions[:-1]} == {Postpone}
    assert isinstance(dispositions[-1], GiveUp)


def test_using_a_closed_cursor_counts_as_a_failed_attempt(database):
    def handle(message: Message) -> None:
        with connections["default"].cursor() as cursor:
            cursor.execute("SELECT 1")
        cursor.fetchall()

    disposition = deliver(Consumer(name="ledger", handler=handle), received())
    assert isinstance(disposition, RetryLater)
