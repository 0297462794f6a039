"""Which occurrences the relays enqueue: after downtime, in deployments, and when something fails."""

from datetime import timedelta
from threading import Barrier
from unittest import mock

import pytest
from django.db import connection
from django.test.utils import CaptureQueriesContext

from django_outbox import Event
from django_outbox.models import OutboxMessage, RelayProcess, Schedule, ScheduleTiming
from django_outbox.operations.audit import Actor
from django_outbox.operations.prune import prune
from django_outbox.relay.loop import Relay
from django_outbox.schedules import schedule
from django_outbox.schedules.actions import pause, resume
from django_outbox.schedules.registry import schedule_named
from django_outbox.schedules.store import Store
from django_outbox.tenants import current_tenant
from tests.integration.schedules.conftest import Process, at, enqueued, tick, times
from tests.support import tenants
from tests.support.databases import on_every_database_and_mongodb
from tests.support.threads import Worker

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("database")]
OPERATOR = {"by": Actor("operator"), "reason": ""}


def relay_ran(first, last, schedules=None):
    RelayProcess.objects.create(
        name=first, started_at=at(first), seen_at=at(last), schedules=schedules
    )


@on_every_database_and_mongodb
def test_a_new_schedule_starts_with_its_next_occurrence_which_one_relay_enqueues():
    tick()
    relays = [Process().check("09:30"), Process().check("09:31")]
    assert enqueued() == []
    for relay in relays:
        relay.check("09:59:59", "10:00", "10:30", "11:00")
    assert enqueued() == times("10:00", "11:00")
    assert OutboxMessage.objects.first().headers["outbox-schedule"] == "tick"


@on_every_database_and_mongodb
def test_of_relays_that_have_all_found_an_occurrence_due_one_enqueues_it():
    barrier = Barrier(3, timeout=60)
    waiting = [True] * 3

    def build(scheduled_for):
        if waiting and waiting.pop():
            barrier.wait()
        return Event("clock.ticked", {})

    tick(event=build)
    Process().check("09:30")
    second = int(at("10:00").timestamp())
    work = lambda: Store("default").enqueue_due(schedule_named("tick"), second, None)  # noqa: E731
    threads = [Worker(work) for _ in range(3)]
    assert sorted(each.result() for each in threads) == ["", "", "enqueued"]
    assert enqueued() == times("10:00")


@on_every_database_and_mongodb
def test_after_downtime_only_the_latest_missed_occurrence_runs():
    tick()
    Process().check("09:30")
    Process().check("14:20", "14:21", "15:00")
    assert enqueued() == times("14:00", "15:00")


def test_a_running_relay_that_is_briefly_late_skips_nothing():
    tick(every=2)
    relay = Process().check("10:00:00", "10:00:05")
    assert enqueued() == times("10:00:02", "10:00:04")
    relay.check("10:05:01")  # It was suspended, or the database was down.
    Process().check("10:05:09")
    assert enqueued()[2:] == times("10:05:00", "10:05:08")


@pytest.mark.parametrize("use_tz", [True, False])
@pytest.mark.parametrize(
    ("day", "expression", "expected"),
    [
        ("2024-03-31", "30 2 * * *", ["01:00"]),
        ("2024-10-27", "30 2 * * *", ["00:30"]),
        ("2024-10-27", "30 * * * *", ["00:30", "01:30", "02:30"]),
    ],
)
def test_daylight_saving_time(settings, use_tz, day, expression, expected):
    settings.USE_TZ, settings.TIME_ZONE = use_tz, "Europe/Berlin"
    tick(cron=expression)
    for minutes in range(0, 180, 15):  # A restart each time, so only the database remembers.
        Process().check(f"{day} {minutes // 60:02}:{minutes % 60:02}")
    assert enqueued() == times(*(f"{day} {each}" for each in expected))


def test_a_clock_that_is_set_back_repeats_nothing():
    tick()
    Process().check("09:30", "10:00")
    Process().check("09:50", "10:00", "11:00")
    assert enqueued() == times("10:00", "11:00")


def test_new_time_zone_data_moves_an_occurrence_without_doubling_it():
    tick(cron="0 10 * * *", timezone="UTC")
    Process().check("08:00")
    ScheduleTiming.objects.update(next_due=at("09:00").timestamp())
    Process().check("09:00", "10:00", "11:00")
    assert enqueued() == times("10:00")


def test_pruning_does_not_make_an_occurrence_run_again(outbox_settings):
    outbox_settings(RETENTION={"published": 0})
    tick()
    late = Process().check("09:30")
    Process().check("10:00")
    assert Relay(runs_schedules=False).drain().published == 1
    prune()
    late.check("10:00:01")
    assert enqueued() == []


def test_an_idle_relay_runs_no_query_until_the_next_occurrence():
    tick(every=120)
    relay = Process().check("10:00:01")
    with CaptureQueriesContext(connection) as queries:
        relay.check("10:00:02", "10:01:59")
    assert len(queries) == 0


def test_without_schedules_a_relay_does_not_read_their_tables():
    with CaptureQueriesContext(connection) as queries:
        Relay().drain()
    assert not [each for each in queries if Schedule._meta.db_table in each["sql"]]


# Deployments.


def test_a_changed_schedule_starts_with_its_next_occurrence():
    tick(cron="0 12 * * *", timezone="UTC")
    Process().check("08:00")
    tick(cron="0 9 * * *", timezone="UTC")
    Process().check("09:10", "12:00", "2024-06-04 09:00")
    assert enqueued() == times("2024-06-04 09:00")


@pytest.mark.parametrize("order", [1, -1])
def test_old_and_new_timings_side_by_side_share_their_common_occurrences(order):
    tick(every=1200)
    old = Process().check("09:50")
    tick(every=1800)
    new = Process().check("09:55")
    for minute in ("10:00", "10:20", "10:30", "10:40", "11:00"):
        for relay in [old, new][::order]:
            relay.check(minute)
    assert enqueued() == times("10:00", "10:20", "10:30", "10:40", "11:00")


def test_an_occurrence_of_both_timings_survives_a_deployment_at_that_time():
    tick(cron="0 10 * * *", timezone="UTC")
    Process().check("09:59")
    tick(cron="0 10,22 * * *", timezone="UTC")
    Process().check("10:01")
    assert enqueued() == times("10:00")


@on_every_database_and_mongodb
def test_a_relay_that_does_not_know_a_schedule_takes_no_occurrence_from_it():
    relay_ran("01:00", "10:20")
    tick()
    Process().check("09:30")
    Process().check("10:20")
    assert enqueued() == times("10:00")


@on_every_database_and_mongodb
@pytest.mark.parametrize("meanwhile", [None, ["tick every 86400 s"]])
def test_a_schedule_that_returns_after_its_removal_or_a_rollback_starts_anew(meanwhile):
    tick()
    Process().check("09:30")
    relay_ran("09:40", "14:19", meanwhile)
    Process().check("14:20", "15:00")
    assert enqueued() == times("15:00")


@pytest.mark.parametrize(("started", "knows"), [("14:19", False), ("09:40", True)])
def test_downtime_is_not_taken_for_a_removal(started, knows):
    tick()
    Process().check("09:30")
    relay_ran(started, "14:20", [schedule_named("tick").version] if knows else None)
    Process().check("14:20")
    assert enqueued() == times("14:00")


def test_a_relay_reports_its_schedules():
    tick()
    Relay().drain()
    assert RelayProcess.objects.get().schedules == [schedule_named("tick").version]


# Pauses.


@on_every_database_and_mongodb
@pytest.mark.parametrize("is_relay_running", [True, False])
def test_a_resumed_schedule_continues_with_its_next_occurrence(is_relay_running):
    tick()
    relay = Process().check("09:30")
    pause(schedule_named("tick"), **OPERATOR)
    if is_relay_running:
        relay.check("10:00", "11:00")
    with mock.patch("django_outbox.schedules.store.read_clock", return_value=at("11:30")):
        resume(schedule_named("tick"), **OPERATOR)
    relay.check("11:31", "12:00")
    assert enqueued() == times("12:00")


def test_a_pause_that_begins_while_the_event_is_built_is_obeyed():
    def build(scheduled_for):
        pause(schedule_named("tick"), **OPERATOR)
        return Event("clock.ticked", {})

    tick(event=build)
    Process().check("09:30", "10:00")
    assert enqueued() == []


# Failures.


@on_every_database_and_mongodb
@pytest.mark.parametrize("fault", ["raises", "exits", "nothing", "refused"])
def test_a_failing_schedule_is_retried_and_does_not_stop_the_others(fault, caplog):
    is_broken = True

    def build(scheduled_for):
        if not is_broken:
            return Event("clock.ticked", {})
        if fault in ("raises", "exits"):
            raise {"raises": KeyError, "exits": SystemExit}[fault]("jeannette@example.com")
        return None if fault == "nothing" else Event("a.b", {"jeannette@example.com": object()})

    tick(event=build)
    schedule("zebra", event=Event("zebra.fed", {}), every=timedelta(hours=1))
    relay = Process().check("09:30", "10:00")
    assert [each.topic for each in OutboxMessage.objects.all()] == ["zebra.fed"]
    error = Schedule.objects.get(name="tick").last_error
    assert error
    assert "jeannette" not in error + caplog.text
    assert "schedule_failed" in [getattr(each, "event", "") for each in caplog.records]
    is_broken = False
    relay.check("10:00:30")
    assert enqueued() == times("10:00", "10:00")
    assert Schedule.objects.get(name="tick").last_error == ""


# Tenants that share the outbox.


@pytest.fixture
def names(settings, monkeypatch):
    settings.OUTBOX_TENANTS = tenants.HOOK
    names = ["acme", "beta"]
    monkeypatch.setattr(tenants.SharedTables, "names", lambda self: names)
    return names


def by_tenant():
    rows = OutboxMessage.objects.order_by("id")
    return [
        (each.headers.get("outbox-tenant"), each.headers["outbox-scheduled-for"][11:16])
        for each in rows
    ]


@pytest.mark.parametrize(("per_tenant", "wanted"), [(True, ["acme", "beta"]), (False, [None])])
def test_a_relay_on_another_alias_of_a_shared_outbox_enqueues(database, names, per_tenant, wanted):
    tick(per_tenant=per_tenant)
    Process(database.vendor).check("09:30", "10:00")
    assert by_tenant() == [(name, "10:00") for name in wanted]


def test_each_tenant_that_exists_gets_the_occurrence(names):
    tick()
    relay = Process().check("09:30", "10:00")
    names[:] = ["beta", "gamma"]
    Process().check("10:30")
    relay.check("11:00")
    assert by_tenant() == [
        ("acme", "10:00"),
        ("beta", "10:00"),
        ("beta", "11:00"),
        ("gamma", "11:00"),
    ]


def test_a_schedule_can_run_once_without_a_tenant(names):
    tick(per_tenant=False)
    with tenants.tenant("acme"):
        Process().check("09:30", "10:00")
    assert by_tenant() == [(None, "10:00")]


def test_a_failing_tenant_neither_blocks_nor_repeats_the_others(names):
    broken = {"acme"}

    def build(scheduled_for):
        assert current_tenant() not in broken
        return Event("clock.ticked", {})

    tick(event=build)
    relay = Process().check("09:30", "10:00", "10:01", "11:00")
    assert "'acme'" in Schedule.objects.get(tenant="").last_error
    broken.clear()
    relay.check("11:01")
    assert by_tenant() == [("beta", "10:00"), ("beta", "11:00"), ("acme", "11:00")]


def test_a_failing_tenant_does_not_delay_the_others_of_a_frequent_schedule(names):
    tick(event=lambda time: Event("clock.ticked", {"n": 1 / (current_tenant() != "acme")}), every=2)
    Process().check("10:00:00", "10:00:02", "10:00:04", "10:00:08")
    assert enqueued() == times("10:00:02", "10:00:04", "10:00:06", "10:00:08")


def test_a_tenant_that_is_deleted_during_an_occurrence_is_left_out(names, monkeypatch):
    tick()
    monkeypatch.setattr(Store, "recipients", lambda self, declared: ["gone", "beta"])
    Process().check("09:30", "10:00")
    assert by_tenant() == [("beta", "10:00")]
    assert Schedule.objects.get(tenant="").last_error == ""


def test_each_tenant_waits_only_for_its_own_unfinished_occurrence(names):
    tick(skip_if_unfinished=True)
    relay = Process().check("09:30", "10:00")
    tenants.retire("acme")
    assert not Schedule.objects.filter(tenant="acme").exists()
    relay.check("11:00")
    assert by_tenant()[2:] == [("acme", "11:00")]
