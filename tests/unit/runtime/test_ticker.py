import threading

import pytest

from django_outbox.foundation.background.agenda import agenda
from django_outbox.runtime.ticker import Ticker
from tests.support.threads import PATIENCE, wait_until


def test_a_job_is_repeated_after_an_error_and_beside_a_slow_job(caplog):
    def renew():
        calls.append("renew")
        if len(calls) == 1:
            raise ValueError("secret")

    calls, go_on = [], threading.Event()
    with Ticker("slow", lambda: go_on.wait(PATIENCE), 0), Ticker("lease", renew, 0.001):
        wait_until(lambda: len(calls) > 2, "it has been repeated")
        go_on.set()
    assert [each.event for each in caplog.records] == ["job_failed"]
    assert "secret" not in caplog.text


def test_a_short_block_still_has_its_first_and_last_call():
    calls = []
    with Ticker("history", lambda: calls.append("first"), 0, last=lambda: calls.append("last")):
        pass
    assert calls == ["first", "last"]


@pytest.mark.parametrize("interval", [0, 60])
def test_a_block_ends_although_no_thread_can_start(monkeypatch, interval):
    def refuse(thread):
        raise RuntimeError("can't create new thread at interpreter shutdown")

    monkeypatch.setattr(
        "django_outbox.foundation.background.agenda.register_at_fork", lambda **_: None
    )
    monkeypatch.setattr("django_outbox.runtime.ticker.agenda", type(agenda)())
    monkeypatch.setattr(threading.Thread, "start", refuse)
    calls = []
    with Ticker("lease", lambda: calls.append("job"), interval):
        calls.append("block")
    assert calls == ["block"]
