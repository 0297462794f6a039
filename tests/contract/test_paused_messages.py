"""Other operations on the messages that a pause has parked."""

from datetime import timedelta

import pytest
from django.core.management import call_command
from django.db import connection, transaction

from django_outbox import cancel, enqueue
from django_outbox.databases import database_for
from django_outbox.databases.clock import DatabaseNow
from django_outbox.keys import Cancellation, KeyOutcome, Replace, Unique
from django_outbox.messages.batches import Retry
from django_outbox.messages.routing import NO_TOPIC
from django_outbox.models import MessageKey, OutboxMessage
from django_outbox.operations.messages import changes
from django_outbox.operations.pauses import pause, resume
from django_outbox.relay.gate import PauseGate
from tests.contract.pausing import WHO, drain, project, put
from tests.support.databases import (
    on_every_database,
    on_postgresql,
    on_postgresql_and_mysql,
)
from tests.support.rows import LIMITS
from tests.support.threads import elsewhere

__all__ = ["project"]

pytestmark = pytest.mark.slow


messages = OutboxMessage.objects.order_by("id")


def keyed(number, key):
    with transaction.atomic():
        return enqueue("invoice.issued", {"n": number}, key=key).key_outcome


def park():
    pause(topic="invoice.#", **WHO)
    assert drain() == []


def after_the_pause():
    resume(topic="invoice.#", by="ada")
    return drain()


@on_every_database
def test_cancelling_a_parked_message_frees_its_aggregate():
    put("invoice.issued a", "shipped a", "invoice.issued b")
    park()
    assert cancel(messages.paused().first()) is Cancellation.CANCELLED
    assert drain() == [1]
    assert after_the_pause() == [2]


@on_every_database
def test_keys_treat_a_parked_message_like_any_other_due_one():
    keys = [Replace("replaced"), Unique("kept"), Replace("overdue", max_wait=60)]
    for number, key in enumerate(keys):
        keyed(number, key)
    park()
    assert messages.paused().count() == 3
    MessageKey.objects.update(waiting_since=DatabaseNow() - timedelta(hours=1))
    assert [keyed(number, key) for number, key in enumerate(keys, 3)] == [
        KeyOutcome.REPLACED,
        KeyOutcome.DROPPED,
        KeyOutcome.TOO_LATE,
    ]
    assert drain() == []
    assert sorted(after_the_pause()) == [1, 2, 3, 5]


@on_every_database
def test_a_requeue_neither_counts_nor_releases_a_parked_message(database):
    put("invoice.issued a", "invoice.issued b")
    batch = database.claim(LIMITS, "host:1")
    database.settle(
        batch.token, {each.row_id: Retry(timedelta(0), "refused") for each in batch.claimed}
    )
    messages.filter(aggregate_id="b").update(status="dead")
    park()
    assert messages.paused().get().attempts == 1
    assert messages.filter(changes.REQUEUE.takes).get().aggregate_id == "b"
    assert changes.REQUEUE.apply(messages) == changes.Changed(changed=1, others=1)
    assert drain() == []
    assert sorted(after_the_pause()) == [0, 1]


@on_every_database
def test_a_replayed_message_is_held_back_and_then_sent_in_the_same_order_as_without_a_pause():
    put("invoice.issued a", "shipped b")
    assert sorted(drain()) == [0, 1]
    put("invoice.paid a", "delivered b")
    call_command("outbox_replay", "--topic", "shipped")
    pause(topic="invoice.#", **WHO)
    unpaused = drain()
    assert sorted(unpaused) == [1, 3]
    call_command("outbox_replay", "--topic", "invoice.#")
    assert drain() == []
    assert messages.paused().count() == 2
    assert after_the_pause() == [number - 1 for number in unpaused]


@on_postgresql
def test_aggregates_are_not_searched_for_parked_messages_if_there_are_none(database):
    def index_scans():
        with connection.cursor() as cursor:
            cursor.execute(
                "SELECT sum(pg_stat_get_xact_numscans(indexrelid)) FROM pg_index"
                " WHERE indrelid = %s::regclass",
                [OutboxMessage._meta.db_table],
            )
            return cursor.fetchone()[0]

    put(*(f"shipped {number}" for number in range(20)))
    ids = list(messages.values_list("id", flat=True))
    with database.transaction() as cursor:
        database.walk_indexes(cursor)
        before = index_scans()
        assert database.first_parked(ids, NO_TOPIC) == set()
        assert 0 < index_scans() - before < 10


@on_postgresql_and_mysql
def test_the_messages_behind_a_locked_paused_message_stay_parked():
    put("invoice.issued a", "shipped a", "shipped a")
    pause(topic="invoice.#", **WHO)

    def claim_twice():
        gate = PauseGate(database_for("default"))
        gate.claim(LIMITS, "relay")
        gate.look_again()
        return gate.claim(LIMITS, "relay"), gate.has_more, messages.paused().count()

    first = messages.first().pk
    with transaction.atomic():
        messages.select_for_update().get(pk=first)
        assert elsewhere(claim_twice).result() == (None, False, 2)
    assert after_the_pause() == [0, 1, 2]
