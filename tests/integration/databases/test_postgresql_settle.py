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


def test_a_settle_with_one_outcome_for_all_messages_is_one_committed_statement(
    database: Database,
) -> None:
    assert settled(database, Published(), Published()) == ["UPDATE"]
    connection.close()
    assert set(OutboxMessage.objects.values_list("status", flat=True)) == {Status.PUBLISHED}


def test_a_settle_with_different_outcomes_is_one_transaction(database: Database) -> None:
    assert settled(database, Published(), Dead("TooLarge")) == [
        "BEGIN",
        "UPDATE",
        "WITH",
        "COMMIT",
    ]


def test_a_settle_rolls_back_with_the_callers_transaction(database: Database) -> None:
    with transaction.atomic():
        settled(database, Published())
        transaction.set_rollback(True)
    assert not OutboxMessage.objects.exists()
