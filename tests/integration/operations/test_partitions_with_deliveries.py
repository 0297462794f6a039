"""A partition is not dropped while one of its messages has a delivery."""

from datetime import timedelta

import pytest

from django_outbox.databases import partitioning
from django_outbox.databases.clock import DatabaseNow, read_clock
from django_outbox.databases.partitioning import partitions_of
from django_outbox.models import OutboxMessage
from django_outbox.operations.prune import prune
from tests.support.partitioned import database, partitioned
from tests.support.stored_deliveries import PUBLISHERS, consumer, deployed, end, publish, to

__all__ = ["database", "partitioned"]


@pytest.mark.slow
def test_a_partition_waits_for_open_and_dead_deliveries(database, outbox_settings, monkeypatch):
    outbox_settings(PUBLISHERS=PUBLISHERS)
    with deployed(consumer("ledger")):
        publish(1)
    OutboxMessage.objects.update(published_at=DatabaseNow() - timedelta(days=10))
    next_month = partitioning.next_month(partitioning.month_of(read_clock("default")))
    monkeypatch.setattr(partitioning, "read_clock", lambda alias: next_month)
    months = partitions_of("default", OutboxMessage._meta.db_table)
    retention = dict.fromkeys(("published", "discarded", "dead"), timedelta(days=1))
    for status in ("pending", "blocked", "dead"):
        end(to("ledger"), status, days_ago=10)
        assert prune().partitions == 0
        assert not months.drop(months.all()[0].name, retention)
    end(to("ledger"), "done", days_ago=10)
    assert prune().partitions == 1
    assert not OutboxMessage.objects.exists()
