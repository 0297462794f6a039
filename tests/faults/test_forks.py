"""A worker's pool never forks during our background work, and goes on forking without a database."""

import os
from contextlib import closing, suppress
from threading import Event
from types import SimpleNamespace

import pytest
from celery import Celery
from celery.concurrency.prefork import TaskPool
from django.db import OperationalError, connection

from django_outbox.brokers.celery.names import RELAY_TASK
from django_outbox.celery_workers import forking
from django_outbox.databases import watchdog
from django_outbox.databases.connecting import own_connection
from django_outbox.foundation.background.agenda import Track, agenda
from django_outbox.models import OutboxMessage
from tests.support.databases import on_databases, on_postgresql
from tests.support.observed import open_site, site, stored_statuses, wait_until
from tests.support.proxy import TcpProxy
from tests.support.threads import PATIENCE

__all__ = ["open_site", "site"]

MANY = pytest.param(1000, marks=[pytest.mark.deep, pytest.mark.timeout(900)])
sizes = pytest.mark.parametrize("forks", [8, MANY])


def start(site, *arguments, **more):
    options = ["--max-tasks-per-child", "1", "--include", "tests.transports.forking_tasks"]
    return site.worker("prefork", 4, *options, *arguments, **more)


def lines(site, name):
    file = site.workers.folder / name
    return file.read_text().split() if file.exists() else []


def run_durable_calls(site, numbers):
    calls = [site.call(f"call-{each}").send() for each in numbers]
    site.settle()
    statuses = stored_statuses()
    assert [(each.runs, statuses[each.id]) for each in calls] == [(1, ["done"])] * len(calls)


def assert_clean_forks(site, count):
    wait_until(lambda: len(lines(site, "forks")) >= count + 4, "each process has been replaced")
    assert set(lines(site, "forks")) == {"clean"}


@on_databases("sqlite", "postgresql")
@sizes
def test_no_process_inherits_a_lock_and_an_idle_worker_has_four_threads(site, forks):
    def has_few_threads():
        for reply in site.app.control.broadcast("own_threads", reply=True, limit=1):
            counts.extend(map(len, reply.values()))
        return len(counts) >= 3 and max(counts[-3:]) <= 4

    worker, counts = start(site), []
    run_durable_calls(site, range(forks))
    assert_clean_forks(site, forks)
    wait_until(has_few_threads, "the worker has at most four threads of ours")
    assert worker.stop() == 0


@pytest.mark.full
@on_postgresql
@sizes
def test_plain_tasks_run_while_the_database_is_silent(site, forks):
    server, plain = connection.settings_dict, min(forks, 40)
    site.outbox = {**site.outbox, "LEASE": 60}  # The watchdog's usual timeouts grow with it.
    with (
        TcpProxy(server["HOST"], int(server["PORT"] or 5432)) as proxy,
        closing(Celery(broker=site.app.conf.broker_url, set_as_current=False)) as other_app,
    ):
        start(site, database={"HOST": "127.0.0.1", "PORT": proxy.port})
        run_durable_calls(site, range(forks // 2))
        # A call can run before its batch is settled, which an outage would prolong until the lease ends.
        wait_until(lambda: not OutboxMessage.objects.pending().exists(), "the batches are settled")
        proxy.stall()
        other_app.send_task(RELAY_TASK)
        for number in range(plain):
            other_app.send_task("count", [number])
        for number in range(plain):
            wait_until(lambda n=number: str(n) in lines(site, "counted"), "a plain task has run")
        proxy.flow()
        run_durable_calls(site, range(forks // 2, forks))
        assert_clean_forks(site, forks + plain)


def finishes_before_a_fork(alias, sql):
    def search():
        with closing(own_connection(alias)) as own, own.cursor() as cursor:
            began.set()
            with suppress(OperationalError):
                cursor.execute(sql)
                finished.set()

    began, finished = Event(), Event()
    agenda.plan(search, track=Track("search"))
    assert began.wait(PATIENCE)
    is_paused = agenda.pause(PATIENCE)
    agenda.resume()
    assert is_paused
    return finished.is_set()


@pytest.mark.full
@on_postgresql
def test_a_slow_statement_gives_way_to_a_fork_but_finishes_in_the_end(
    database, monkeypatch, caplog
):
    monkeypatch.setattr(watchdog, "_FORK_HURRY", 0.1)
    monkeypatch.setattr(watchdog._watchdog, "fork_patience", 0.5)
    assert not finishes_before_a_fork("default", f"SELECT pg_sleep({PATIENCE})")
    assert finishes_before_a_fork("default", "SELECT pg_sleep(1.8)")
    assert "runs a slow statement" in caplog.text


@pytest.mark.full
@on_databases("postgresql", "mysql")
def test_a_wait_for_a_lock_gives_way_to_a_fork(database, monkeypatch, caplog):
    monkeypatch.setattr(watchdog, "_FORK_HURRY", 0.1)
    table = OutboxMessage._meta.db_table
    with closing(own_connection(database.alias)) as migration, migration.cursor() as cursor:
        cursor.execute("BEGIN")
        cursor.execute(f"LOCK TABLE {table} {'WRITE' if migration.vendor == 'mysql' else ''}")
        assert not finishes_before_a_fork(database.alias, f"SELECT 1 FROM {table}")
    assert "waits for a lock" in caplog.text
    assert "stopped answering" not in caplog.text


@pytest.mark.full
@pytest.mark.filterwarnings("ignore:This process .* is multi-threaded:DeprecationWarning")
def test_a_pool_without_an_event_loop_waits_for_a_job_and_logs_that(monkeypatch, caplog):
    def job():
        began.set()
        wait_until(lambda: "outbox stuck" in caplog.text, "the delay is logged")

    monkeypatch.setattr(forking, "_WARN_AFTER", 0.3)
    worker, began = SimpleNamespace(pool=TaskPool(1)), Event()
    forking.ForksSafely(worker).create(worker)
    pool = worker.pool.BlockingPool(1, maxtasksperchild=1)
    try:
        agenda.plan(job, track=Track("stuck"))
        assert began.wait(PATIENCE)
        assert len({pool.apply_async(os.getpid).get(PATIENCE) for _ in range(2)}) == 2
    finally:
        pool.terminate()
    assert [getattr(each, "event", "") for each in caplog.records].count("fork_delayed") == 1
