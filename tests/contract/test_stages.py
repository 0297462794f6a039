"""Every row is in one stage, and the functions and the filters of ``recovery/`` agree about it."""

from datetime import timedelta
from itertools import product
from uuid import uuid4

import pytest
from django.db import transaction
from django.utils import timezone

from django_outbox.databases.claims import Lease
from django_outbox.databases.columns import DELIVERY_STATUSES, MESSAGE_STATUSES
from django_outbox.deliveries.recovery.rules import Verb, allows, may
from django_outbox.deliveries.recovery.stages import Stage, Work, in_stage, stage_of
from django_outbox.deliveries.vendors import store_for
from django_outbox.durable.rows import CallRow
from django_outbox.messages.routing import Kind
from django_outbox.models import Delivery, Destination, OutboxMessage
from tests.support.databases import on_every_database, on_every_database_and_mongodb

pytestmark = pytest.mark.usefixtures("database")
CALL = {"kind": Kind.DURABLE_TASK, "topic": "durable-task.shop.pay"}
EVENT = {"topic": "key.changed", "payload": {}}
REVOKED_AT = timezone.now()
MESSAGES = [EVENT, {**CALL, "payload": {}}, {**CALL, "payload": {}, "revoked_at": REVOKED_AT}]
ENDINGS = [{"last_error": "nack"}, {"discard_reason": "cancelled by the application"}]
ENDINGS += [{"last_cause": each} for each in ("cancelled", "replaced", "expired")]


def leases(now):
    ends = (now + timedelta(hours=hours) for hours in (-1, 1))
    return [{"attempts": 1, "lease_token": uuid4(), "lease_expires_at": end} for end in ends]


def assert_agreement(table, works):
    def found(condition):
        return set(table.objects.filter(condition).values_list("message_id", flat=True))

    for stage in Stage:
        expected = {each.row.message_id for each in works if stage_of(each) is stage}
        assert found(in_stage(table, stage)) == expected, stage
    for verb in Verb:
        expected = {each.row.message_id for each in works if allows(verb, each)}
        assert found(may(verb, table)) == expected, verb


@on_every_database_and_mongodb
def test_messages_are_read_alike_in_python_and_in_the_database(database):
    now = timezone.now()
    details = [{}, {"leased_by": "relay"}, {"replayed_at": now}, *ENDINGS]
    kinds = [EVENT] if database.connection.vendor == "mongodb" else MESSAGES
    for kind, status in product(kinds, MESSAGE_STATUSES):
        state = {"status": status, "published_at": now if status == "published" else None}
        for each in details + leases(now) * (status == "pending"):
            OutboxMessage.objects.create(message_id=uuid4(), **kind, **state, **each)
    assert_agreement(OutboxMessage, [Work(each, now=now) for each in OutboxMessage.objects.all()])


@on_every_database
def test_deliveries_are_read_alike_in_python_and_in_the_database():
    now, to, works = timezone.now(), Destination.objects.create(name="ledger"), []
    details = [{}, {"started_at": now}, {"succeeded_at": now}, *leases(now)]
    details += [{"requeued_at": REVOKED_AT + timedelta(microseconds=each)} for each in (-1, 0, 1)]
    details += [{"is_running": True, "started_at": now, **each} for each in leases(now)]
    causes = ("stopped", "expired", "crashed", "timed_out", "not_stored")
    details += [{"last_cause": each} for each in causes]
    details += ENDINGS
    why = ({}, {"discarded_at": now}, {"last_cause": "expired"})
    ended = [{**EVENT, "status": "discarded", **each} for each in why]
    for kind, status, each in product(MESSAGES + ended, DELIVERY_STATUSES, details):
        message = OutboxMessage(message_id=uuid4(), **kind)
        same = {"message_id": message.message_id, "topic": message.topic}
        works.append(Work(message, Delivery(destination=to, status=status, **same, **each), now))
    OutboxMessage.objects.bulk_create(each.message for each in works)
    Delivery.objects.bulk_create(each.delivery for each in works)
    assert set(map(stage_of, works)) == set(Stage)
    assert_agreement(Delivery, works)


@on_every_database
def test_every_reader_counts_only_a_revoke_after_the_last_requeue(database):
    ledger = Destination.objects.create(name="ledger")
    tick = timedelta(microseconds=1)
    revoked = set()
    works = []
    for revoked_at, requeued_at, counts in [
        (None, None, False),
        (None, REVOKED_AT, False),
        (REVOKED_AT, None, True),
        (REVOKED_AT, REVOKED_AT - tick, True),
        (REVOKED_AT, REVOKED_AT, False),
        (REVOKED_AT, REVOKED_AT + tick, False),
    ]:
        same = {"message_id": uuid4(), "topic": CALL["topic"]}
        message = OutboxMessage.objects.create(
            **same, kind=CALL["kind"], payload={}, revoked_at=revoked_at
        )
        delivery = Delivery.objects.create(**same, destination=ledger, requeued_at=requeued_at)
        works.append(Work(message, delivery))
        if counts:
            revoked.add(message.message_id)

    assert {it.message.message_id for it in works if stage_of(it) is Stage.WITHDRAWN} == revoked
    withdrawn = Delivery.objects.filter(in_stage(Delivery, Stage.WITHDRAWN))
    assert set(withdrawn.values_list("message_id", flat=True)) == revoked
    with transaction.atomic():
        ids = [each.message.message_id for each in works]
        assert {each for each in ids if CallRow(database, each).is_revoked()} == revoked
    store = store_for()
    [lane] = store.survey("consumer", ["ledger"]).lanes
    claimed = store.claim(lane, 10, 10**6, Lease.new(timedelta(hours=1), "test"))
    assert len(claimed) == len(works)
    assert {each.message.id for each in claimed if each.is_revoked} == revoked
