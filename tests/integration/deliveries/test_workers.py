"""``outbox_consume`` on deliveries: threads, slow handlers, stopping, crashes and outages."""

import io
import os
import signal
import threading
from datetime import timedelta
from io import StringIO
from math import inf
from queue import SimpleQueue

import pytest
from django.core.management import CommandError, call_command
from django.db import connection, connections, transaction
from django.test import override_settings

from django_outbox import Unique
from django_outbox.consumers import consumer
from django_outbox.databases.claims import Lease
from django_outbox.databases.clock import DatabaseNow
from django_outbox.deliveries import grace, source, workers
from django_outbox.deliveries.destinations import store_consumers
from django_outbox.deliveries.dispatch import Pace
from django_outbox.deliveries.grace import EndedLeases
from django_outbox.deliveries.vendors import PostgreSQLStore, store_for
from django_outbox.models import Delivery
from django_outbox.relay.loop import Relay
from django_outbox.runtime import recycling
from tests.support.aliases import point_default_at
from tests.support.children import Child
from tests.support.databases import (
    on_every_database,
    on_postgresql,
    on_postgresql_and_mysql,
)
from tests.support.deliveries import (
    SETTINGS,
    book,
    booked,
    consume,
    make_due,
    running,
    send,
    states,
)
from tests.support.proxy import TcpProxy
from tests.support.threads import PATIENCE, elsewhere, wait_for, wait_until

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("transport")]


@pytest.fixture
def large_claims(monkeypatch):
    monkeypatch.setattr(Pace, "rows", 10)


def fan_out():
    store_consumers()
    Relay().drain()


@on_postgresql_and_mysql
def test_threads_run_one_consumer_at_the_same_time():
    barrier = threading.Barrier(3, timeout=PATIENCE)

    @consumer("order.#", name="ledger")
    def meet(message):
        barrier.wait()
        book(message)

    with running("--relay", "--concurrency", "3"):
        send(1, 2, 3)
        wait_until(lambda: sorted(booked()) == [1, 2, 3], "all three have run")


@on_every_database
def test_threads_keep_the_order_of_each_aggregate():
    consumer("order.#", name="ledger")(lambda message: book(message, message.aggregate_id))
    with running("--relay", "--concurrency", "3"):
        for number in range(0, 12, 3):
            for aggregate in "abc":
                send(number, number + 1, number + 2, aggregate=aggregate)
        wait_until(lambda: Delivery.objects.done().count() == 36, "all are handled")
    assert [booked(each) for each in "abc"] == [list(range(12))] * 3


@on_postgresql_and_mysql
def test_a_consumer_that_hangs_in_every_thread_does_not_stop_another(monkeypatch):
    monkeypatch.setattr(workers, "OCCUPIED_AFTER", 0.05)
    hanging, go_on = [], threading.Event()
    consumer("order.slow", name="slow")(lambda message: (hanging.append(1), go_on.wait(PATIENCE)))
    consumer("order.placed", name="ledger")(book)
    with running("--relay", "--concurrency", "2"):
        send(1, 2, 3, topic="order.slow")
        wait_until(lambda: len(hanging) == 2, "both threads hang")
        send(1, 2)
        wait_until(lambda: booked() == [1, 2], "the other consumer has run")
        assert len(hanging) == 2
        go_on.set()


@pytest.mark.usefixtures("large_claims")
def test_a_consumer_with_a_backlog_does_not_starve_another_consumer():
    calls = []
    consumer("order.many", name="busy")(lambda message: calls.append("busy"))
    consumer("order.placed", name="ledger")(lambda message: calls.append("ledger"))
    send(*range(30), topic="order.many")
    send(1)
    consume()
    assert calls.index("ledger") <= 10


@on_postgresql_and_mysql
@pytest.mark.usefixtures("large_claims")
def test_a_slow_handlers_lease_is_extended_and_the_other_claimed_deliveries_are_released(
    monkeypatch, outbox_settings
):
    monkeypatch.setattr(source, "LONGEST_HOLD", 0.05)
    started, go_on = threading.Event(), threading.Event()
    consumer("order.#", name="ledger")(lambda message: (started.set(), go_on.wait(PATIENCE)))
    send(1, 2)
    fan_out()
    outbox_settings(LEASE=1, CONFIRM_TIMEOUT=0.2)
    with running():
        wait_for(started, "the handler has started")
        first = Delivery.objects.get(is_running=True).lease_expires_at
        wait_until(Delivery.objects.filter(lease_expires_at__gt=first).exists, "it is extended")
        assert Delivery.objects.due().get().attempts == 0
        go_on.set()
        wait_until(lambda: states() == [("done", 1)] * 2, "both are handled")


@pytest.mark.usefixtures("large_claims")
def test_a_stop_finishes_the_current_delivery_and_leaves_the_others_untouched():
    @consumer("order.#", name="ledger")
    def stop_and_book(message):
        stops.get(timeout=PATIENCE).set()
        book(message)

    stops = SimpleQueue()
    send(1, 2, 3)
    fan_out()
    with running() as command:
        stops.put(command.stop)
        command.result()
    assert states() == [("done", 1), ("pending", 0), ("pending", 0)]
    assert Delivery.objects.filter(started_at=None, lease_token=None, is_running=False).count() == 2


def test_the_query_log_is_emptied_between_messages(settings):
    @consumer("order.#", name="ledger")
    def count_earlier_bookings(message):
        earlier.extend(each for each in connection.queries if "ledgerentry" in each["sql"])
        book(message)

    earlier, settings.DEBUG = [], True
    send(1, 2, 3)
    fan_out()
    call_command("outbox_consume", "--once", stdout=io.StringIO(), stderr=io.StringIO())
    assert (booked(), earlier) == ([1, 2, 3], [])


def test_the_process_ends_after_max_messages():
    consumer("order.#", name="ledger")(book)
    consumer("order.#", name="mail")(print)
    send(1, 2, 3)
    with running("--relay", "--consumers", "ledger", "--max-messages", "2") as command:
        command.result()
    assert booked() == [1, 2]
    assert states("mail") == [("pending", 0)] * 3


@on_postgresql
def test_free_threads_keep_working_while_a_long_handler_delays_recycling(monkeypatch):
    monkeypatch.setattr(recycling, "PATIENCE", 0.05)
    started, go_on = threading.Event(), threading.Event()
    consumer("order.slow", name="slow")(lambda message: (started.set(), go_on.wait(PATIENCE)))
    consumer("order.placed", name="ledger")(book)
    with running("--relay", "--concurrency", "2", "--max-messages", "2") as command:
        send(0, topic="order.slow")
        wait_for(started, "the long handler has started")
        send(*range(8))
        wait_until(lambda: len(booked()) == 8, "the other consumer has run")
        go_on.set()
        command.result()
    assert states("slow") == [("done", 1)]


@on_postgresql
def test_a_commit_wakes_the_worker_which_otherwise_sleeps(outbox_settings, monkeypatch):
    def counted(store, *arguments, survey=PostgreSQLStore.survey):
        surveys.append(1)
        return survey(store, *arguments)

    surveys = []
    monkeypatch.setattr(PostgreSQLStore, "survey", counted)
    outbox_settings(POLL_INTERVAL=(10 * PATIENCE, 10 * PATIENCE))
    consumer("order.#", name="ledger")(book)
    with running("--relay", "--concurrency", "2"):
        for count in (1, 2, 3):
            send(count)
            wait_until(lambda: len(booked()) == count, "the handler has run")  # noqa: B023 - called at once
    assert len(surveys) <= 20


@on_postgresql_and_mysql
@pytest.mark.usefixtures("large_claims")
def test_a_claimed_delivery_that_a_request_has_locked_waits_without_delaying_others():
    def keep_waiting():
        with transaction.atomic():
            send(9, key=Unique("k"))
            locked.set()
            wait_for(commit, "the test lets it commit")

    @consumer("order.#", name="ledger")
    def handle(message):
        if message.payload["n"] == 1:
            requests.append(elsewhere(keep_waiting))
            wait_for(locked, "the next delivery is locked")
        book(message)

    locked, commit, requests = threading.Event(), threading.Event(), []
    send(1)
    send(2, key=Unique("k"))
    send(3)
    fan_out()
    with running():
        wait_until(lambda: booked() == [1, 3], "the others have run")
        commit.set()
        wait_until(lambda: booked() == [1, 3, 2], "the kept one has run")
    requests[0].result()
    assert states() == [("done", 1)] * 3


@on_postgresql
def test_an_outage_of_one_consumers_database_leaves_its_deliveries_pending_and_others_run(
    monkeypatch,
):
    elsewhere = connections["postgresql"]
    elsewhere.close()
    monkeypatch.setitem(elsewhere.settings_dict, "PORT", 1)  # Nothing listens there.
    consumer("order.#", name="elsewhere", database="postgresql")(print)
    consumer("order.#", name="ledger")(book)
    send(1, 2)
    consume()
    assert booked() == [1, 2]
    assert states("elsewhere") == [("pending", 0), ("pending", 0)]


@on_postgresql_and_mysql
@pytest.mark.usefixtures("large_claims")
def test_the_worker_waits_out_an_outage_and_counts_no_attempt(outbox_settings):
    outbox_settings(BREAKER_CAP=0.05, CONSUMERS={"BACKOFF_BASE": 0.01, "BACKOFF_CAP": 0.05})
    direct, cuts = dict(connection.settings_dict), []

    @consumer("order.#", name="ledger")
    def handle(message):
        if message.payload["n"] == 2 and not cuts:
            cuts.append(proxy.cut())
        book(message)

    send(1, 2, 3)
    fan_out()
    with TcpProxy(direct["HOST"], int(direct["PORT"])) as proxy:
        connections.settings["default"] = {**direct, "HOST": "127.0.0.1", "PORT": proxy.port}
        proxy.refuse()
        try:
            with running():
                proxy.accept()
                wait_until(lambda: len(booked()) == 3, "the first three are handled")
                proxy.cut()
                send(4)
                Relay().drain()
                wait_until(lambda: Delivery.objects.done().count() == 4, "the last one is handled")
        finally:
            point_default_at("default", direct)
    assert sorted(booked()) == [1, 2, 3, 4]
    assert states() == [("done", 1)] * 4


@on_postgresql_and_mysql
def test_threads_retry_interrupted_deliveries_one_at_a_time():
    @consumer("order.#", name="ledger")
    def handle(message):
        if not at_once:  # The other thread claims its delivery meanwhile.
            wait_until(lambda: not Delivery.objects.not_leased().exists(), "both are claimed")
        at_once.append(Delivery.objects.running().count())

    at_once = []
    send(1, 2)
    fan_out()
    Delivery.objects.update(is_running=True, attempts=1)
    consume("--concurrency", "2")
    assert at_once == [1, 1]


def declare_killer(batch):
    @consumer("order.#", name="ledger", max_attempts=2, batch=batch)
    def handle(received):
        for message in received if batch else [received]:
            book(message)
            if message.payload["n"] == 2:
                os.kill(os.getpid(), signal.SIGKILL)


def work_until_killed(say, batch):
    override_settings(OUTBOX=SETTINGS).enable()
    Pace.rows = 10
    declare_killer(int(batch) or None)
    consume()


@pytest.mark.parametrize(
    ("batch", "crashes"), [(0, 2), pytest.param(10, 3, marks=pytest.mark.thorough)]
)
@pytest.mark.thorough
def test_a_handler_that_kills_its_process_uses_up_only_its_own_attempts(batch, crashes):
    declare_killer(batch or None)
    send(1, 2, 3, 4)
    fan_out()
    for _ in range(crashes):
        with Child(work_until_killed, str(batch)) as child:
            assert child.wait() == -signal.SIGKILL
        Delivery.objects.open().update(lease_expires_at=DatabaseNow() - timedelta(seconds=1))
    assert booked() == [1, 3, 4]
    consume()
    assert states() == [("done", 1), ("dead", 2), ("done", 1), ("done", 1)]


@on_postgresql_and_mysql
def test_a_crash_in_another_thread_does_not_use_up_a_last_attempt():
    """A crash would leave the rows as the handlers see them."""
    barrier, seen = threading.Barrier(2, timeout=PATIENCE), []

    @consumer("order.#", name="ledger", max_attempts=1)
    def handle(message):
        barrier.wait()
        seen.append(states())
        barrier.wait()
        raise ValueError

    send(1, 2)
    consume("--concurrency", "2")
    assert seen == [[("pending", 0)] * 2] * 2
    assert states() == [("dead", 1)] * 2


@on_postgresql_and_mysql
def test_the_last_attempt_of_an_interrupted_delivery_runs_alone_and_is_counted():
    @consumer("order.#", name="ledger", max_attempts=1)
    def handle(message):
        if message.payload["n"] == 1:
            elsewhere(make_due).result()
            wait_until(lambda: not Delivery.objects.not_leased().exists(), "both are claimed")
            has_begun.wait(0.2)
            book(message)
        else:
            seen.append((booked(), states()[1]))
            has_begun.set()

    seen, has_begun = [], threading.Event()
    send(1, 2)
    fan_out()
    later = DatabaseNow() + timedelta(hours=1)
    second = Delivery.objects.filter(pk=Delivery.objects.latest("id").pk)
    second.update(is_running=True, available_at=later)
    with running("--concurrency", "2"):
        wait_until(lambda: states() == [("done", 1)] * 2, "both are handled")
    assert seen == [([1], ("pending", 1))]


@pytest.mark.parametrize(
    ("arguments", "named"),
    [
        (["--consumers", "legder"], "legder"),
        (["--concurrency", "0"], "--concurrency"),
        (["--tasks"], "TASKS"),
        (["--queue", "q", "--publisher", "default"], "--queue"),
        (["--queue", "q", "--no-tasks"], "--no-tasks"),
    ],
)
def test_outbox_consume_refuses_invalid_options(arguments, named):
    consumer("order.#", name="ledger")(book)
    with pytest.raises(CommandError, match=named):
        call_command("outbox_consume", "--once", *arguments, stderr=StringIO())


def test_a_service_that_only_reads_a_broker_must_name_its_queue(settings):
    consumer("order.#", name="ledger")(book)
    settings.OUTBOX = {"TOPOLOGY": {"QUEUES": {"ledger": {"CONSUMERS": ["ledger"]}}}}
    with pytest.raises(CommandError, match="pass --queue"):
        call_command("outbox_consume", "--once", stderr=StringIO())


def test_a_batch_of_one_aggregate_needs_only_one_grace_period():
    consumer("order.*", name="ledger", batch=10)(lambda messages: None)
    send(1, 2, 3, aggregate="7"), fan_out()
    Delivery.objects.update(is_running=True, lease_expires_at=DatabaseNow() - timedelta(minutes=1))
    store, lease = store_for(), Lease.new(timedelta(minutes=1), "test", takes_over=False)
    [lane] = store.survey("consumer", ["ledger"]).lanes
    assert store.claim(lane, 10, 10_000, lease) == []
    assert EndedLeases(store, lane).take_over()
    assert (
        list(Delivery.objects.values_list("is_running", "was_interrupted")) == [(False, True)] * 3
    )
    assert len(store.claim(lane, 10, 10_000, lease)) == 1


def test_a_search_that_finds_no_ended_lease_starts_no_grace_period(monkeypatch):
    consumer("order.*", name="ledger")(book)
    send(1), fan_out()
    monkeypatch.setattr(grace, "monotonic", lambda: 0.0)
    [lane] = store_for().survey("consumer", ["ledger"]).lanes
    assert EndedLeases(store_for(), lane).grace_left(failed_at=0.0) < grace.GRACE
    Delivery.objects.update(is_running=True, lease_expires_at=DatabaseNow() - timedelta(minutes=1))
    assert EndedLeases(store_for(), lane).grace_left(failed_at=-inf) == grace.GRACE
