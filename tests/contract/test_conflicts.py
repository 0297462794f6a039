"""An insert that skips duplicates reports every other conflict, such as one of generated ids."""

from __future__ import annotations

from contextlib import contextmanager
from uuid import uuid4

import pytest
from django.core.management import CommandError
from django.db import IntegrityError, connection, transaction

from django_outbox import Event, enqueue, enqueue_many
from django_outbox.consumers import consumer
from django_outbox.consumers.registry import isolated_registry
from django_outbox.databases.clock import DatabaseNow
from django_outbox.deliveries.limits import create_quota
from django_outbox.deliveries.table import NewDelivery
from django_outbox.deliveries.vendors import store_for
from django_outbox.idempotency.calls import insert_if_missing
from django_outbox.models import (
    AggregateCursor,
    Delivery,
    Destination,
    ExternalCall,
    OutboxMessage,
    ProcessedMessage,
    Quota,
)
from tests.support import deliveries
from tests.support.databases import on_every_database, on_postgresql
from tests.support.rows import rewind


@pytest.fixture(autouse=True)
def own_consumers():
    with isolated_registry():
        yield


@contextmanager
def conflicting(model, field):
    """Make the next row conflict with the latest one: in its id if that is possible, or else in ``field``."""
    if connection.vendor == "postgresql":
        rewind(model)
        yield
        return
    table = model._meta.db_table
    with connection.cursor() as cursor:
        cursor.execute(f"CREATE UNIQUE INDEX another_key ON {table} ({field})")
        try:
            yield
        finally:
            cursor.execute(
                "DROP INDEX another_key" + f" ON {table}" * (connection.vendor == "mysql")
            )


@on_every_database
def test_missing_rows_are_inserted_unless_another_key_conflicts(database):
    def insert(*ids):
        same = {"consumer": "ledger", "aggregate_type": "order"}
        database.insert_missing([AggregateCursor(**same, aggregate_id=n, sequence=0) for n in ids])

    insert("1")
    with conflicting(AggregateCursor, "sequence"), pytest.raises(IntegrityError):
        insert("2")
    insert("1", "3", "3")
    assert sorted(AggregateCursor.objects.values_list("aggregate_id", flat=True)) == ["1", "3"]


@on_every_database
def test_a_delivery_is_skipped_only_if_it_exists(database):
    destination = Destination.objects.create(name="ledger")
    first, second = (NewDelivery(destination.id, uuid4(), "a", 1, "", 0, None, False) for _ in "12")
    store_for().insert([first])
    with conflicting(Delivery, "size"), pytest.raises(IntegrityError):
        store_for().insert([second])
    store_for().insert([first, second])
    assert Delivery.objects.count() == 2


@on_every_database
def test_the_inbox_takes_no_other_conflict_for_a_duplicate(database):
    def record(message_id):
        row = {"topic": "a", "aggregate_type": "", "aggregate_id": "", "sequence": 1}
        with transaction.atomic():
            return database.insert_new("ledger", [{**row, "message_id": message_id}])

    assert record(first := uuid4()) == {first}
    with conflicting(ProcessedMessage, "sequence"), pytest.raises(IntegrityError):
        record(uuid4())
    assert record(first) == set()


@on_postgresql
def test_a_message_whose_row_id_is_taken_is_no_duplicate(database):
    [known] = deliveries.send(1)
    rewind(OutboxMessage)
    with transaction.atomic():
        events = [Event("order.placed", {}, message_id=uuid4()) for _ in range(2)]
        with pytest.raises(IntegrityError, match="sqlsequencereset"):
            enqueue_many(events, on_conflict="ignore")
    assert list(OutboxMessage.objects.all()) == [known]

    rewind(OutboxMessage)
    with pytest.raises(IntegrityError), transaction.atomic():
        enqueue_many([Event("order.placed", {}), Event("order.placed", {})])

    deliveries.send(2)
    rewind(OutboxMessage, 2)
    with pytest.raises(IntegrityError), transaction.atomic():
        enqueue("order.placed", {}, message_id=uuid4(), on_conflict="ignore")
    assert deliveries.send(3, message_id=known.message_id, on_conflict="ignore") == [None]


@on_postgresql
def test_a_quota_is_not_taken_for_another_while_a_sequence_is_behind(database):
    create_quota(store_for(), 1, "first")
    rewind(Quota)
    with pytest.raises(IntegrityError):
        create_quota(store_for(), 1, "second")


@on_postgresql
def test_an_external_call_is_reserved_or_fails_but_is_never_taken_for_another(database):
    def reserve():
        key = {"consumer": "ledger", "message_id": uuid4()}
        return insert_if_missing(ExternalCall.objects.filter(**key), {**key, "state": "failed"}, "")

    assert all(reserve() for _ in range(6))
    rewind(ExternalCall, 6)
    with pytest.raises(IntegrityError):
        reserve()
    assert reserve()


@on_postgresql
def test_a_handler_without_a_transaction_is_not_repeated_if_its_inbox_id_is_taken(
    database, settings, caplog
):
    settings.OUTBOX = deliveries.SETTINGS
    consumer("order.placed", name="ledger", mode="seen")(deliveries.book)
    deliveries.send(1)
    deliveries.consume()
    rewind(ProcessedMessage)
    deliveries.send(2)
    deliveries.consume()
    assert list(Delivery.objects.values_list("status", flat=True)) == ["done", "done"]
    assert deliveries.booked() == [1, 2]
    assert "sqlsequencereset" in caplog.text


@on_postgresql
def test_an_event_is_not_published_while_its_delivery_cannot_be_stored(database, settings, caplog):
    settings.OUTBOX = deliveries.SETTINGS
    consumer("order.placed", name="ledger")(deliveries.book)
    deliveries.send(1)
    deliveries.consume()
    rewind(Delivery)
    deliveries.send(2)
    with pytest.raises(CommandError):
        deliveries.consume()
    assert "sqlsequencereset" in caplog.text
    OutboxMessage.objects.update(available_at=DatabaseNow())
    deliveries.consume()
    assert deliveries.booked() == [1, 2]
