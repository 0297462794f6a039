"""Which occurrences the relays enqueue: after downtime, in deployments, and when something fails."""

from datetime import timedelta
from threading import Barrier
from unittest import mock

import pytest
from django.db import connection
from django.test.utils import CaptureQueriesContext

from django_outbox import Event
from django_outbox.messages.routing import EVERY_TOPIC
from django_outbox.models import OutboxMessage, RelayProcess, Schedule, ScheduleTiming
from django_outbox.operations.audit import Actor
from django_outbox.operations.prune import prune
from django_outbox.relay.health import Heartbeat, TaskHeartbeat
from django_outbox.relay.loop import Relay
from django_outbox.relay.outcomes import Totals
from django_outbox.schedules import registry, schedule
from django_outbox.schedules.actions import pause, resume
from django_outbox.schedules.registry import schedule_named
from django_outbox.schedules.store import Store
from django_outbox.schedules.timing import as_datetime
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


def gaps(tenant=""):
    found = Schedule.objects.get(name="tick", tenant=tenant).gaps or ()
    return [[as_datetime(first), as_datetime(last)] for first, last, _dropped_at in found]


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
    work = lambda: Store("default").enqueue_due(schedule_named("tick"), second, None, since=second)  # noqa: E731
    threads = [Worker(work) for _ in range(3)]
    assert sorted(each.result() for each in threads) == ["", "", "enqueued"]
    assert enqueued() == times("10:00")


@on_every_database_and_mongodb
def test_after_downtime_each_missed_occurrence_runs_once():
    tick(cron="@daily", timezone="UTC")
    Process().check("2024-06-03 09:30")
    Process().check("2024-06-06 14:20")
    Process().check("2024-06-06 14:21", "2024-06-07 00:00")
    assert enqueued() == times(*(f"2024-06-0{day} 00:00" for day in range(4, 8)))
    assert gaps() == []


def test_a_running_relay_that_is_late_skips_nothing():
    tick(every=120)
    Process().check("10:00", "10:07")  # It was suspended, or the database was down.
    assert enqueued() == times("10:02", "10:04", "10:06")


@on_every_database_and_mongodb
def test_missed_occurrences_beyond_the_limit_are_dropped_and_recorded():
    tick(cron="* * * * *")
    Process().check("2020-01-01 00:00", "10:00")
    assert enqueued() == [at("10:00") - timedelta(minutes=back) for back in range(99, -1, -1)]
    assert gaps() == [times("2020-01-01 00:01", "08:20")]


def test_skip_if_unfinished_keeps_only_the_latest_missed_occurrence():
    tick(skip_if_unfinished=True)
    Process().check("09:30", "14:20")
    assert enqueued() == times("14:00")
    assert gaps() == []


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


@on_every_database_and_mongodb
@pytest.mark.parametrize(("hour", "is_rollback"), [(3, False), (5, False), (3, True)])
def test_a_schedule_that_changes_during_downtime_loses_no_day(hour, is_rollback):
    if is_rollback:
        tick(cron=f"0 {hour} * * *", timezone="UTC")
        Process().check("2024-06-01 12:00")
    tick(cron="0 4 * * *", timezone="UTC")
    Process().check("2024-06-01 13:00", "2024-06-02 04:00")
    relay_ran("2024-06-01 13:00", "2024-06-03 02:00", [schedule_named("tick").version])
    if is_rollback:
        RelayProcess.objects.update(seen_at=at("2024-06-03 04:30"))
        Process().check("2024-06-03 04:00")
    tick(cron=f"0 {hour} * * *", timezone="UTC")
    Process().check("2024-06-05 12:00")
    third = "04" if is_rollback else f"0{hour}"
    days = ["02 04", f"03 {third}", f"04 0{hour}", f"05 0{hour}"]
    assert enqueued() == times(*(f"2024-06-{each}:00" for each in days))


def test_a_timing_that_was_replaced_long_ago_has_missed_nothing():
    tick()
    Process().check("01:30")
    tick(cron="0 23 * * *", timezone="UTC")
    Process().check("01:40")
    relay_ran("01:40", "09:00", [schedule_named("tick").version])
    tick(cron="0 8 * * *", timezone="UTC")
    Process().check("09:01")
    assert enqueued() == []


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


def clock_ticked(scheduled_for):
    return Event("clock.ticked", {})


@on_every_database_and_mongodb
@pytest.mark.parametrize("event", [Event("clock.ticked", {}), clock_ticked], ids=["event", "built"])
def test_a_renamed_schedule_runs_once_beside_its_old_name_and_after_a_rollback(event):
    tick(event=event)
    old = Process().check("09:30")
    registry._declared.clear()
    schedule("tock", event=event, every=3600)
    new = Process().check("09:50")
    for relay, time in (
        (old, "10:00"),
        (new, "10:00"),
        (new, "11:00"),
        (old, "11:10"),
        (old, "12:00"),
    ):
        relay.check(time)
    assert enqueued() == times("10:00", "11:00", "12:00")


@pytest.mark.parametrize("payload", [{}, {"other": True}])
def test_a_further_schedule_at_the_same_time_runs_too(payload):
    tick()
    old = Process().check("09:30")
    schedule("tock", event=Event("clock.ticked", payload), every=3600)
    new = Process().check("09:50")
    old.check("10:00")
    new.check("10:00", "11:00")
    assert enqueued() == times("10:00", "10:00", "11:00", "11:00")


def test_a_renamed_schedule_does_not_wait_for_the_time_of_a_wrong_clock():
    tick()
    Process().check("2034-01-01 09:30", "2034-01-01 10:00")
    registry._declared.clear()
    schedule("tock", event=Event("clock.ticked", {}), every=3600)
    Process().check("09:30", "10:00")
    assert enqueued()[1:] == times("10:00")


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
    assert enqueued() == times("10:00", "11:00", "12:00", "13:00", "14:00")


@on_every_database_and_mongodb
@pytest.mark.parametrize("meanwhile", [None, ["tick every 86400 s"]])
def test_a_schedule_that_was_briefly_removed_does_not_make_up_for_that_time(meanwhile):
    tick(every=60)
    Process().check("09:30")
    relay_ran("09:35", "09:50:10", meanwhile)
    relay_ran("09:50:05", "09:50:10", [schedule_named("tick").version])
    Process().check("09:50:10")
    assert enqueued() == times("09:50")
    assert gaps() == []


@pytest.mark.parametrize("kind", [Heartbeat, TaskHeartbeat])
@pytest.mark.parametrize("restarts", [False, True])
def test_nor_does_it_if_the_relays_share_a_heartbeat(database, kind, restarts):
    def beat():
        kind(database, "relay", EVERY_TOPIC).beat(Totals(), {}, stopped=True)

    tick(every=60)
    Process().check("09:30")
    with mock.patch.object(registry, "_declared", {}):
        beat()
    RelayProcess.objects.update(started_at=at("09:30:30"), seen_at=at("09:50:05"))
    if restarts:
        with mock.patch.object(registry, "_declared", {}):
            beat()
    beat()
    Process().check("09:50:10")
    assert enqueued() == times("09:50")
    assert RelayProcess.objects.alive().count() <= 1


def test_after_a_restore_an_occurrence_has_the_same_id():
    def ids_of_two_occurrences():
        Process().check("09:30", "10:00", "11:00")
        ids = list(OutboxMessage.objects.order_by("id").values_list("message_id", flat=True))
        for model in (OutboxMessage, Schedule, ScheduleTiming):
            model.objects.all().delete()
        return ids

    tick()
    first = ids_of_two_occurrences()
    assert len(set(first)) == 2
    assert ids_of_two_occurrences() == first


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


def failing_at(broken):
    def build(scheduled_for):
        assert scheduled_for not in broken
        return Event("clock.ticked", {})

    return build


def test_the_occurrences_of_a_failing_schedule_all_run_once_it_is_fixed():
    broken = times("10:00", "11:00", "12:00")
    tick(event=failing_at(broken))
    relay = Process().check("09:30", "10:00", "11:00", "12:00")
    broken.clear()
    relay.check("12:01")
    assert enqueued() == times("10:00", "11:00", "12:00")


def test_a_missed_occurrence_that_fails_once_is_not_lost():
    broken = times("11:00")
    tick(event=failing_at(broken))
    relay = Process().check("09:30", "12:00")
    broken.clear()
    relay.check("12:01")
    assert enqueued() == times("10:00", "11:00", "12:00")


@on_every_database_and_mongodb
def test_later_occurrences_wait_for_one_that_keeps_failing():
    broken = times("11:00")
    tick(event=failing_at(broken))
    relay = Process().check("09:30", "10:00", "11:00", "12:00", "13:00")
    assert enqueued() == times("10:00")
    assert Schedule.objects.get(name="tick").last_error
    broken.clear()
    relay.check("13:01")
    assert enqueued() == times("10:00", "11:00", "12:00", "13:00")
    assert gaps() == []


def test_an_operator_drops_an_occurrence_that_keeps_failing_with_a_pause():
    tick(event=failing_at(times("10:00")))
    relay = Process().check("09:30", "10:00")
    pause(schedule_named("tick"), **OPERATOR)
    with mock.patch("django_outbox.schedules.store.read_clock", return_value=at("10:30")):
        resume(schedule_named("tick"), **OPERATOR)
    relay.check("11:00")
    assert enqueued() == times("11:00")


def test_what_a_failing_schedule_has_missed_is_recorded_if_its_timing_changes():
    tick(event=lambda time: 1 / 0)
    Process().check("09:30", "10:00", "12:40")
    relay_ran("09:30", "12:40", [schedule_named("tick").version])
    tick(cron="30 * * * *")
    Process().check("12:41")
    assert enqueued() == times("12:30")
    assert gaps() == [times("10:30", "11:30")]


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
    assert "'acme'" in Schedule.objects.get(name="tick", tenant="").last_error
    broken.clear()
    names.append("gamma")
    relay.check("11:01")
    assert by_tenant() == [
        ("beta", "10:00"),
        ("beta", "11:00"),
        ("acme", "10:00"),
        ("acme", "11:00"),
        ("gamma", "11:00"),
    ]


def test_a_gap_belongs_to_the_tenant_that_has_it(names, monkeypatch):
    monkeypatch.setattr("django_outbox.schedules.scheduler.MOST_MISSED", 1)

    def build(scheduled_for):
        assert (current_tenant(), scheduled_for) != ("acme", at("10:00"))
        return Event("clock.ticked", {})

    tick(event=build)
    Process().check("09:30", "10:00", "11:00")
    assert (gaps(), gaps("acme"), gaps("beta")) == ([], [times("10:00", "10:00")], [])


def test_a_failing_tenant_does_not_delay_the_others_of_a_frequent_schedule(names):
    tick(event=lambda time: Event("clock.ticked", {"n": 1 / (current_tenant() != "acme")}), every=2)
    Process().check("10:00:00", "10:00:02", "10:00:04", "10:00:08")
    assert enqueued() == times("10:00:02", "10:00:04", "10:00:06", "10:00:08")


def test_a_tenant_that_is_deleted_during_an_occurrence_is_left_out(names, monkeypatch):
    tick()
    monkeypatch.setattr(Store, "recipients", lambda self, declared: ["gone", "beta"])
    Process().check("09:30", "10:00")
    assert by_tenant() == [("beta", "10:00")]
    assert Schedule.objects.get(name="tick", tenant="").last_error == ""


def test_each_tenant_waits_only_for_its_own_unfinished_occurrence(names):
    tick(skip_if_unfinished=True)
    relay = Process().check("09:30", "10:00")
    tenants.retire("acme")
    assert not Schedule.objects.filter(tenant="acme").exists()
    relay.check("11:00")
    assert by_tenant()[2:] == [("acme", "11:00")]
