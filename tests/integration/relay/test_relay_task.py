"""How the relay task, which Celery beat starts, appears to operators."""

from __future__ import annotations

import json
from datetime import timedelta

import pytest
from django.db import transaction

from django_outbox import enqueue, tasks
from django_outbox.consumers.history.figures import RELAYS, TOTAL
from django_outbox.contrib.health.views import HealthView
from django_outbox.databases.clock import DatabaseNow
from django_outbox.models import RelayProcess
from django_outbox.operations.diagnoses import Level, diagnose
from django_outbox.operations.monitoring.stats import collect_stats
from django_outbox.publishers.base import Outcome
from django_outbox.relay.loop import Relay
from django_outbox.testing import ScriptedPublisher
from tests.support.databases import on_every_database
from tests.support.history import recorded
from tests.support.threads import wait_until

pytestmark = pytest.mark.slow


def send(count=1):
    with transaction.atomic():
        for number in range(count):
            enqueue("invoice.issued", {"n": number})


def last_ran(seconds):
    RelayProcess.objects.update(seen_at=DatabaseNow() - timedelta(seconds=seconds))


def health(rf):
    response = HealthView.as_view()(rf.get("/"))
    return response.status_code, [each["code"] for each in json.loads(response.content)["troubles"]]


@on_every_database
def test_runs_of_the_relay_task_on_several_hosts_show_as_one_running_relay(
    database, rf, monkeypatch
):
    for host in ("one", "two"):
        monkeypatch.setattr("socket.gethostname", lambda host=host: host)
        send(2)
        tasks.relay()
    stats = collect_stats()
    assert [(each.name, each.state) for each in stats.relays] == [("Celery beat", "running")]
    assert RelayProcess.objects.get().published == 4
    assert diagnose(stats) == []
    assert health(rf) == (200, [])


def test_a_run_of_the_relay_task_records_history_for_the_charts(database, monkeypatch):
    monkeypatch.setattr(tasks, "_measured_in", 0)
    send(3)
    tasks.relay()
    wait_until(lambda: recorded(RELAYS).handled == 3, "the published messages are counted")
    wait_until(lambda: recorded(TOTAL).backlog is not None, "the backlog is measured")


@pytest.mark.parametrize("silence", [120, 7200])
def test_a_stopped_celery_beat_is_reported_until_the_relay_task_runs_again(database, rf, silence):
    tasks.relay()
    last_ran(silence)
    stats = collect_stats()
    (found,) = [each for each in diagnose(stats) if each.code == "no_relay"]
    assert (found.level, stats.relays[0].state) == (Level.WARNING, "stopped")
    assert "Celery beat" in found.advice
    assert health(rf) == (503, ["no_relay"])
    tasks.relay()
    assert health(rf) == (200, [])


@pytest.mark.parametrize(("interval", "settings_"), [(60, {}), (300, {"ALERT_LAG": 300})])
def test_the_interval_between_two_runs_is_not_reported_as_a_problem(
    database, rf, outbox_settings, interval, settings_
):
    outbox_settings(**settings_)
    tasks.relay()
    last_ran(interval + 1)
    assert health(rf) == (200, [])


@on_every_database
def test_an_open_circuit_breaker_is_remembered_across_runs_of_the_relay_task(database):
    def run(publisher):
        Relay(publisher_for=lambda alias: publisher, is_task=True).drain()
        return collect_stats().relays[0].open_since

    def down():
        return ScriptedPublisher(lambda message: Outcome.BROKER_DOWN)

    send()
    first = run(down())
    assert list(first) == ["default"]
    assert run(down()) == first
    assert run(ScriptedPublisher()) == {}
