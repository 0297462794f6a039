"""A worker's own statements on PostgreSQL, beside code that depends on Django's cursors."""

from contextlib import suppress

import pytest
from django.db import DataError, IntegrityError, connection, transaction
from django.db.backends.utils import CursorWrapper

from django_outbox.consumers import consumer
from django_outbox.models import Delivery, ProcessedMessage
from tests.support.aliases import set_up
from tests.support.databases import on_postgresql
from tests.support.deliveries import book, booked, consume, send, states
from tests.testapp.models import LedgerEntry

pytestmark = [
    on_postgresql,
    pytest.mark.usefixtures("transport"),
]


def test_a_query_cache_can_see_which_tables_each_handlers_transaction_changes(monkeypatch):
    statements, execute = [], CursorWrapper.execute

    def watch(self, sql, params=None):
        statements.append((self.db, sql))
        return execute(self, sql, params)

    monkeypatch.setattr(CursorWrapper, "execute", watch)
    consumer("order.#", name="ledger")(book)
    send(1, 2, 3)
    consume()

    # Another thread looks for requests to stop, on its own connection and at any time.
    (own,) = {db for db, sql in statements if LedgerEntry._meta.db_table in sql}
    seen = [sql for db, sql in statements if db is own]
    handlers = [n for n, sql in enumerate(seen) if LedgerEntry._meta.db_table in sql]
    assert len(handlers) == 3
    for n in handlers:
        assert f'INSERT INTO "{ProcessedMessage._meta.db_table}"' in seen[n - 1]
        assert f'UPDATE "{Delivery._meta.db_table}"' in seen[n + 1]


def test_a_savepoint_rollback_repeats_no_handler_if_psycopg_prepares_statements():
    calls = []

    @consumer("order.#", name="ledger")
    def handler(message):
        calls.append(message.payload["n"])
        book(message)
        first = LedgerEntry.objects.earliest("id")
        with suppress(IntegrityError), transaction.atomic():
            if message.payload["n"] > 5:
                first.save(force_insert=True)

    with set_up(OPTIONS={"server_side_binding": True, "prepare_threshold": 1}):
        send(*range(9))
        consume()
        assert calls == booked() == list(range(9))
        assert states() == [("done", 1)] * 9


def test_the_parameters_of_a_prepared_statement_are_masked_in_errors():
    with connection.cursor() as cursor:
        cursor.execute("PREPARE django_outbox_test (int) AS SELECT $1")
        with pytest.raises(DataError) as raised:
            cursor.execute("EXECUTE django_outbox_test (%s)", ["Ada Lovelace"])
    assert "Lovelace" not in f"{raised.value} {raised.value.__cause__}"
