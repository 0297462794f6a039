"""Messages that Debezium publishes, on every database: written for it, and no relay's business."""

from __future__ import annotations

from datetime import timedelta

import pytest
from django.db import connection, transaction
from django.utils import timezone

from django_outbox import Event, enqueue, enqueue_many
from django_outbox.exceptions import InvalidSchedule
from django_outbox.models import CapturedMessage, OutboxMessage
from django_outbox.operations.messages.changes import REPLAY
from django_outbox.operations.prune import prune
from django_outbox.relay.loop import Relay
from tests.support.databases import (
    on_every_database,
    on_mysql,
    on_postgresql_and_mysql,
)
from tests.support.threads import PATIENCE, elsewhere

pytestmark = pytest.mark.slow


BY_DEBEZIUM = [("invoice.*", {"published_by": "debezium"}), ("#", {})]


def write(**options: object) -> OutboxMessage:
    with transaction.atomic():
        return enqueue("invoice.issued", {"total": "120.00"}, aggregate=("invoice", 17), **options)


@on_every_database
def test_a_debezium_message_is_stored_as_published_and_no_relay_claims_it(
    database, outbox_settings
):
    outbox_settings(ROUTES=BY_DEBEZIUM)
    written = write()
    with transaction.atomic():
        many = enqueue_many([Event("invoice.paid", {}), Event("order.placed", {})])
    stored = OutboxMessage.objects.in_bulk()
    for message in (written, many[0]):
        found = stored[message.pk]
        assert (
            (found.kind, found.status)
            == (message.kind, message.status)
            == ("debezium", "published")
        )
        assert found.published_at == message.published_at == found.created_at
    assert list(OutboxMessage.objects.due()) == [many[1]]
    assert Relay(database).drain().published == 1


@on_every_database
@pytest.mark.parametrize("when", [{"delay": 60}, {"available_at": timezone.now()}])
def test_a_debezium_message_cannot_be_scheduled_for_later(database, outbox_settings, when):
    outbox_settings(ROUTES=BY_DEBEZIUM)
    with pytest.raises(InvalidSchedule, match="published_by"):
        write(**when)
    assert not OutboxMessage.objects.exists()


@on_every_database
def test_a_debezium_message_is_pruned_after_its_retention_or_deleted_at_once_if_that_is_zero(
    database, outbox_settings
):
    outbox_settings(ROUTES=BY_DEBEZIUM)
    write()
    OutboxMessage.objects.update(published_at="2020-01-01T00:00Z")
    assert prune().published == 1
    outbox_settings(RETENTION={"published": 0})
    assert write().pk is not None
    assert not OutboxMessage.objects.exists()
    assert not CapturedMessage.objects.exists()


@on_every_database
def test_a_replay_follows_the_current_route_to_debezium_or_to_the_relay(database, outbox_settings):
    message = write()
    assert Relay(database).drain().published == 1
    outbox_settings(ROUTES=BY_DEBEZIUM)
    before = OutboxMessage.objects.get()
    assert REPLAY.apply(OutboxMessage.objects.all()).changed == 1
    again = OutboxMessage.objects.get()
    assert (again.kind, again.status) == ("debezium", "published")
    assert again.published_at > before.published_at
    kept = ("pk", "message_id", "payload", "aggregate_id", "created_at", "size")
    assert [getattr(again, name) for name in kept] == [getattr(message, name) for name in kept]
    assert not Relay(database).drain().claimed

    outbox_settings(ROUTES=[("#", {})])
    assert REPLAY.apply(OutboxMessage.objects.all()).changed == 1
    assert Relay(database).drain().published == 1


@on_every_database
def test_changing_a_route_to_or_from_debezium_does_not_affect_stored_messages(
    database, outbox_settings
):
    write()
    outbox_settings(ROUTES=BY_DEBEZIUM)
    write()
    assert Relay(database).drain().published == 1
    outbox_settings(ROUTES=[("#", {})])
    write()
    assert Relay(database).drain().published == 1
    assert OutboxMessage.objects.filter(kind="debezium").count() == 1


@on_postgresql_and_mysql
@pytest.mark.parametrize("published", [timedelta(days=1), 0])
def test_transactions_that_enqueue_for_debezium_do_not_wait_for_each_other(
    database, outbox_settings, published
):
    outbox_settings(ROUTES=BY_DEBEZIUM, RETENTION={"published": published})

    def write_some():
        with transaction.atomic():
            return enqueue_many([Event("invoice.paid", {})] * 3)

    with transaction.atomic():
        write_some()
        assert len(elsewhere(write_some).result(PATIENCE / 2)) == 3


@on_mysql
def test_a_debezium_message_can_contain_any_character_in_a_latin1_database(
    database, outbox_settings
):
    outbox_settings(ROUTES=BY_DEBEZIUM)
    name = connection.ops.quote_name(connection.settings_dict["NAME"])

    def make_table_with(charset):
        with connection.cursor() as cursor:
            cursor.execute(f"ALTER DATABASE {name} CHARACTER SET {charset}")
        with connection.schema_editor() as editor:
            editor.delete_model(CapturedMessage)
            editor.create_model(CapturedMessage)

    make_table_with("latin1")
    try:
        with transaction.atomic():
            enqueue("invoice.issued", {"to": "Łódź 😀"}, aggregate=("invoice", "Ł-17"))
    finally:
        make_table_with("utf8mb4")
    assert OutboxMessage.objects.get().status == "published"
