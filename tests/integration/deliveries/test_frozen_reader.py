"""The database ends the transaction of a frozen reader, so that its locks do not block its successor."""

from threading import Event

import pytest
from django.db import Error as DatabaseError
from django.db import connection, connections

from django_outbox.consumers import consumer
from django_outbox.deliveries import vendors
from django_outbox.deliveries.destinations import store_consumers
from django_outbox.deliveries.receiving import DurableInbox
from django_outbox.models import Delivery
from tests.support.costs import execute
from tests.support.databases import on_mysql, on_postgresql_and_mysql
from tests.support.receiving import foreign, receive
from tests.support.threads import Worker, wait_for

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("transport")]


@pytest.fixture(autouse=True)
def short_timeouts(monkeypatch):
    monkeypatch.setattr(vendors, "_SETTINGS", vendors._SETTINGS.replace("'10s'", "'1s'"))
    monkeypatch.setattr(vendors, "CLAIM_LOCK_TIMEOUT", 1)


def deploy():
    consumer("order.*", name="ledger")(print)
    store_consumers()


def repeat_beside_a_frozen_attempt(work, then=None):
    """Freeze ``work`` once it has created a delivery, and repeat it. With ``then``, freeze it at any commit."""
    is_frozen, thaws = Event(), Event()
    before = Delivery.objects.filter(destination__name="ledger").count()

    def freeze_before_the_commit():
        own = connections["default"]
        commit = own.commit

        def late_commit():
            if then or Delivery.objects.filter(destination__name="ledger").count() > before:
                is_frozen.set()
                wait_for(thaws, "the successor has finished")
            commit()

        own.commit = late_commit
        work()

    frozen = Worker(freeze_before_the_commit)
    wait_for(is_frozen, "the reader is frozen")
    try:
        (then or work)()
    finally:
        thaws.set()
    with pytest.raises(DatabaseError):
        frozen.result()


@on_postgresql_and_mysql
def test_a_successor_stores_the_events_of_a_frozen_reader():
    deploy()
    events = foreign(aggregate=7), foreign(aggregate=7)
    receive(events[0])
    repeat_beside_a_frozen_attempt(lambda: receive(*events))
    assert Delivery.objects.count() == 2


@on_postgresql_and_mysql
def test_a_successor_finishes_a_frozen_handover():
    receive(foreign(aggregate=7))
    deploy()
    repeat_beside_a_frozen_attempt(lambda: DurableInbox("default").release_waiting())
    assert Delivery.objects.get().destination.name == "ledger"


@on_mysql
def test_a_frozen_worker_that_unblocks_deliveries_does_not_stop_the_reader():
    deploy()
    receive(foreign(aggregate=7))
    first_ids = {Delivery.objects.get().destination_id: 0}
    repeat_beside_a_frozen_attempt(
        lambda: vendors.store_for("default").unblock(first_ids),
        then=lambda: receive(foreign(aggregate=8)),
    )
    assert Delivery.objects.count() == 2


@on_mysql
def test_the_session_gets_its_own_timeouts_back():
    execute("SET SESSION wait_timeout = 77, innodb_lock_wait_timeout = 78, lock_wait_timeout = 79")
    receive(foreign())
    kept = execute("SELECT @@wait_timeout, @@innodb_lock_wait_timeout, @@lock_wait_timeout")
    connection.close()
    assert list(kept) == [(77, 78, 79)]
