"""Migration 0050 converts the states that earlier releases have kept in texts or special values."""

import json
from base64 import b64encode
from importlib import import_module
from uuid import uuid4

import pika
import pytest
from django.db import connection
from django.db.migrations.loader import MigrationLoader
from django.utils import timezone

from django_outbox.messages.amqp import NO_TASK
from django_outbox.models import (
    AggregateCursor,
    ExternalCall,
    ProcessedMessage,
    StartedAttempt,
    StoredDeadLetter,
)
from django_outbox.operations.dead_letters.content import content_of
from tests.support.databases import on_every_database_and_mongodb

pytestmark = on_every_database_and_mongodb

NAME = "0050_named_records"
module = import_module(f"django_outbox.migrations.{NAME}")


@pytest.fixture(autouse=True)
def small_batches(monkeypatch):
    monkeypatch.setattr(module, "BATCH", 2)
    monkeypatch.setattr(module, "LETTERS", 2)


def upgrade(model=None, column=None):
    """Run the migration on the current tables, as after an interruption. A document loses the new field first."""
    if model and connection.vendor == "mongodb":
        connection.get_collection(model._meta.db_table).update_many({}, {"$unset": {column: ""}})
    loader = MigrationLoader(None)
    before = loader.project_state(("django_outbox", NAME), at_end=False)
    for _ in range(2):
        with connection.schema_editor(atomic=False) as editor:
            loader.get_migration("django_outbox", NAME).apply(before.clone(), editor)


def stored(model, column):
    return list(model.objects.order_by("id").values_list(column, flat=True))


def raw_letters(headers):
    """Return a message as it is stored for Celery, an own transport, RabbitMQ and Kafka."""
    properties = b"".join(pika.BasicProperties(headers=headers).encode())
    in_kafka = [(name, value.encode()) for name, value in headers.items()]
    body = ("body", b"{}")
    return [
        [("envelope", json.dumps({"headers": headers, "added": {}}).encode()), body],
        [("headers", json.dumps(headers).encode()), body, ("added", b"{}")],
        [("exchange", b""), ("routing_key", b"q"), ("properties", properties), body],
        [("timestamp", None), ("key", None), ("value", b"{}"), *in_kafka],
    ]


def letter(fingerprint, content, reason):
    now = timezone.now()
    StoredDeadLetter.objects.create(
        fingerprint=fingerprint,
        message_id=uuid4(),
        reason=reason,
        content=content,
        dead_at=now,
        changed_at=now,
    )


def test_a_dead_letter_gets_the_task_from_its_content(database):
    for headers in ({"task": "shop.book"}, {"task": NO_TASK}, {"id": "7"}):
        for raw in raw_letters(headers):
            fingerprint = uuid4().hex
            letter(fingerprint, content_of(raw, fingerprint), "ValueError: no")
    assert all("$encrypted" in each for each in stored(StoredDeadLetter, "content"))
    in_plaintext = [["envelope", b64encode(b'{"headers": {"task": "shop.ship"}}').decode()]]
    letter("plain", {"parts": [*in_plaintext, ["body", ""]]}, "ValueError: no")
    upgrade(StoredDeadLetter, "task")
    assert stored(StoredDeadLetter, "task") == ["shop.book"] * 4 + [""] * 8 + ["shop.ship"]


def test_an_unreadable_dead_letter_gets_the_task_from_its_reason(database, capsys):
    of_another_row = content_of(raw_letters({"task": "shop.ship"})[0], "another")
    letter("a", of_another_row, "shop.book: ValueError: no")
    letter("b", of_another_row, "it was rejected: no")
    upgrade(StoredDeadLetter, "task")
    assert stored(StoredDeadLetter, "task") == ["shop.book", ""]
    assert "2 stored dead letters" in capsys.readouterr().out


def test_a_request_whose_outcome_was_lost_is_marked(database):
    lost = "the call took effect, and its outcome could not be stored: TypeError"
    rows = [("unknown", lost), ("unknown", "Timeout"), ("reserved", lost), ("unknown", lost)]
    rows.append(("succeeded", "said to have taken effect"))
    for state, error in rows:
        ExternalCall.objects.create(message_id=uuid4(), state=state, last_error=error)
    upgrade(ExternalCall, "is_outcome_lost")
    marks = [bool(each) for each in stored(ExternalCall, "is_outcome_lost")]
    assert marks == [True, False, True, True, False]


def test_a_cursor_that_was_reset_accepts_any_sequence(database):
    for number, sequence in enumerate([-(2**63), 7, -(2**63), -(2**63), 0]):
        AggregateCursor.objects.create(consumer="view", aggregate_id=number, sequence=sequence)
    upgrade(AggregateCursor, "accepts_any_sequence")
    assert stored(AggregateCursor, "sequence") == [0, 7, 0, 0, 0]
    cursors = AggregateCursor.objects.order_by("id")
    assert [each.highest for each in cursors] == [None, 7, None, None, 0]
    assert cursors.exclude(accepts_any_sequence=True).count() == 2


def test_the_records_of_attempts_move_out_of_the_inbox(database):
    message_id = uuid4()
    names = ["at work from a", "at work from b", "at work from c", "at work: sms", "sms"]
    for name in names:
        ProcessedMessage.objects.create(consumer=name, message_id=message_id, topic="t", sequence=2)
    times = stored(ProcessedMessage, "processed_at")
    # An interrupted run has copied this row, but not deleted it.
    StartedAttempt.objects.create(
        message_id=message_id, queue="a", topic="t", attempt=2, started_at=times[0]
    )
    upgrade()
    assert stored(ProcessedMessage, "consumer") == ["sms"]
    attempts = StartedAttempt.objects.filter(message_id=message_id, topic="t", attempt=2)
    assert sorted(attempts.values_list("queue", "consumer", "started_at")) == [
        ("", "sms", times[3]),
        ("a", "", times[0]),
        ("b", "", times[1]),
        ("c", "", times[2]),
    ]
