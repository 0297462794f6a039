"""Time limits, and what a handler can leave behind for the next one."""

import logging
import multiprocessing
import os
import re
import signal
import socket
import sys
import time
from contextlib import suppress
from datetime import timedelta

import pytest
from django.core.cache import caches
from django.db import close_old_connections, connection, transaction
from django.utils import timezone, translation

from django_outbox.consumers import Consumer, Processed, consumer, lost_connections
from django_outbox.consumers.attempt import deliver
from django_outbox.consumers.batches import deliver_batch
from django_outbox.consumers.policy import Ack, GiveUp, Postpone, RetryLater
from django_outbox.consumers.registry import Mode
from django_outbox.exceptions import HandlerInterrupted, ImproperlyConfiguredOutbox
from django_outbox.runtime.limits import running_calls
from django_outbox.runtime.stop import stop_on_signals
from django_outbox.transports.memory import InMemorySource
from django_outbox.transports.worker import Worker, share_process
from tests.support.databases import (
    on_every_database,
    on_mysql,
    on_postgresql,
    on_postgresql_and_mysql,
)
from tests.support.messages import received
from tests.support.threads import PATIENCE, elsewhere, wait_until
from tests.testapp.models import LedgerEntry

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("database")]
forks = pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")


def book(message=None):
    LedgerEntry.objects.create(account="sales", amount=1)


def run(*steps, message=None, mode="transactional", **options):
    options["mode"] = Mode(mode)
    declared = Consumer(name="ledger", handler=lambda _: [each() for each in steps], **options)
    return deliver(declared, message or received())


def sql(statement):
    with connection.cursor() as cursor:
        cursor.execute(statement)


def assert_only_the_next_one_succeeds():
    assert run(book) == Ack(Processed.HANDLED)
    assert elsewhere(LedgerEntry.objects.count).result() == 1


def sleeps():
    with suppress(Exception):
        time.sleep(2 * PATIENCE)


def computes():
    while True:
        pass


def reads():
    ours, theirs = socket.socketpair()
    with ours, theirs:
        ours.recv(1)


def queries():
    endless = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i FROM n) SELECT count(*) FROM n"
    slow = {"postgresql": "SELECT pg_sleep(600)", "mysql": "SELECT SLEEP(600)"}
    sql(slow.get(connection.vendor, endless))


def assert_timed_out(disposition):
    assert isinstance(disposition, RetryLater)
    assert disposition.cause == "timed_out"
    assert re.search(r"test_guard.py:\d+ in \w+\(\)", disposition.reason)


@on_postgresql
@pytest.mark.parametrize("hang", [sleeps, computes, reads])
def test_a_handler_is_interrupted_at_its_time_limit(hang):
    assert_timed_out(run(book, hang, timeout=0.2))
    assert_only_the_next_one_succeeds()


@on_every_database
@pytest.mark.parametrize("mode", ["transactional", "seen"])
@pytest.mark.parametrize("in_thread", [False, True])
def test_a_query_is_cancelled_at_the_time_limit(mode, in_thread):
    def attempt():
        assert_timed_out(run(queries, timeout=0.2, mode=mode))
        assert_only_the_next_one_succeeds()

    elsewhere(attempt).result() if in_thread else attempt()


@on_postgresql
def test_the_timeout_setting_interrupts_a_cpu_bound_handler_outside_the_main_thread(
    outbox_settings,
):
    outbox_settings(CONSUMERS={"TIMEOUT": 0.2})
    assert_timed_out(elsewhere(lambda: run(book, computes)).result())
    assert run(lambda: time.sleep(0.3), book, timeout=PATIENCE) == Ack(Processed.HANDLED)
    assert LedgerEntry.objects.count() == 1


@on_postgresql
def test_a_handler_that_swallows_its_interruption_still_fails():
    def swallows():
        with suppress(BaseException):
            sleeps()

    assert_timed_out(run(swallows, book, timeout=0.2))
    assert_only_the_next_one_succeeds()


@on_postgresql
def test_an_interruption_can_be_caught_and_log_locks_and_cache_connections_are_released(
    monkeypatch,
):
    def locks_and_sleeps():
        monkeypatch.setattr(caches["default"], "close", lambda: steps.append("closed"))
        handler.acquire()
        try:
            sleeps()
        except HandlerInterrupted:
            steps.append("caught")
            raise

    steps, handler = [], logging.Handler()
    monkeypatch.setattr(logging.getLogger("shop"), "handlers", [handler])
    assert_timed_out(run(locks_and_sleeps, timeout=0.2))
    assert steps == ["caught", "closed"]
    assert elsewhere(
        lambda: handler.lock.acquire(blocking=False) and not handler.release()
    ).result()


@on_postgresql
def test_an_on_commit_callback_has_the_time_limit_too():
    assert run(lambda: transaction.on_commit(sleeps), timeout=0.5) == Ack(Processed.HANDLED)


@on_postgresql
def test_only_the_message_that_hangs_fails_in_a_batch():
    messages = [received(), received()]

    def handle(batch):
        if messages[0].id in [each.id for each in batch]:
            sleeps()

    failed, handled = deliver_batch(
        Consumer(name="ledger", handler=handle, batch=2, timeout=0.2), messages
    )
    assert_timed_out(failed)
    assert handled == Ack(Processed.HANDLED)


@on_postgresql
def test_a_worker_thread_that_receives_an_overdue_message_interrupts_its_running_handler(
    outbox_settings,
):
    outbox_settings(CONSUMERS={"CONSUMER_TIMEOUT": 0.01, "MAX_ATTEMPTS": 1})
    hangs = Consumer(name="ledger", patterns=("#",), handler=lambda _: (book(), computes()))
    first, second = workers = [Worker(InMemorySource(), [hangs]) for _ in range(2)]
    share_process(workers)
    message = received()
    for each in workers:
        each.source.send(message)
    thread = elsewhere(lambda: first.run(until_empty=True))
    wait_until(lambda: any(each.is_overdue(0.01) for each in running_calls()), "it is overdue")
    assert second.run(until_empty=True) == thread.result() == 1
    assert_only_the_next_one_succeeds()


@on_postgresql
@pytest.mark.parametrize("timeout", [0, -1, "5", True, float("nan"), timedelta(0)])
def test_an_invalid_time_limit_is_refused(timeout):
    with pytest.raises(ImproperlyConfiguredOutbox, match="timeout"):
        consumer("a.b", name="refused", timeout=timeout)(book)


@on_every_database
@pytest.mark.parametrize(
    ("begin", "mode"),
    [
        (lambda: sql("BEGIN"), "seen"),
        (lambda: transaction.set_autocommit(False), "seen"),
        (lambda: transaction.atomic().__enter__(), "seen"),
        (lambda: transaction.atomic().__enter__(), "transactional"),
    ],
)
def test_a_transaction_that_is_left_open_fails_only_its_own_message(begin, mode):
    disposition = run(begin, book, mode=mode)
    assert isinstance(disposition, RetryLater)
    assert disposition.reason.startswith("TransactionMisused")
    assert_only_the_next_one_succeeds()


@on_every_database
def test_an_aborted_transaction_is_rolled_back():
    disposition = run(lambda: sql("BEGIN"), book, lambda: sql("SELECT nonsense"), mode="seen")
    assert isinstance(disposition, RetryLater)
    assert_only_the_next_one_succeeds()


@on_mysql
def test_autocommit_that_a_statement_has_turned_off_is_restored():
    assert run(lambda: sql("SET autocommit = 0"), mode="seen") == Ack(Processed.HANDLED)
    assert connection.connection.get_autocommit()


@on_every_database
def test_autocommit_is_restored_after_a_handler_turned_it_off():
    steps = (lambda: transaction.set_autocommit(False), book, transaction.commit)
    assert run(*steps, mode="seen") == Ack(Processed.HANDLED)
    assert transaction.get_autocommit()


@on_postgresql
def test_the_language_and_the_time_zone_are_restored():
    def state():
        return translation.get_language(), timezone.get_current_timezone_name()

    steps = (lambda: translation.activate("de"), lambda: timezone.activate("Asia/Tokyo"))
    before = state()
    run(*steps)
    assert state() == before
    with translation.override("fr"), timezone.override("Europe/Paris"):
        run(*steps, lambda: 1 / 0)
        assert state() == ("fr", "Europe/Paris")


@pytest.mark.parametrize("then", [lambda: None, lambda: 1 / 0])
def test_the_worker_still_stops_after_a_handler_has_replaced_its_signal_handler(then):
    with stop_on_signals() as stop:
        run(lambda: signal.signal(signal.SIGTERM, signal.SIG_IGN), then)
        signal.raise_signal(signal.SIGTERM)
        assert stop.reason == "SIGTERM"


@on_every_database
def test_closing_the_connection_counts_as_an_attempt():
    disposition = run(book, close_old_connections, book)
    assert isinstance(disposition, RetryLater)
    assert "close_old_connections" in disposition.reason
    assert_only_the_next_one_succeeds()


@on_postgresql
@pytest.mark.parametrize("then", [book, lambda: None])
def test_an_idle_in_transaction_timeout_counts_as_an_attempt(then):
    impatient = "SET LOCAL idle_in_transaction_session_timeout = 50"
    disposition = run(book, lambda: sql(impatient), lambda: time.sleep(0.3), then)
    assert isinstance(disposition, RetryLater)
    assert_only_the_next_one_succeeds()


@on_postgresql_and_mysql
def test_an_idle_timeout_counts_as_an_attempt_even_if_the_server_gives_no_reason(monkeypatch):
    options = connection.settings_dict.setdefault("OPTIONS", {})
    if connection.vendor == "mysql":
        monkeypatch.setitem(options, "init_command", "SET SESSION wait_timeout = 1")
    else:
        monkeypatch.setitem(options, "options", "-c idle_in_transaction_session_timeout=1s")
    connection.close()
    disposition = run(book, lambda: time.sleep(2), book)
    connection.close()
    assert isinstance(disposition, RetryLater)


@on_postgresql
def test_a_handler_in_seen_mode_is_not_repeated_after_an_idle_session_timeout():
    steps = (lambda: sql("SET idle_session_timeout = 50"), lambda: time.sleep(0.3))
    assert run(*steps, mode="seen") == Ack(Processed.HANDLED)


@on_postgresql_and_mysql
def test_lost_connections_are_still_counted_after_a_restart(monkeypatch):
    def cut():
        is_mysql = connection.vendor == "mysql"
        sql("KILL CONNECTION_ID()" if is_mysql else "SELECT pg_terminate_backend(pg_backend_pid())")

    monkeypatch.setattr(lost_connections, "MAX_LOST_CONNECTIONS", 2)
    message, outcomes = received(), []
    for _ in range(4):
        outcomes.append(type(run(cut, message=message)))
        lost_connections._unstored.clear()
    assert outcomes == [Postpone, Postpone, GiveUp, Postpone]  # The last one follows a requeue.


def count_entries(_):
    return LedgerEntry.objects.count()


@forks
@on_postgresql
def test_a_handler_can_use_a_process_pool_without_affecting_its_transaction_or_worker():
    def in_pool():
        with multiprocessing.get_context("fork").Pool(2) as pool:
            assert pool.map(count_entries, range(2)) == [0, 0]

    with stop_on_signals() as stop:
        assert run(book, in_pool, timeout=PATIENCE) == Ack(Processed.HANDLED)
        assert not stop.wait(0)
    assert LedgerEntry.objects.count() == 1


@forks
@on_postgresql
def test_a_forked_child_does_not_become_a_worker():
    def fork():
        if not (pid := os.fork()):
            sys.exit(7)
        assert os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) == 7

    assert run(book, fork) == Ack(Processed.HANDLED)
    assert LedgerEntry.objects.count() == 1
