"""The durable inbox is refused if the outbox table is partitioned."""

import pytest

from django_outbox.checks.durable_inbox import check_all_tables, check_tables
from tests.support.partitioned import database, partitioned

__all__ = ["database", "partitioned"]


@pytest.mark.slow
def test_the_check_and_a_worker_refuse_it(database, settings):
    celery = {"APP": "shop.celery:app", "RECEIVE_FROM": ["orders"], "DURABLE_INBOX": True}
    settings.OUTBOX = {"CELERY": celery}
    assert [each.id for each in check_tables(databases=["default"])] == ["django_outbox.E363"]
    assert [each.id for each in check_all_tables()] == ["django_outbox.E363"]
