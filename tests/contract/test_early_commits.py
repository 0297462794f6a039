"""An attempt whose handler has committed early, and that did not complete, is never counted as handled."""

from contextlib import suppress
from io import StringIO

import pytest
from django.core.management import CommandError, call_command
from django.db import OperationalError, connection, transaction

from django_outbox.conf import LOCAL_PUBLISHER
from django_outbox.consumers import Consumer, Processed, consumer, process_once
from django_outbox.consumers.early_commits import RefusingEarlyCommit
from django_outbox.consumers.registry import consumer_named, isolated_registry
from django_outbox.exceptions import PartlyCommitted, PostponeMessage
from django_outbox.models import Delivery, ProcessedMessage
from tests.support.databases import on_every_database, on_mysql
from tests.support.deliveries import SETTINGS, book, booked, consume, send, states
from tests.support.early_commits import commit_early
from tests.support.journeys import relay_all
from tests.support.messages import received
from tests.support.threads import Worker
from tests.testapp.models import LedgerEntry

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def transport(database, outbox_settings):
    outbox_settings(**SETTINGS)
    with isolated_registry():
        yield


def causes():
    return list(Delivery.objects.order_by("id").values_list("status", "last_cause"))


def requeue():
    call_command("outbox_dead_letters", "--requeue", "--all", stdout=StringIO())


def commit_and_fail(message):
    commit_early()
    raise ValueError


@on_every_database
@pytest.mark.parametrize("error", [ValueError(), PostponeMessage(0)], ids=["raised", "postponed"])
def test_the_event_is_a_dead_letter_at_once_and_runs_after_a_requeue(database, error):
    is_fixed = False

    @consumer("order.#", name="ledger", drop_stale=True)
    def ledger(message):
        if not is_fixed:
            commit_early()
            raise error
        book(message)

    send(1, aggregate="7", sequence=5)
    consume()
    assert states() == [("dead", 1)]
    assert causes() == [("dead", "partly_committed")]
    assert "before a requeue" in Delivery.objects.get().last_error
    is_fixed = True
    requeue()
    consume()
    assert booked() == [1]


@on_every_database
def test_a_whole_batch_is_dead_after_one_call_and_none_of_it_is_stale_later(database):
    calls = []

    @consumer("order.#", name="ledger", batch=10, drop_stale=True)
    def ledger(messages):
        calls.append(len(messages))
        if len(calls) == 1:
            commit_and_fail(messages)
        for message in messages:
            book(message)

    for number in (10, 20, 30):
        send(number, aggregate="7", sequence=number)
    send(40)
    consume()
    assert calls == [4]
    assert causes() == [("dead", "partly_committed")] * 4
    requeue()
    consume()
    assert sorted(booked()) == [10, 20, 30, 40]


@pytest.fixture
def committing_procedure(database):
    with connection.cursor() as cursor:
        cursor.execute("CREATE PROCEDURE committing() COMMIT")
    yield
    with connection.cursor() as cursor:
        cursor.execute("DROP PROCEDURE committing")


@on_mysql
def test_a_handler_that_returns_after_a_procedure_has_not_completed_either(
    database, committing_procedure
):
    @consumer("order.#", name="ledger")
    def ledger(message):
        book(message, "before")
        with connection.cursor() as cursor:
            cursor.execute("CALL committing()")
        book(message)

    send(1)
    consume()
    assert causes() == [("dead", "partly_committed")]
    assert booked("before") == [1]
    assert booked() == []
    assert not ProcessedMessage.objects.exists()


@on_mysql
def test_the_row_is_taken_back_although_a_prepared_statement_has_locked_tables(database):
    if not connection.mysql_is_mariadb:
        pytest.skip("MySQL cannot prepare LOCK TABLES.")

    def handler(message):
        with connection.cursor() as cursor:
            cursor.execute(f"PREPARE hidden FROM 'LOCK TABLES {LedgerEntry._meta.db_table} WRITE'")
            cursor.execute("EXECUTE hidden")

    with pytest.raises(PartlyCommitted):
        process_once(Consumer(name="ledger", handler=handler), received())
    assert not ProcessedMessage.objects.exists()


@on_mysql
def test_a_conflict_after_the_commit_is_not_repeated_as_a_duplicate(database):
    def handler(message):
        commit_early()
        raise OperationalError(1213, "Deadlock found when trying to get lock")

    with pytest.raises(PartlyCommitted):
        process_once(Consumer(name="ledger", handler=handler), received())


@on_every_database
def test_the_row_is_also_taken_back_inside_a_callers_transaction(database):
    with transaction.atomic():
        with pytest.raises(PartlyCommitted):
            process_once(Consumer(name="ledger", handler=commit_and_fail), received())
        assert transaction.get_rollback()
    assert not ProcessedMessage.objects.exists()


@on_every_database
def test_another_workers_row_proves_nothing_and_stays(database, monkeypatch):
    message = received()
    other = Consumer(name="ledger", handler=lambda message: None)
    take_back = RefusingEarlyCommit._take_back

    def after_the_other_worker(self, row):
        assert Worker(process_once, other, message).result() is Processed.HANDLED
        return take_back(self, row)

    def roll_back_and_fail(message):
        with suppress(OperationalError), connection.cursor() as cursor:
            cursor.execute("ROLLBACK")  # As a deadlock does.
        raise ValueError

    monkeypatch.setattr(RefusingEarlyCommit, "_take_back", after_the_other_worker)
    with pytest.raises(ValueError):  # noqa: PT011 - the handler's own
        process_once(Consumer(name="ledger", handler=roll_back_and_fail), message)
    assert ProcessedMessage.objects.count() == 1


@on_every_database
def test_a_commit_whose_answer_is_lost_keeps_its_row(database, monkeypatch):
    commit = connection.commit

    def commit_without_answer():
        commit()
        raise OperationalError

    with monkeypatch.context() as patch:
        patch.setattr(database.connection, "commit", commit_without_answer)
        with pytest.raises(OperationalError):
            process_once(Consumer(name="ledger", handler=lambda message: None), received())
    assert ProcessedMessage.objects.count() == 1


@on_every_database
def test_with_the_local_publisher_a_forced_replay_gives_advice_that_works(outbox_settings):
    outbox_settings(PUBLISHERS={"default": {"BACKEND": LOCAL_PUBLISHER}})
    consumer("order.#", name="ledger")(book)
    [event] = send(1)
    relay_all()
    replay = ["outbox_replay", "--id", str(event.message_id)]

    with pytest.raises(CommandError, match=r"Replay to all consumers.*delete its ProcessedMessage"):
        call_command(*replay, "--consumer", "ledger", "--force", stdout=StringIO())
    ProcessedMessage.objects.get(message_id=event.message_id).delete()
    call_command(*replay, stdout=StringIO())
    relay_all()
    assert booked() == [1, 1]


def test_a_forced_replay_of_an_event_that_only_its_sender_has_says_what_to_do():
    consumer("order.#", name="ledger")(book)
    message = received(topic="order.placed")
    process_once(consumer_named("ledger"), message)

    output = StringIO()
    call_command(
        "outbox_replay", "--consumer=ledger", "--force", f"--id={message.id}", stdout=output
    )
    assert "replay it there without --force" in output.getvalue()
    assert "delete its ProcessedMessage" in output.getvalue()
