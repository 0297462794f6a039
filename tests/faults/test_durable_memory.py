"""The caller, the worker's main process and its pool use no more memory after many calls than after a few."""

import os
from pathlib import Path

import pytest

from django_outbox.models import Delivery
from tests.support.threads import wait_until
from tests.support.woken import project_of
from tests.support.workers import workers
from tests.transports import durable_app

__all__ = ["workers"]

pytestmark = pytest.mark.deep

#: Other tests' processes start faster because they hardly collect garbage and take memory in large pages.
#: See tests/support/startup and tests/conftest.py. A worker that is measured needs Python's defaults.
UNTUNED = {"PYTHONPATH": "", "PYTHONMALLOC": ""}


@pytest.fixture
def project(request, database, workers, outbox_settings, monkeypatch):
    yield from project_of(
        durable_app, request, workers, outbox_settings, monkeypatch, DURABLE=["archive", "plain"]
    )


def status(pid, field):
    return int(Path(f"/proc/{pid}/status").read_text().partition(f"{field}:")[2].split()[0])


@pytest.mark.timeout(1800)
@pytest.mark.parametrize(
    ("calls", "size", "allowed_kb"), [(20_000, 1000, 8000), (100, 1_000_000, 30_000)]
)
def test_memory_stays_level_in_every_process(no_forks, project, calls, size, allowed_kb):
    # In each thread's own arena, glibc may keep the space of one batch. That swings by 10 MB.
    project.worker("--pool", "prefork", "--concurrency", "1", MALLOC_ARENA_MAX="1", **UNTUNED)
    project.app.tasks["plain"].delay("first")
    project.diary.wait_for("ended")
    pool = project.diary.entries("ended")[0]["pid"]
    pids = {"caller": os.getpid(), "main": status(pool, "PPid"), "pool": pool}
    ended = Delivery.objects.filter(status__in=["done", "dead"])

    def memory_after(count):
        total = ended.count() + count
        for number in range(count):
            project.app.tasks["archive"].delay(number, "x" * size)
        wait_until(lambda: ended.count() >= total, "the calls have ended", every=1, patience=1500)
        return {name: status(pid, "RssAnon") for name, pid in pids.items()}

    before, after = memory_after(calls // 10), memory_after(calls)
    growth = {name: after[name] - before[name] for name in pids}
    assert max(growth.values()) < allowed_kb, growth
