"""The broker or the database goes away and comes back: the relay goes on, and nothing is charged."""

import logging
import tracemalloc
from math import inf

import pytest
from django.db import connection, transaction

from django_outbox import Event, enqueue, enqueue_many
from django_outbox.messages.batches import Batch
from django_outbox.models import Delivery, OutboxMessage
from django_outbox.publishers import locmem
from django_outbox.publishers.registry import publisher_for
from django_outbox.relay.loop import Relay
from django_outbox.relay.outcomes import Totals
from django_outbox.runtime.stop import StopFlag
from django_outbox.testing import ScriptedPublisher
from tests.support.aliases import set_up
from tests.support.databases import on_mysql, on_postgresql, on_postgresql_and_mysql, on_sqlite
from tests.support.outages import UNKNOWN_USER, WRONG_PASSWORD, database_away, login_refused
from tests.support.rabbitmq import impatient
from tests.support.relay_children import rabbitmq_outbox
from tests.support.threads import Worker, wait_until


def has_logged_outage(caplog):
    return any(getattr(each, "event", "") == "database_away" for each in caplog.records)


def enqueued(count):
    with transaction.atomic():
        return enqueue_many([Event("invoice.issued", {"n": n}) for n in range(count)])


@pytest.fixture
def running():
    """Runs relays in threads, and stops them at the end."""
    stop = StopFlag()
    workers = []

    def run(relay):
        workers.append(Worker(relay.run, stop))
        return workers[-1]

    yield run
    stop.set()
    for worker in workers:
        worker.result()


def breaker_lines(caplog):
    """The beginnings and ends of outages, without the lines that say that one lasts."""
    words = {"breaker_opened": "down", "breaker_closed": "back"}
    events = [getattr(record, "event", "") for record in caplog.records]
    return [words[event] for event in events if event in words]


def all_published():
    return not OutboxMessage.objects.exclude(status="published").exists()


@pytest.mark.full_except("refuse")
@pytest.mark.parametrize("trouble", ["refuse", "stall"])
def test_the_other_publishers_of_a_route_do_not_wait_for_a_broker(
    database, rabbitmq, settings, running, trouble
):
    exchange = rabbitmq.exchange()
    queue = rabbitmq.queue(exchange)
    with rabbitmq.proxy() as proxy:
        outbox = rabbitmq_outbox(rabbitmq.through(proxy), exchange, BATCH_SIZE=20, BREAKER_CAP=0.5)
        outbox["PUBLISHERS"]["other"] = {
            "BACKEND": "django_outbox.publishers.locmem.LocMemPublisher"
        }
        settings.OUTBOX = {**outbox, "ROUTES": [("#", {"publisher": ["default", "other"]})]}
        rows = enqueued(1)
        running(Relay())
        wait_until(lambda: Delivery.objects.done().count() == 2, "both have the first message")
        getattr(proxy, trouble)()
        rows += enqueued(200)
        wait_until(lambda: len(locmem.outbox) == len(rows), "the other publisher has everything")
        assert Delivery.objects.done().filter(destination__name="default").count() == 1
        (proxy.accept if trouble == "refuse" else proxy.flow)()
        wait_until(lambda: not Delivery.objects.open().exists(), "the broker has everything")
    assert set(rabbitmq.ids(queue)) == {each.message_id for each in rows}
    assert len(locmem.outbox) == len(rows)
    assert set(Delivery.objects.values_list("status", "attempts")) == {("done", 1)}


@pytest.mark.full_except("cut")
@pytest.mark.parametrize("trouble", ["refuse", "stall", "cut"])
def test_a_broker_that_goes_and_comes_back_costs_no_attempt(
    database, rabbitmq, settings, running, caplog, trouble
):
    caplog.set_level(logging.INFO, "django_outbox")
    exchange = rabbitmq.exchange()
    queue = rabbitmq.queue(exchange)
    with rabbitmq.proxy() as proxy:
        settings.OUTBOX = rabbitmq_outbox(
            rabbitmq.through(proxy), exchange, BATCH_SIZE=100, BREAKER_CAP=0.5
        )
        rows = enqueued(300)
        running(Relay())
        wait_until(all_published, "the first messages are out")
        if trouble == "cut":
            proxy.cut_after(40_000)
            rows += enqueued(1000)
        else:
            getattr(proxy, trouble)()
            with impatient(publisher_for("default"), confirm_timeout=1, stack_timeout=1):
                rows += enqueued(1000)
                wait_until(lambda: breaker_lines(caplog) == ["down"], "the breaker opens")
            wait_until(
                lambda: not OutboxMessage.objects.exclude(lease_token=None).exists(),
                "what was claimed is released",
            )
            waiting = OutboxMessage.objects.pending()
            assert set(waiting.values_list("attempts", flat=True)) == {0}
            proxy.flow()
            proxy.accept()
        wait_until(all_published, "the backlog drains without a restart")
        wait_until(lambda: breaker_lines(caplog)[-1:] == ["back"], "the breaker closes")
    assert breaker_lines(caplog) == ["down", "back"]
    assert set(OutboxMessage.objects.values_list("attempts", flat=True)) == {1}
    assert set(rabbitmq.ids(queue)) == {row.message_id for row in rows}


@pytest.mark.full
def test_a_memory_alarm_blocks_the_relay_and_charges_nothing(
    database, rabbitmq_node, settings, running, caplog
):
    caplog.set_level(logging.INFO, "django_outbox")
    broker = rabbitmq_node.broker
    exchange = broker.exchange()
    queue = broker.queue(exchange)
    settings.OUTBOX = rabbitmq_outbox(broker.url, exchange, BREAKER_CAP=0.5)
    running(Relay())
    with rabbitmq_node.memory_alarm():
        rows = enqueued(200)
        wait_until(lambda: breaker_lines(caplog) == ["down"], "the breaker opens")
        assert set(OutboxMessage.objects.pending().values_list("attempts", flat=True)) <= {0, 1}
    wait_until(all_published, "the backlog drains")
    assert breaker_lines(caplog) == ["down", "back"]
    assert set(OutboxMessage.objects.values_list("attempts", flat=True)) == {1}
    assert set(broker.ids(queue)) == {row.message_id for row in rows}


def backends_of_others():
    with connection.cursor() as cursor:
        cursor.execute(
            "SELECT pg_terminate_backend(pid) FROM pg_stat_activity"
            " WHERE datname = current_database() AND pid <> pg_backend_pid()"
            " AND application_name <> 'cleaner'"  # See tests/support/tables.py.
        )
        return len(cursor.fetchall())


@on_postgresql
@pytest.mark.parametrize("wakeup", ["poll", "notify"])
def test_a_database_connection_terminated_while_idle_is_replaced(
    database, outbox_settings, running, wakeup
):
    outbox_settings(WAKEUP=wakeup, BACKOFF_BASE=0.05)
    publisher = ScriptedPublisher()
    running(Relay(publisher_for=lambda alias: publisher))
    for number in range(1, 4):
        enqueued(1)
        wait_until(lambda n=number: len(publisher.received) == n, "the message is published")
        wait_until(all_published, "and settled")
        assert backends_of_others() >= 1


@on_postgresql
def test_a_database_connection_terminated_before_a_settle_is_replaced(database, outbox_settings):
    outbox_settings(BACKOFF_BASE=0.05)
    enqueued(3)

    class Terminating(ScriptedPublisher):
        supports_concurrent_publish = True

        def publish(self, messages):
            try:
                assert backends_of_others() >= 1
            finally:
                connection.close()
            return super().publish(messages)

    publisher = Terminating()
    relay = Relay(publisher_for=lambda alias: publisher)
    assert relay.run_once() == Totals(claimed=3, published=3)
    assert all_published()
    assert len(publisher.received) == 3


class AwayWhileSettled(ScriptedPublisher):
    """The database goes away while this publishes, for the relay's own thread as well."""

    def __init__(self, away):
        super().__init__()
        self.away = away

    def publish(self, messages):
        self.away.__enter__()
        return super().publish(messages)


@on_postgresql_and_mysql
def test_a_settle_is_given_up_when_the_lease_is_over(
    database, outbox_settings, caplog, monkeypatch
):
    monkeypatch.setattr(Batch, "half_time", inf)  # it is sent, however long the claim took
    outbox_settings(LEASE=1, CONFIRM_TIMEOUT=0.5)
    enqueued(3)
    away = database_away()
    relay = Relay(publisher_for=lambda alias: AwayWhileSettled(away))
    assert relay.run_once() == Totals(claimed=3, lost=3)
    away.__exit__(None, None, None)
    failed = [each for each in caplog.records if getattr(each, "event", "") == "settle_failed"]
    assert 3 in {each.count for each in failed}
    publisher = ScriptedPublisher()
    relay = Relay(publisher_for=lambda alias: publisher)
    wait_until(lambda: relay.run_once() == Totals(3, 3), "they are published again", every=0.1)


@on_postgresql_and_mysql
def test_a_stop_does_not_wait_for_a_database_longer_than_it_may(database, outbox_settings):
    outbox_settings(SHUTDOWN_TIMEOUT=0.5)
    enqueued(3)
    away, stop = database_away(), StopFlag()

    class Stopping(AwayWhileSettled):
        def publish(self, messages):
            stop.set()
            return super().publish(messages)

    try:
        Relay(publisher_for=lambda alias: Stopping(away)).run(
            stop
        )  # or it would take the minute of a lease
    finally:
        away.__exit__(None, None, None)
    assert OutboxMessage.objects.in_flight().count() == 3


@on_mysql
def test_a_relay_whose_login_is_refused_says_so_and_waits(database, running, caplog):
    enqueued(1)
    publisher = ScriptedPublisher()
    with login_refused():
        running(Relay(publisher_for=lambda alias: publisher))
        wait_until(lambda: UNKNOWN_USER in caplog.text, "the log has the server's reason")
    wait_until(lambda: publisher.received, "the relay goes on")
    assert WRONG_PASSWORD not in caplog.text


@on_sqlite
def test_a_database_that_somebody_holds_locked_is_waited_for(
    database, running, monkeypatch, caplog
):
    caplog.set_level(logging.INFO, "django_outbox")
    monkeypatch.setitem(connection.settings_dict["OPTIONS"], "timeout", 0.01)
    publisher = ScriptedPublisher()
    with transaction.atomic():
        enqueue("invoice.issued", {"n": 1})
        running(Relay(publisher_for=lambda alias: publisher))
        wait_until(lambda: has_logged_outage(caplog), "the relay is locked out")
    wait_until(lambda: publisher.received, "the relay goes on")
    wait_until(lambda: "The database is back" in caplog.text, "and says so")


@pytest.mark.full
@on_postgresql
def test_a_database_that_is_away_is_not_said_to_be_back_while_the_broker_is_down(
    database, outbox_settings, caplog
):
    outbox_settings(BREAKER_CAP=0.05)
    stop = StopFlag()

    class Down(ScriptedPublisher):
        probes = 0

        def probe(self):
            wait_until(lambda: has_logged_outage(caplog), "the relay misses it")
            self.probes += 1
            if self.probes == 5:
                stop.set()
            return "scripted"

    publisher = Down()
    with database_away():
        Relay(publisher_for=lambda alias: publisher).run(stop)
    assert "database_back" not in {getattr(each, "event", "") for each in caplog.records}


def test_a_database_that_gives_statements_up_is_waited_for(database, running, caplog):
    caplog.set_level(logging.INFO, "django_outbox")
    publisher = ScriptedPublisher()
    with set_up(OPTIONS={"options": "-c statement_timeout=50ms"}):
        with transaction.atomic():
            with connection.cursor() as cursor:
                cursor.execute("SET LOCAL statement_timeout = 0")
                enqueue("invoice.issued", {"n": 1})
                cursor.execute("LOCK TABLE django_outbox_outboxmessage IN EXCLUSIVE MODE")
            running(Relay(publisher_for=lambda alias: publisher))
            wait_until(lambda: has_logged_outage(caplog), "a claim was given up")
        wait_until(lambda: publisher.received, "the relay goes on")


def test_a_bad_message_does_not_hold_up_its_neighbours(database, rabbitmq, settings):
    exchange = rabbitmq.exchange()
    queue = rabbitmq.queue(exchange, "good.*")
    # It is not due again while this drain lasts, however busy the machine is.
    settings.OUTBOX = rabbitmq_outbox(rabbitmq.url, exchange, BACKOFF_BASE=3600)
    with transaction.atomic():
        for n in range(20):
            enqueue("bad.message" if n == 7 else "good.message", {"n": n})
    assert Relay().drain() == Totals(claimed=20, published=19, retried=1)
    assert rabbitmq.count(queue) == 19
    [bad] = OutboxMessage.objects.pending()
    assert (bad.topic, bad.attempts) == ("bad.message", 1)


@pytest.mark.full
def test_memory_stays_bounded_by_the_batch_and_not_by_the_backlog(database, outbox_settings):
    outbox_settings(BATCH_BYTES=1024 * 1024)
    with transaction.atomic():
        enqueue_many([Event("invoice.issued", {"text": "x" * 100_000}) for _ in range(200)])

    class Forgetting(ScriptedPublisher):
        def publish(self, messages):
            receipts = super().publish(messages)
            self.received.clear()
            return receipts

    publisher = Forgetting()
    tracemalloc.start()
    try:
        assert Relay(publisher_for=lambda alias: publisher).drain() == Totals(200, 200)
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak < 8 * 1024 * 1024, "twenty megabytes went through"
