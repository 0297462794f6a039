"""How many turns to the server a settlement takes on PostgreSQL."""

from __future__ import annotations

from django.db import connection, transaction
from django.test.utils import CaptureQueriesContext

from django_outbox.databases import Database
from django_outbox.messages.batches import Dead, Published, Settlement
from django_outbox.models import OutboxMessage, Status
from tests.support.databases import on_postgresql
from tests.support.rows import LIMITS, new_message, write

pytestmark = on_postgresql


def settled(database: Database, *settlements: Settlement) -> list[str]:
    """The first words of what the server was told."""
    write(database, *(new_message() for _ in settlements))
    batch = database.claim(LIMITS, "host:1")
    assert batch is not None
    ids = [claimed.row_id for claimed in batch.claimed]
    with CaptureQueriesContext(connection) as queries:
        assert not database.settle(batch.token, dict(zip(ids, settlements, strict=True)))
    return [query["sql"].split()[0] for query in queries]


def test_one_settlement_for_all_is_one_statement_and_committed(database: Database) -> None:
    assert settled(database, Published(), Published()) == ["UPDATE"]
    connection.close()
    assert set(OutboxMessage.objects.values_list("status", flat=True)) == {Status.PUBLISHED}


def test_several_settlements_are_one_transaction(database: Database) -> None:
    assert settled(database, Published(), Dead("TooLarge")) == [
        "BEGIN",
        "UPDATE",
        "WITH",
        "COMMIT",
    ]


def test_in_a_transaction_of_the_caller_it_is_taken_back_with_it(database: Database) -> None:
    with transaction.atomic():
        settled(database, Published())
        transaction.set_rollback(True)
    assert not OutboxMessage.objects.exists()
