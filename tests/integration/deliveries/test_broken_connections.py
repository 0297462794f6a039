"""MySQL's connection breaks while Django turns autocommit on, so Django reports it as off."""

from contextlib import closing

import pytest
from django.db import Error as DatabaseError
from django.db import connection

from django_outbox.consumers import consumer
from django_outbox.consumers.registry import all_consumers
from django_outbox.databases.errors import is_disconnect
from django_outbox.deliveries.destinations import store_consumers
from django_outbox.deliveries.polling import PollingClaimer
from django_outbox.deliveries.source import DatabaseSource
from django_outbox.deliveries.vendors import store_for
from django_outbox.relay.loop import Relay
from django_outbox.transports import SourceUnavailable
from tests.support.databases import on_mysql
from tests.support.deliveries import book, send
from tests.support.threads import elsewhere

pytestmark = [
    pytest.mark.usefixtures("transport"),
    on_mysql,
]


def break_after_a_transaction():
    with connection.cursor() as cursor:
        cursor.execute("SELECT connection_id()")
        [session] = cursor.fetchone()
    connection.set_autocommit(False)
    elsewhere(lambda: connection.cursor().execute(f"KILL {session}")).result()
    with pytest.raises(DatabaseError):
        connection.set_autocommit(True)


def test_a_broken_connection_is_reported_as_an_outage_and_not_as_a_wrong_setting(database):
    break_after_a_transaction()

    with pytest.raises(DatabaseError) as raised, database.transaction():
        pass

    assert is_disconnect(raised.value)


def test_a_worker_reconnects_after_its_connection_broke(database):
    consumer("order.placed", name="ledger")(book)
    store_consumers()
    send(1)
    Relay().drain()
    dispatcher = PollingClaimer(store_for(), all_consumers())
    with closing(dispatcher), closing(DatabaseSource(dispatcher)) as source:
        break_after_a_transaction()

        with pytest.raises(SourceUnavailable):
            source.fetch(1, 0)

        assert len(source.fetch(1, 0)) == 1
