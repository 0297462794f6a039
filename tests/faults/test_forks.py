"""A worker's pool never forks during our background work, and goes on forking without a database."""

from contextlib import closing
from threading import Event

import pytest
from celery import Celery
from django.db import OperationalError, connection

from django_outbox.background.agenda import Lane, agenda
from django_outbox.brokers.celery.names import RELAY_TASK
from django_outbox.databases.connecting import own_connection
from tests.support.databases import on_databases, on_postgresql
from tests.support.observed import open_site, site, wait_until
from tests.support.proxy import TcpProxy
from tests.support.threads import PATIENCE

__all__ = ["open_site", "site"]

sizes = pytest.mark.parametrize("forks", [8, pytest.param(1000, marks=pytest.mark.deep)])


def start(site, *arguments, **more):
    options = ["--max-tasks-per-child", "1", "--include", "tests.transports.forking_tasks"]
    return site.worker("prefork", 4, *options, *arguments, **more)


def lines(site, name):
    file = site.workers.folder / name
    return file.read_text().split() if file.exists() else []


def run_durable_calls(site, numbers):
    calls = [site.call(f"call-{each}").send() for each in numbers]
    site.settle()
    assert [(each.runs, each.statuses) for each in calls] == [(1, ["done"])] * len(calls)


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
        proxy.stall()
        other_app.send_task(RELAY_TASK)
        for number in range(plain):
            other_app.send_task("count", [number])
        for number in range(plain):
            wait_until(lambda n=number: str(n) in lines(site, "counted"), "a plain task has run")
        proxy.flow()
        run_durable_calls(site, range(forks // 2, forks))
        assert_clean_forks(site, forks + plain)


@on_postgresql
def test_a_statement_that_keeps_a_fork_waiting_is_ended(database, monkeypatch):
    def search():
        with closing(own_connection("default")) as own, own.cursor() as cursor:
            began.set()
            try:
                cursor.execute("SELECT pg_sleep(%s)", [PATIENCE])
            except OperationalError:
                ended.set()

    monkeypatch.setattr("django_outbox.databases.watchdog._FORK_PATIENCE", 0.5)
    began, ended = Event(), Event()
    agenda.plan(search, lane=Lane("search"))
    assert began.wait(PATIENCE)
    is_paused = agenda.pause(PATIENCE)
    agenda.resume()
    assert (is_paused, ended.is_set()) == (True, True)
