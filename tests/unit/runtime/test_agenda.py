import sys
import threading
import time
from types import SimpleNamespace

import pytest
from celery.concurrency.prefork import TaskPool

from django_outbox.brokers.celery.compat import guard_forks
from django_outbox.foundation.background.agenda import Track, agenda
from tests.support.threads import PATIENCE, wait_until


@pytest.fixture
def slow_job():
    """The event that ends a running job."""
    began, ends = threading.Event(), threading.Event()

    def job():
        began.set()
        ends.wait(PATIENCE)

    agenda.plan(job, track=Track("search"))
    assert began.wait(PATIENCE)
    yield ends
    ends.set()
    agenda.resume()


def test_a_track_keeps_its_order_and_the_earliest_job_of_a_key(slow_job):
    ran, track = [], Track("search")
    for name, after, key in [("late", 3600, "key"), ("first", 0, "key"), ("second", 0, None)]:
        agenda.plan(lambda name=name: ran.append(name), after, key, track)
    assert not agenda.finish(track, 0)
    slow_job.set()
    assert agenda.finish(track, PATIENCE)
    assert ran == ["first", "second"]


def test_a_thread_is_woken_only_for_a_job_that_is_due_soon(monkeypatch):
    notifiers, notify = [], agenda._planned.notify

    def note(*args):
        notifiers.append(threading.get_ident())
        notify(*args)

    monkeypatch.setattr(agenda._planned, "notify", note)
    for after, expected in (0.01, 1), (1, 0):
        notifiers.clear()
        agenda.plan((ran := threading.Event()).set, after, track=Track("test", ran))
        assert ran.wait(PATIENCE)
        assert notifiers.count(threading.get_ident()) == expected


def test_a_job_that_plans_another_does_not_start_a_thread_each_time():
    threads = set()

    def second(done):
        threads.add(threading.current_thread())
        done.set()

    def first(done):
        threads.add(threading.current_thread())
        agenda.plan(lambda: second(done), track=Track("second"))
        done.wait(PATIENCE)

    agenda.plan(lambda: None, 3600, track=(later := Track("later")))
    for _ in range(50):
        agenda.plan(lambda: first(threading.Event()), track=Track("first"))
        assert agenda.finish(Track("first"), PATIENCE)
        assert agenda.finish(Track("second"), PATIENCE)
    agenda.cancel(later)
    assert len(threads) < 10


def test_only_urgent_jobs_start_while_a_fork_waits(slow_job, monkeypatch):
    monkeypatch.setattr("django_outbox.foundation.background.agenda._TURN", PATIENCE)
    renewed, searched = threading.Event(), threading.Event()
    assert not agenda.pause(0.001)
    agenda.plan(searched.set, track=Track("other"))
    agenda.plan(renewed.set, track=Track("leases", is_urgent=True))
    assert renewed.wait(PATIENCE)
    slow_job.set()
    assert agenda.pause(PATIENCE)
    agenda.plan(renewed.clear, track=Track("leases", is_urgent=True))
    assert (searched.wait(0.05), renewed.is_set()) == (False, True)
    agenda.resume()
    wait_until(lambda: searched.is_set() and not renewed.is_set(), "both jobs have run")


def test_a_fork_that_stops_asking_loses_its_turn(slow_job, monkeypatch):
    monkeypatch.setattr("django_outbox.foundation.background.agenda._TURN", 0.01)
    assert not agenda.pause(0)
    agenda.plan((ran := threading.Event()).set, track=Track("other"))
    assert ran.wait(PATIENCE)


def test_a_time_limit_at_any_line_of_plan_does_not_block_the_key():
    def interrupt(frame, event, argument):
        if frame.f_code.co_name != "_add":
            return None
        if event == "line" and next(lines) == 0:
            raise TimeoutError
        return interrupt

    for number in range(4):
        lines, ran, tracer = iter(range(number, -99, -1)), threading.Event(), sys.gettrace()
        sys.settrace(interrupt)
        try:
            with pytest.raises(TimeoutError):
                agenda.plan(ran.set, key=ran)
        finally:
            sys.settrace(tracer)
        agenda.plan(ran.set, key=ran)
        assert ran.wait(PATIENCE)


def test_jobs_run_while_the_callers_clock_is_frozen(monkeypatch):
    def frozen():  # Like freezegun, which replaces every reference, and spares other threads.
        return 1.7e9 if threading.current_thread() is caller else time.monotonic()

    module, caller = sys.modules[Track.__module__], threading.current_thread()
    for name in [name for name, value in vars(module).items() if value is time.monotonic]:
        monkeypatch.setattr(module, name, frozen)
    agenda.plan((ran := threading.Event()).set)
    assert ran.wait(PATIENCE)


@pytest.mark.canary
@pytest.mark.parametrize(("name", "threads"), [("Pool", False), ("BlockingPool", True)])
def test_billiard_starts_every_process_through_the_guard(name, threads):
    asked, classes = [], SimpleNamespace(Pool=TaskPool.Pool, BlockingPool=TaskPool.BlockingPool)
    guard_forks(classes, lambda fork, retry: asked.append(retry))
    pool = getattr(classes, name)(1, threads=False)
    pool.threads = threads
    pool.maintain_pool()
    pool._terminate.cancel()
    assert (asked, pool._pool) == ([None, None if threads else pool.maintain_pool], [])
