"""A queue of events for Celery's workers is refused if the outbox table is partitioned."""

import pytest
from celery import Celery

from django_outbox.checks.durable_inbox import check_all_tables, check_tables
from django_outbox.contrib.celery import add_consumer_queue
from tests.support.partitioned import database, partitioned

__all__ = ["database", "partitioned"]


@pytest.mark.slow
def test_the_check_and_a_worker_refuse_it(database, settings, monkeypatch):
    def found():
        return [each.id for each in (*check_tables(databases=["default"]), *check_all_tables())]

    app = Celery("shop", broker="memory://", set_as_current=False, fixups=[])
    monkeypatch.setitem(globals(), "shop", app)
    celery = {"APP": f"{__name__}:shop"}
    settings.OUTBOX = {"CELERY": celery | {"RECEIVE_FROM": ["orders"]}}
    assert found() == ["django_outbox.E363"] * 2
    settings.OUTBOX = {"CELERY": celery}
    assert found() == []
    add_consumer_queue(app, "orders")
    assert found() == ["django_outbox.E363"] * 2
