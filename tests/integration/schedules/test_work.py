"""What tasks and handlers see of an occurrence, when one is unfinished, and the test helper."""

from datetime import UTC, datetime, timedelta

import pytest

from django_outbox import Event, current_context
from django_outbox.consumers import consumer
from django_outbox.consumers.registry import isolated_registry
from django_outbox.django_tasks.running import register_consumer, run_task
from django_outbox.models import Delivery, OutboxMessage, Schedule, ScheduleTiming
from django_outbox.publishers import locmem
from django_outbox.relay.loop import Relay
from django_outbox.schedules import schedule
from django_outbox.testing import Outbox
from tests.integration.admin.conftest import TOPIC, person_registered
from tests.integration.schedules import tasks
from tests.integration.schedules.conftest import Process, at, enqueued, tick, times
from tests.support import deliveries
from tests.support.messages import received
from tests.support.tasks import IMMEDIATE
from tests.support.threads import wait_until

__all__ = ["person_registered"]

pytestmark = pytest.mark.slow


BACKEND = "django_outbox.django_tasks.OutboxBackend"
LOCAL = {"default": {"BACKEND": "django_outbox.publishers.local.LocalPublisher"}}


@pytest.fixture(autouse=True)
def project(database, settings):
    settings.TASKS = {"default": {"BACKEND": BACKEND, "OPTIONS": {"SEAL": True}}}
    tasks.seen.clear()
    with isolated_registry():
        register_consumer()
        yield


def publish():
    Relay(runs_schedules=False).drain()


@pytest.mark.parametrize("options", [deliveries.SETTINGS, {"PUBLISHERS": LOCAL}])
def test_tasks_and_handlers_see_the_scheduled_time(outbox_settings, options):
    outbox_settings(**options)
    seen = []

    @consumer("day.ended", name="diary")
    def handle(message):
        seen.extend([message.scheduled_for, current_context().scheduled_for, message.payload])

    tick(task=tasks.report, args=["jeannette@example.com"])
    schedule("day", event=lambda time: Event("day.ended", {"hour": time.hour}), every=3600)
    Process().check("09:30", "10:20")
    stored = [list(each.objects.values()) for each in (Schedule, ScheduleTiming, OutboxMessage)]
    assert "jeannette" not in str(stored)
    Outbox().drain()
    assert tasks.seen == [("jeannette@example.com", at("10:00"))]
    assert seen == [at("10:00"), at("10:00"), {"hour": 10}]


def test_each_occurrence_encrypts_the_personal_fields_of_the_same_event(person_registered):
    seen = []
    consumer(TOPIC, name="diary")(lambda message: seen.append(message.payload))
    tick(event=Event(TOPIC, {"person": {"name": "Jeannette"}}))
    Process().check("09:30", "10:00", "11:00")
    assert "Jeannette" not in str(list(OutboxMessage.objects.values()))
    Outbox().drain()
    assert seen == [{"person": {"name": "Jeannette"}}] * 2


@pytest.mark.parametrize("value", ["soon", "2024-06-03T10:00:00", 7, None])
def test_a_malformed_header_from_another_service_means_no_time(value):
    assert received(headers={"outbox-scheduled-for": value}).scheduled_for is None


def test_the_worker_with_a_relay_runs_schedules(outbox_settings):
    outbox_settings(**deliveries.SETTINGS)
    tick(task=tasks.report, args=["sales"], every=1)
    with deliveries.running("--relay"):
        wait_until(lambda: len(tasks.seen) >= 2, "the task has run twice")
    assert tasks.seen[0][1] < tasks.seen[1][1]


def test_a_relay_that_runs_once_enqueues_what_is_due(outbox_settings):
    outbox_settings(**deliveries.SETTINGS)
    tick(task=tasks.report, args=["sales"], every=timedelta(days=366))
    Process().check(f"{datetime.now(UTC) - timedelta(days=366):%Y-%m-%d %H:%M:%S}")
    deliveries.consume()
    assert len(tasks.seen) == 1


def test_an_event_for_debezium_is_captured_when_a_relay_enqueues_it(outbox_settings):
    outbox_settings(ROUTES=[("#", {"published_by": "debezium"})])
    tick(every=1, skip_if_unfinished=True)
    with deliveries.running(command="outbox_relay"):
        wait_until(lambda: len(enqueued()) >= 2, "two occurrences are enqueued")
    assert set(OutboxMessage.objects.values_list("kind", "status")) == {("debezium", "published")}


# skip_if_unfinished


def test_an_occurrence_is_skipped_until_the_previous_delivery_has_ended(outbox_settings):
    outbox_settings(**deliveries.SETTINGS)
    deliveries.consume()
    tick(task=tasks.report, args=["sales", True], skip_if_unfinished=True)
    relay = Process().check("09:30", "10:00", "11:00")  # It is in the outbox.
    publish()
    relay.check("12:00")  # It waits for a worker.
    Outbox().drain(allow_failures=True)
    relay.check("13:00")  # It waits for a retry.
    assert (len(tasks.seen), enqueued()) == (1, times("10:00"))
    Delivery.objects.update(status="dead", finished_at=at("13:10"))
    relay.check("13:30", "14:00")
    assert enqueued() == times("10:00", "14:00")


def test_a_task_on_a_broker_is_unfinished_until_it_has_run():
    tick(task=tasks.report, args=["sales"], skip_if_unfinished=True)
    relay = Process().check("09:30", "10:00")
    publish()
    relay.check("11:00")
    run_task(locmem.outbox[0].identified())
    relay.check("12:00")
    assert enqueued() == times("10:00", "12:00")


def test_an_event_has_finished_when_the_broker_has_it():
    tick(skip_if_unfinished=True)
    relay = Process().check("09:30", "10:00", "11:00")
    publish()
    relay.check("12:00")
    assert enqueued() == times("10:00", "12:00")


# The test helper.


@pytest.mark.parametrize("backend", [BACKEND, IMMEDIATE])
def test_the_helper_runs_an_occurrence(settings, backend):
    settings.TASKS = {"default": {"BACKEND": backend}}
    tick(task=tasks.report, kwargs={"kind": "sales"})
    Outbox().run_schedule("tick", at("10:00"))
    assert tasks.seen == [("sales", at("10:00"))]


def test_the_helper_can_fail():
    tick(task=tasks.report, args=["sales", True])
    schedule("broken", task=tasks.report, cron="61 * * * *")
    with pytest.raises(AssertionError):
        Outbox().run_schedule("tick")
    with pytest.raises(LookupError, match="tick"):
        Outbox().run_schedule("tock")
    with pytest.raises(LookupError, match="minute"):
        Outbox().run_schedule("broken")
    with pytest.raises(ValueError, match="time zone"):
        Outbox().run_schedule("tick", datetime.fromisoformat("2024-06-03"))
    with pytest.raises(ValueError, match="a datetime"):
        Outbox().run_schedule("tick", datetime.fromisoformat("2024-06-03").date())
    with pytest.raises(TypeError, match="pass its topic"):
        Outbox().assert_nothing_enqueued(Event("clock.ticked", {}))


def test_draining_in_a_test_runs_no_schedule():
    tick()
    Process().check("09:30")
    assert Outbox().drain() == []
