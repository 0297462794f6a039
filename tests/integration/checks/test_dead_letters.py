"""The check of ``DEAD_LETTERS_IN``."""

import pytest
from django.core import checks

from django_outbox.publishers.locmem import LocMemPublisher


class Plain(LocMemPublisher):
    def create_source(self, *, queues, prefetch):
        raise NotImplementedError


class WithoutQueues(Plain):
    def requeue(self, queue, headers, body):
        raise NotImplementedError


class Managed(WithoutQueues):
    def __init__(self, alias, options):
        super().__init__(alias, options)
        self.queue_names = ["events"]


@pytest.mark.parametrize(
    ("backend", "place", "warns"),
    [
        ("Plain", "table", True),
        ("WithoutQueues", "table", True),
        ("Managed", "table", False),
        ("LocMemPublisher", "table", False),
        ("Plain", "broker", False),
    ],
)
def test_a_transport_that_ignores_the_table_is_named(outbox_settings, backend, place, warns):
    outbox_settings(
        PUBLISHERS={"default": {"BACKEND": f"{__name__}.{backend}"}},
        CONSUMERS={"DEAD_LETTERS_IN": place},
    )
    found = [
        each
        for each in checks.run_checks(tags=["django_outbox"])
        if each.id == "django_outbox.W190"
    ]
    assert ["'default'" in each.msg for each in found] == [True] * warns
