"""The first sentence of each front end names the cause."""

import re
from dataclasses import asdict

import pytest

from django_outbox.consumers.activity import RELAY_READER, ActivityReport
from django_outbox.models import BEAT_RELAY, ConsumerProcess, OutboxMessage, RelayProcess
from django_outbox.operations.diagnoses import diagnose, headline
from django_outbox.operations.monitoring.status import collect_status
from django_outbox.relay.loop import Relay
from tests.integration.admin.conftest import LIST, browse
from tests.support.celery_shop import shop
from tests.support.deliveries import send
from tests.support.status import ago, deliver, health, problems, running

__all__ = ["browse", "shop"]
pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("shop")]


def worker(**busy):
    kinds = [{"transport": RELAY_READER}, {"transport": "database", "consumer": "ledger"}]
    reports = [asdict(ActivityReport(celery_queue="celery", **each, **busy)) for each in kinds]
    ConsumerProcess.objects.create(
        name="host:1", is_connected=True, started_at=ago(5), reports=reports
    )


def sentence():
    return headline(diagnose(collect_status()))[1]


@pytest.mark.parametrize(
    ("busy", "cause"),
    [
        (None, "No Celery worker"),
        ({}, "not searching"),
        ({"busy_for": 0.001, "busy_with": {"quick": 0.02}}, "not searching"),
        ({"busy_for": 200}, "are busy"),
        ({"busy_for": 200, "running": 1, "running_for": 200}, "'ledger'"),
        ({"busy_for": 200, "busy_with": {"reports.export": 200}}, "'reports.export'"),
    ],
)
def test_all_front_ends_say_why_the_relay_task_does_not_run(busy, cause):
    if busy is not None:
        worker(**busy)
        deliver(number=busy.get("running", 0), **running(3))
    for text in (sentence(), health(whole_flow=False)["no_relay"]):
        assert cause in text


def test_busy_workers_are_not_told_to_start_beat():
    worker(busy_for=3)
    assert "beat" not in health(whole_flow=False)["no_relay"]


@pytest.mark.parametrize("has_relay", [False, True])
def test_the_consumer_that_occupies_the_workers_is_named(has_relay):
    RelayProcess.objects.create(name=BEAT_RELAY, seen_at=ago(0 if has_relay else 3))
    worker(busy_for=200, busy_with={"quick": 2})
    deliver(**running(3))
    deliver(available_at=ago(2))
    deliver("on-other-workers", **running(4))
    assert "'ledger' has been running" in sentence()


@pytest.mark.parametrize(
    ("report", "options", "is_overloaded"),
    [
        ({}, {}, True),
        ({"busy_for": 3}, {}, True),
        ({}, {"rate_limit": 1}, False),
        ({"recently_handled": 0}, {}, False),
        ({"recently_failed": 90}, {}, False),
    ],
)
def test_workers_that_handle_a_backlog_too_slowly_are_overloaded_and_beat_is_not_suspected(
    shop, report, options, is_overloaded
):
    shop.task(**options)(lambda message: None)
    RelayProcess.objects.create(name=BEAT_RELAY)
    worker(**{"handled": 60, "recently_handled": 60, "last_result_ago": 0.1, **report})
    deliver(number=20, available_at=ago(2))
    [found] = [each for each in diagnose(collect_status()) if each.code == "consumer_behind"]
    assert ("overloaded" in found.summary, "beat" not in found.advice) == (is_overloaded, True)


def test_a_long_tick_is_not_taken_for_a_stopped_beat(outbox_settings):
    outbox_settings(CELERY={"APP": "tests.support.celery_shop:app", "TICK": 600})
    worker()
    assert problems() == [("no_relay", "info", "")]
    RelayProcess.objects.create(name=BEAT_RELAY, seen_at=ago(10))
    assert problems() == []
    deliver(available_at=ago(2))
    assert "TICK" in diagnose(collect_status())[0].advice
    RelayProcess.objects.update(seen_at=ago(25))
    assert "not searching" in sentence()


def test_events_without_a_consumer_are_reported_with_their_topic():
    send(1, 2, topic="order.payed")
    Relay().drain()
    assert sentence().startswith("No consumer handles 'order.payed'.")
    OutboxMessage.objects.update(status="dead")
    assert sentence().startswith("No consumer handles 'order.payed'.")


@pytest.mark.parametrize("page", ["dashboard/", "consumers/"])
def test_the_failing_consumer_is_listed_first(browse, page):
    names = [f"consumer{number:02}" for number in range(18)]
    for number, name in enumerate(names):
        deliver(name, number % 3)
    deliver("zebra", status="dead", finished_at=ago(1))
    text = browse("view").get(LIST + page).content.decode()
    assert re.findall(r'data-step="consumer (\w+)"', text) == ["zebra", *names]
