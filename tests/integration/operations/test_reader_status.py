"""Which problem the status reports for the heartbeats of the durable inbox's readers."""

from datetime import timedelta

import pytest
from django.utils import timezone

from django_outbox.models import ConsumerProcess
from django_outbox.operations.diagnoses import diagnose
from django_outbox.operations.monitoring import status
from django_outbox.operations.monitoring.backlog import BrokerReadings
from django_outbox.operations.monitoring.figures import Count
from django_outbox.operations.monitoring.flow import FlowRow
from tests.support.celery_shop import PATH, shop
from tests.support.receiving import QUEUE, STORING

__all__ = ["shop"]

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def storing(shop, outbox_settings):
    outbox_settings(CELERY={"APP": PATH, **STORING})


def problems():
    return [each for each in diagnose(status.collect_status()) if each.code != "no_relay"]


def reader(state, seconds=600, **others):
    return {"transport": "durable-inbox", "reader": state, "reader_for": seconds, **others}


DIRECT = {"transport": "celery"}


@pytest.mark.parametrize(
    ("attached", "reports", "expected"),
    [
        (1, [reader("reading"), reader("standing_by")], []),
        (2, [reader("reading")], [("reader_standing_by", "info")]),
        (1, [reader("stopped", 0), reader("standing_by")], []),
        (0, [reader("stopped", 0)], [("no_consumer", "info")]),
        (0, [reader("stopped")], [("no_consumer", "error")]),
        (0, [reader("failing", 0, error="no database")], [("reader_failing", "warning")]),
        (1, [reader("failing", error="no database")], [("reader_failing", "error")]),
        (1, [reader("reading", running_for=600)], [("reader_failing", "error")]),
        (1, [reader("standing_by", 0), DIRECT], [("reader_standing_by", "info")]),
        (1, [reader("standing_by"), DIRECT], [("reader_standing_by", "warning")]),
        (1, [reader("standing_by")], [("reader_standing_by", "error")]),
        (1, [reader("taking_over", 0, error="it held")], [("reader_standing_by", "warning")]),
        (1, [reader("taking_over"), reader("standing_by")], [("reader_standing_by", "error")]),
        (1, [reader("taking_over", error="it held"), reader("reading")], []),
    ],
)
def test_the_states_of_the_readers_give_at_most_one_problem(
    monkeypatch, attached, reports, expected
):
    row = FlowRow(
        kind="queue", name=QUEUE, transport="rabbitmq", backlog=Count(5), attached=attached
    )
    monkeypatch.setattr(status, "read_brokers", lambda reported: BrokerReadings([row]))
    for number, report in enumerate(reports):
        own = [{"queue": QUEUE, **report}]
        ConsumerProcess.objects.create(name=f"host:{number}", is_connected=True, reports=own)
    assert [(each.code, each.level) for each in problems()] == expected


@pytest.mark.parametrize(
    ("report", "silence"), [(reader("taking_over", error="it held"), 0), (reader("reading"), 60)]
)
def test_a_lost_reader_is_named_and_nobody_is_told_to_stop_its_consumer(
    monkeypatch, report, silence
):
    row = FlowRow(kind="queue", name=QUEUE, transport="rabbitmq", backlog=Count(5), attached=1)
    monkeypatch.setattr(status, "read_brokers", lambda reported: BrokerReadings([row]))
    seen_at = timezone.now() - timedelta(seconds=silence)
    ConsumerProcess.objects.create(
        name="holder:1", is_connected=True, seen_at=seen_at, reports=[{"queue": QUEUE, **report}]
    )
    other = [{"queue": QUEUE, **reader("standing_by")}]
    ConsumerProcess.objects.create(name="other:2", is_connected=True, reports=other)
    [problem] = [each for each in problems() if each.code == "reader_standing_by"]
    assert "holder:1" in problem.details
    assert "stop" not in problem.advice
