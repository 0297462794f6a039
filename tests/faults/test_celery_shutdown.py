"""A cold shutdown counts no attempt, although a hard time limit ends the process in the same way."""

import os
import signal

import pytest

from django_outbox.models import Delivery
from tests.support.threads import wait_until
from tests.support.woken import woken
from tests.support.workers import workers
from tests.testapp.models import LedgerEntry

__all__ = ["woken", "workers"]


@pytest.mark.full_except("prefork-3")
@pytest.mark.parametrize(
    ("pool", "stop", "environment"),
    [
        ("prefork", signal.SIGQUIT, {}),
        ("prefork", signal.SIGTERM, {"REMAP_SIGTERM": "SIGQUIT"}),  # As on Heroku.
        ("solo", signal.SIGQUIT, {}),
        ("gevent", signal.SIGQUIT, {}),
    ],
)
def test_a_cold_shutdown_counts_no_attempt(woken, pool, stop, environment):
    worker = woken.worker("--pool", pool, "--time-limit", "300", **environment)
    woken.send("invoice.issued", {"do": "sleep", "seconds": 60})
    woken.diary.wait_for("handling")
    worker.signal(stop)
    worker.wait()
    delivery = Delivery.objects.get()
    assert (delivery.attempts, LedgerEntry.objects.count()) == (0, 0), worker.text
    assert "shut down" in delivery.last_error


@pytest.mark.full
def test_a_cold_shutdown_during_a_query_counts_no_attempt(woken):
    worker = woken.worker("--pool", "solo", "--time-limit", "300")
    woken.send("invoice.issued", {"do": "query", "seconds": 5})
    woken.diary.wait_for("querying")
    worker.signal(signal.SIGQUIT)
    worker.wait()
    assert Delivery.objects.get().attempts == 0, worker.text


def test_the_workers_hard_time_limit_still_counts(woken):
    woken.worker("--time-limit", "3")
    woken.send("invoice.issued", {"do": "hang", "seconds": 60})
    wait_until(
        lambda: woken.tick() or woken.diary.entries("handling")[1:], "it is repeated", every=1
    )
    assert woken.diary.entries("handling")[1]["attempt"] == 2


@pytest.mark.full
def test_a_signal_for_only_the_pool_process_counts(woken):
    woken.worker("--time-limit", "300")
    woken.send("invoice.issued", {"do": "sleep", "seconds": 60})
    woken.diary.wait_for("handling")
    os.kill(woken.diary.entries("handling")[0]["pid"], signal.SIGTERM)
    wait_until(
        lambda: woken.tick() or woken.diary.entries("handling")[1:], "it is repeated", every=1
    )
    assert woken.diary.entries("handling")[1]["attempt"] == 2


@pytest.mark.full
def test_a_signal_for_all_processes_counts_no_attempt(woken):
    worker = woken.worker("--time-limit", "300")
    woken.send("invoice.issued", {"do": "sleep", "seconds": 60})
    woken.diary.wait_for("handling")
    os.kill(woken.diary.entries("handling")[0]["pid"], signal.SIGTERM)
    worker.signal(signal.SIGTERM)
    worker.wait()
    assert Delivery.objects.get().attempts == 0, worker.text


@pytest.mark.full
def test_the_threads_pool_lets_the_attempt_finish(woken):
    worker = woken.worker("--pool", "threads")
    woken.send("invoice.issued", {"do": "sleep", "seconds": 2})
    woken.diary.wait_for("handling")
    worker.signal(signal.SIGQUIT)
    worker.wait()
    assert (Delivery.objects.get().status, LedgerEntry.objects.count()) == ("done", 1)
