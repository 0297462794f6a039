"""With ``max_attempts=1``, a handler without a transaction runs again only if it asks for that."""

import json

import pytest
from django.db import connection, transaction

from django_outbox import enqueue
from django_outbox.consumers import Consumer, consumer
from django_outbox.consumers.attempt import deliver
from django_outbox.consumers.inbox import InboxTable
from django_outbox.consumers.policy import GiveUp, Postpone
from django_outbox.consumers.registry import Mode, isolated_registry
from django_outbox.deliveries.source import DatabaseSource
from django_outbox.encryption.exceptions import KeyringError
from django_outbox.exceptions import MessageInProgress, PostponeMessage, UnknownSchemaVersion
from django_outbox.models import Delivery, ProcessedMessage, StartedAttempt
from django_outbox.runtime.limits import ProcessReplaced, process
from django_outbox.transports import SourceUnavailable, Worker
from django_outbox.transports.memory import InMemorySource
from tests.support import deliveries
from tests.support.databases import on_postgresql, on_postgresql_and_mysql
from tests.support.deliveries import SETTINGS
from tests.support.journeys import consume
from tests.support.messages import received
from tests.support.plants import plant
from tests.support.workers import workers

__all__ = ["plant", "workers"]


def test_in_a_process_with_threads_the_first_crash_counts(database, workers, outbox_settings):
    outbox = {**SETTINGS, "LEASE": 2, "CONFIRM_TIMEOUT": 0.5}
    outbox_settings(**outbox)
    with transaction.atomic():
        enqueue("sms.requested", {"do": "die"})
    arguments = ["--relay", "--consumers=sms", "--concurrency=2"]
    worker = workers.outbox_consume(outbox, *arguments, CHILD_ONLY_CHANCE="1")
    worker.restart_until(Delivery.objects.filter(status="dead").exists, "it is a dead letter")
    assert len(workers.diary.entries("handling")) == 1
    assert Delivery.objects.get().last_cause == "crashed"


def test_behind_a_broker_the_first_crash_counts(database, plant, workers):
    outbox = plant.outbox
    outbox["CONSUMERS"]["CONSUMER_TIMEOUT"] = 1  # Until then, it may still be running elsewhere.
    plant.publish(received(topic="sms.requested", body=json.dumps({"do": "die"})))
    worker = workers.outbox_consume(outbox, "--queue", plant.queue, CHILD_ONLY_CHANCE="1")
    worker.restart_until(
        lambda: plant.broker.count(plant.dead_letter_queue) == 1, "it is a dead letter"
    )
    assert len(workers.diary.entries("handling")) == 1


def test_a_retry_for_another_consumer_of_the_queue_does_not_run_it(
    database, plant, outbox_settings
):
    outbox_settings(**plant.outbox)
    calls = []

    def fail(message):
        calls.append(message.attempt)
        raise ConnectionError

    def fail_once(message):
        if message.attempt == 1:
            raise ConnectionError

    sms = Consumer(name="sms", patterns=("#",), handler=fail, mode=Mode.SEEN, max_attempts=1)
    plant.publish(received())
    consume(plant, sms, Consumer(name="ledger", patterns=("#",), handler=fail_once), calls=3)
    assert calls == [1]


@pytest.mark.parametrize(("mode", "outcome"), [(Mode.SEEN, GiveUp), (Mode.TRANSACTIONAL, Postpone)])
def test_a_shutdown_in_the_handler_counts(database, monkeypatch, mode, outcome):
    def end(message):
        raise SystemExit

    monkeypatch.setattr(process, "is_shutdown", lambda error: isinstance(error, SystemExit))
    sms = Consumer(name="sms", handler=end, mode=mode, max_attempts=1)
    assert isinstance(deliver(sms, received()), outcome)


def lose_connection():
    on_postgres = connection.vendor == "postgresql"
    with connection.cursor() as cursor:
        cursor.execute(
            "SELECT pg_terminate_backend(pg_backend_pid())"
            if on_postgres
            else "KILL CONNECTION_ID()"
        )
        cursor.execute("SELECT 1")


def sms_consumer(handler, **options):
    return Consumer(
        name="sms", patterns=("#",), handler=handler, mode=Mode.SEEN, max_attempts=1, **options
    )


@pytest.fixture
def deliver_twice(database, outbox_settings):
    """Return a function that gives a handler one event on the database transport, and counts its calls."""
    outbox_settings(**SETTINGS)
    calls = []

    def run(work):
        @consumer("order.#", name="sms", mode="seen", max_attempts=1)
        def sms(message):
            calls.append(message)
            work()

        deliveries.send(1)
        for _ in range(2):
            deliveries.consume()
            deliveries.make_due()
        return len(calls)

    with isolated_registry():
        yield run


@on_postgresql_and_mysql
def test_a_lost_connection_in_the_handler_counts(deliver_twice):
    assert deliver_twice(lose_connection) == 1
    assert deliveries.states("sms") == [("dead", 1)]
    assert "was lost after the handler had started" in Delivery.objects.get().last_error


@on_postgresql
def test_an_outage_while_the_success_is_recorded_counts(deliver_twice, monkeypatch):
    monkeypatch.setattr(InboxTable, "add", lambda *_: lose_connection())
    assert deliver_twice(lambda: None) == 1
    assert deliveries.states("sms") == [("dead", 1)]


def test_a_delivery_that_is_released_without_its_result_counts(deliver_twice, monkeypatch):
    dead_letter = DatabaseSource.dead_letter

    def release_instead(source, item, reason):
        monkeypatch.setattr(DatabaseSource, "dead_letter", dead_letter)
        source.release([item])

    monkeypatch.setattr(DatabaseSource, "dead_letter", release_instead)
    assert deliver_twice(lambda: 1 / 0) == 1
    assert deliveries.states("sms") == [("dead", 1)]


@pytest.mark.parametrize(
    ("error", "outcome"),
    [
        (KeyringError("is down", cause="unreachable"), GiveUp),
        (UnknownSchemaVersion("order.placed", 2, 1), GiveUp),
        (MessageInProgress(), GiveUp),
        (ProcessReplaced(), GiveUp),
        (PostponeMessage(5, "too early"), Postpone),
        (TimeoutError(), Postpone),
    ],
)
def test_only_a_postponement_that_was_asked_for_is_free(database, monkeypatch, error, outcome):
    def fail(message):
        raise error

    monkeypatch.setattr("django_outbox.consumers.attempt.local_outages", {})
    assert isinstance(deliver(sms_consumer(fail, outage_on=TimeoutError), received()), outcome)


@on_postgresql
def test_an_outage_before_the_handler_does_not_count(database, monkeypatch):
    monkeypatch.setattr(InboxTable, "contains", lambda *_: lose_connection())
    assert isinstance(deliver(sms_consumer(pytest.fail), received()), Postpone)


def postponing_once(calls):
    def handle(message):
        calls.append(message)
        if len(calls) == 1:
            raise PostponeMessage(0.001, "too early")

    return handle


def test_a_postponement_for_another_consumer_does_not_run_it_but_a_requeue_does(database):
    calls = []
    sms = sms_consumer(lambda message: calls.append(message) or 1 / 0)
    ledger = Consumer(name="ledger", patterns=("#",), handler=postponing_once([]))
    source = InMemorySource()
    message = received()
    source.send(message)
    Worker(source, [sms, ledger]).run(max_messages=2)
    assert (len(calls), len(source)) == (1, 0)
    source.send(message)
    Worker(source, [sms, ledger]).run(max_messages=1)
    assert len(calls) == 2


def test_behind_a_broker_it_may_postpone_itself(database):
    calls = []
    source = InMemorySource()
    source.send(received())
    Worker(source, [sms_consumer(postponing_once(calls))]).run(max_messages=2)
    assert len(calls) == 2
    assert ProcessedMessage.objects.get().consumer == "sms"
    assert not StartedAttempt.objects.exists()


def test_a_broker_that_misses_the_dead_letter_does_not_run_it_again(database):
    class Disconnected(InMemorySource):
        def dead_letter(self, item, reason):
            raise SourceUnavailable("the connection was lost")

    calls = []
    sms = sms_consumer(lambda message: calls.append(message) or 1 / 0)
    message = received()
    for source in (Disconnected(), InMemorySource()):
        source.send(message)
        Worker(source, [sms]).run(max_messages=1)
    assert (len(calls), len(source)) == (1, 0)
