"""Retry schedules that are too long for their queue."""

from datetime import timedelta

import pytest
from django.core import checks

from django_outbox.consumers import consumer
from django_outbox.consumers.registry import isolated_registry

HOUR = timedelta(hours=1)
ALONE = {"CONSUMERS": ["partner"]}


@pytest.mark.parametrize(
    ("queue", "options", "expected"),
    [
        ({**ALONE, "PARTITIONS": 2}, {"retry": [HOUR]}, ["django_outbox.W110"]),
        ({**ALONE, "PARTITIONS": 2}, {"retry": [60], "max_attempts": 60}, ["django_outbox.W110"]),
        ({**ALONE, "PARTITIONS": 2}, {"retry": [60, 600]}, []),
        (ALONE, {"retry": [240 * HOUR]}, []),
        ({"BINDINGS": ["#"]}, {"retry": [240 * HOUR]}, ["django_outbox.W111"]),
        ({"BINDINGS": ["#"]}, {"retry": [HOUR]}, []),
    ],
)
def test_a_schedule_that_is_too_long_is_reported(outbox_settings, queue, options, expected):
    with isolated_registry():
        consumer("a.b", name="partner", **options)(lambda message: None)
        consumer("a.b", name="ledger")(lambda message: None)
        outbox_settings(TOPOLOGY={"URL": "amqp://127.0.0.1", "QUEUES": {"work": queue}})
        found = [each.id for each in checks.run_checks(tags=["django_outbox"])]
    assert [each for each in found if each.startswith("django_outbox.W11")] == expected
