"""A handler changes the settings of the database session that its worker also uses."""

import pytest
from django.db import connection

from django_outbox.consumers import consumer
from django_outbox.deliveries.destinations import store_consumers
from tests.support.databases import on_postgresql
from tests.support.deliveries import book, booked, running, send, states
from tests.support.threads import wait_until


@pytest.mark.slow
@on_postgresql
def test_a_search_path_that_hides_the_tables_does_not_stop_the_worker(transport):
    @consumer("order.placed", name="ledger", mode="seen", max_attempts=1)
    def handle(message):
        if message.payload["n"] == 1:
            with connection.cursor() as cursor:
                cursor.execute("SET search_path = nowhere")
        else:
            book(message)

    store_consumers()
    send(1, 2)
    with running("--relay"):
        wait_until(lambda: states() == [("dead", 1), ("done", 1)], "both deliveries have ended")
    assert booked() == [2]
