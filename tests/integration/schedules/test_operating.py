"""Schedules on the dashboard, their diagnoses, and the buttons that run, pause and resume them."""

from datetime import timedelta
from uuid import uuid4

import pytest
from django.utils import timezone

from django_outbox.models import AuditEntry, OutboxMessage, Schedule
from django_outbox.operations.diagnoses import Level, diagnose
from django_outbox.operations.monitoring.status import collect_status
from django_outbox.operations.pauses.status import other_pauses
from django_outbox.schedules.scheduler import Scheduler
from tests.integration.admin.conftest import browse
from tests.integration.schedules.conftest import Process, enqueued, tick
from tests.support import tenants
from tests.support.databases import on_every_database_and_mongodb

__all__ = ["browse"]

pytestmark = pytest.mark.usefixtures("database")
LIST = "/admin/django_outbox/schedule/"
DASHBOARD = "/admin/django_outbox/outboxmessage/dashboard/"
RARELY = timedelta(days=366)


def problems():
    found = diagnose(collect_status())
    return [(each.code, each.level) for each in found if each.code.startswith("schedule_")]


def post(client, action, **data):
    return client.post(f"{LIST}tick/{action}/", {"key": uuid4(), **data}, follow=True)


@pytest.mark.slow
@on_every_database_and_mongodb
def test_a_schedule_is_reported_until_a_relay_runs_it():
    tick(every=RARELY)
    assert [code for code, _ in problems()] == ["schedule_not_started"]
    Process().check("2020-01-01 00:00")
    Process().check("2020-01-01 00:01")
    assert [code for code, _ in problems()] == ["schedule_overdue"]
    assert problems()[0][1] is Level.ERROR
    Scheduler("default").run_due()
    assert problems() == []
    [seen] = collect_status().extra["schedules"]
    assert seen.last_run < seen.next_run == enqueued()[-1] + RARELY


@pytest.mark.slow
def test_a_failing_schedule_is_reported_with_its_error(browse):
    tick(event=lambda time: 1 / 0)
    Process().check("09:30", "10:00")
    assert problems() == [("schedule_failing", Level.ERROR)]
    client = browse("operate_schedule")
    assert "ZeroDivisionError at test_operating.py" in client.get(LIST).text
    assert "could not be enqueued. ZeroDivisionError" in post(client, "run").text
    assert AuditEntry.objects.get().outcome == "partial"


@pytest.mark.slow
def test_dropped_occurrences_are_reported_for_a_day(monkeypatch):
    monkeypatch.setattr("django_outbox.schedules.scheduler.MOST_MISSED", 2)
    tick(every=RARELY)
    Process().check("2020-01-01 00:00")
    Scheduler("default").run_due()
    assert problems() == [("schedule_missed", Level.WARNING)]
    [(first, last, dropped_at)] = Schedule.objects.get(name="tick").gaps
    Schedule.objects.update(gaps=[[first, last, dropped_at - 2 * 86400]])
    assert problems() == []


@pytest.mark.slow
def test_skipped_occurrences_are_reported_and_run_now_ends_them(browse):
    tick(every=RARELY, skip_if_unfinished=True)
    Process().check("2020-01-01 00:00", "2022-01-01 00:00")
    Schedule.objects.update(last_run_at=timezone.now() - timedelta(days=1))
    Scheduler("default").run_due()
    assert problems() == [("schedule_skipping", Level.WARNING)]
    post(browse("operate_schedule"), "run")
    assert (len(enqueued()), problems()) == (2, [])


@pytest.mark.slow
def test_the_dashboard_shows_the_last_and_the_next_run(browse):
    tick(every=RARELY)
    Process().check("2020-01-01 00:00")
    Scheduler("default").run_due()
    [seen] = collect_status().extra["schedules"]
    page = browse("view").get(DASHBOARD).text
    assert seen.last_run.isoformat() in page
    assert seen.next_run.isoformat() in page
    assert f"{LIST}tick/run/" not in page
    assert f"{LIST}tick/run/" in browse("view", "operate_schedule").get(DASHBOARD).text


@pytest.mark.slow
def test_run_now_enqueues_once_and_keeps_the_next_run(browse):
    tick(every=RARELY)
    Scheduler("default").run_due()
    [before] = collect_status().extra["schedules"]
    client = browse("operate_schedule", name="operator")
    key = client.get(f"{LIST}tick/run/").context["form"]["key"].value()
    assert enqueued() == []
    for _ in range(2):
        post(client, "run", key=key, reason="A rerun")
    [after] = collect_status().extra["schedules"]
    assert (len(enqueued()), after.next_run) == (1, before.next_run)
    assert after.last_run is not None
    entry = AuditEntry.objects.values_list("action", "selection", "actor", "reason", "count")
    assert entry.get() == ("schedules.run", "tick", "operator", "A rerun", 1)


def test_a_pause_is_shown_instead_of_a_problem_and_is_audited(browse):
    tick(every=RARELY)
    Process().check("2020-01-01 00:00")
    client = browse("operate_schedule", name="operator")
    assert "operator: &lt;b&gt;Audit" in post(client, "pause", reason="<b>Audit").text
    assert problems() == [("schedule_paused", Level.INFO)]
    assert [each.subject for each in other_pauses()] == ["tick"]
    post(client, "resume", shown="2020-01-01T00:00:00+00:00")  # The form of an earlier pause.
    assert problems() == [("schedule_paused", Level.INFO)]
    post(client, "resume", shown=client.get(f"{LIST}tick/resume/").context["shown"])
    Scheduler("default").run_due()
    assert (problems(), enqueued()) == ([], [])
    actions = AuditEntry.objects.order_by("id").values_list("action", "count")
    assert list(actions) == [("schedules.pause", 1), ("schedules.resume", 1)]


@pytest.mark.parametrize("action", ["run", "pause", "resume"])
def test_acting_needs_its_permission(browse, action):
    tick()
    assert browse("view").get(LIST).status_code == 403
    assert browse("view_schedule").get(LIST).status_code == 200
    assert post(browse("view_schedule"), action).status_code == 403
    assert not Schedule.objects.exists()


def test_an_unknown_schedule_or_action_is_not_found(browse):
    client = browse("operate_schedule")
    assert post(client, "run").status_code == 404
    tick()
    assert post(client, "delete").status_code == 404


def test_only_operators_act_on_the_schedules_of_a_shared_outbox(browse, settings):
    settings.OUTBOX_TENANTS = tenants.HOOK
    tick()
    client = browse("operate_schedule")
    with tenants.tenant("acme"):
        assert post(client, "run").status_code == 403
        settings.OUTBOX_OPERATOR_TENANTS = ["acme"]
        assert "all tenants" in client.get(f"{LIST}tick/run/").text
        post(client, "run")
    names = [each.headers["outbox-tenant"] for each in OutboxMessage.objects.order_by("id")]
    assert names == ["acme", "beta"]
