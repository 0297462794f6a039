"""A pool that spawns its processes behaves like one that forks them."""

import signal

import pytest

from django_outbox.models import ConsumerProcess, Delivery, OutboxMessage
from tests.support.celery_versions import SPAWNING, can_spawn
from tests.support.databases import on_postgresql
from tests.support.threads import wait_until
from tests.support.woken import project_of, woken
from tests.support.workers import workers
from tests.testapp.models import LedgerEntry
from tests.transports import durable_app

__all__ = ["woken", "workers"]

pytestmark = [on_postgresql, can_spawn]


@pytest.fixture
def project(request, database, workers, outbox_settings, monkeypatch):
    yield from project_of(
        durable_app, request, workers, outbox_settings, monkeypatch, DURABLE=["#"]
    )


def test_a_tasks_own_calls_and_revokes_are_stored_and_roll_back(project):
    project.conf |= SPAWNING
    project.worker("--concurrency=1")
    project.app.tasks["booking"].delay()
    wait_until(lambda: Delivery.objects.done().count() == 2, "both calls have ended")
    assert sorted(each.account for each in LedgerEntry.objects.all()) == ["booking", "receipt"]
    assert OutboxMessage.objects.get(correlation_id="later").revoked_at


@pytest.mark.full
def test_attempts_reach_the_dashboard_and_a_cold_shutdown_counts_none(woken):
    def handled():
        rows = ConsumerProcess.objects.all()
        return sum(report.get("handled", 0) for each in rows for report in each.reports)

    woken.conf |= SPAWNING
    worker = woken.worker("--concurrency=1")
    woken.send("order.placed", {})
    wait_until(lambda: handled() == 1, "the heartbeat has the attempt", every=0.1)
    [slow] = woken.send("invoice.issued", {"do": "sleep", "seconds": 60})
    woken.diary.wait_for("handling", slow)
    worker.signal(signal.SIGQUIT)
    worker.wait()
    assert Delivery.objects.get(message_id=slow).attempts == 0
