"""The round trips to the database for a single received event."""

import pytest
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.backends.utils import CursorWrapper

from django_outbox.brokers.celery.wakeups.jobs import Job, Work
from django_outbox.celery_workers.passes.waking import Waker
from django_outbox.deliveries.receiving import DurableInbox
from django_outbox.models import Delivery
from tests.support.celery_shop import PATH, shop
from tests.support.databases import on_postgresql
from tests.support.receiving import STORING, foreign, receive

__all__ = ["shop"]

pytestmark = [on_postgresql, pytest.mark.usefixtures("no_hurry")]


@pytest.fixture
def trips(monkeypatch, database):
    """Every statement, and a BEGIN and a COMMIT for every transaction."""
    noted, execute, commit = [], CursorWrapper.execute, BaseDatabaseWrapper.commit

    def note(cursor, sql, params=None):
        noted.append(sql)
        return execute(cursor, sql, params)

    def note_transaction(connection):
        noted.extend(["BEGIN", "COMMIT"])
        commit(connection)

    monkeypatch.setattr(CursorWrapper, "execute", note)
    monkeypatch.setattr(BaseDatabaseWrapper, "commit", note_transaction)
    return noted


@pytest.mark.parametrize("task", ["", "ledger"], ids=["CloudEvent", "Celery message"])
def test_the_reader_makes_two_round_trips_and_the_pass_seven(shop, outbox_settings, trips, task):
    outbox_settings(CELERY={"APP": PATH, **STORING})
    shop.task()(lambda message: None)
    waker = Waker(Job(Work.RELAY, "default"))
    waker.store_consumers()
    inbox = DurableInbox("default", waker.wake_unpaused)
    of_reader, of_pass = [], []
    for number in range(6):
        trips.clear()
        receive(foreign(aggregate=number), consumer=task, inbox=inbox)
        of_reader.append(len(trips))
        trips.clear()
        shop.work()
        of_pass.append(len(trips))
    assert Delivery.objects.done().count() == 6
    # Some events also fill a cache, such as that of the pauses.
    assert min(of_reader) == 2
    assert min(of_pass) == 7
