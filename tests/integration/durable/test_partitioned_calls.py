"""Durable calls run from a partitioned outbox."""

import pytest

from django_outbox.models import OutboxMessage
from tests.support.durable_shop import book, booked, outcomes
from tests.support.durable_steps import DONE
from tests.support.partitioned import database, partitioned

__all__ = ["database", "partitioned"]


@pytest.mark.slow
@pytest.mark.parametrize("is_published", [False, True])
def test_a_call_runs_once(database, durable, worker, is_published):
    durable.task("shop.book")(book).delay(1)
    if is_published:
        worker.search()
    worker.take().run().report()
    assert (booked(), outcomes()) == ([1], [DONE])
    assert OutboxMessage.objects.get().status == "published"
    durable.later()
    assert booked() == [1]
