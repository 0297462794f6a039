"""The migration gives the states that 0.10.0 has hidden their own columns."""

from datetime import UTC, datetime, timedelta
from importlib import import_module
from types import SimpleNamespace
from uuid import uuid4

import pytest
from django.apps import apps
from django.db.migrations.loader import MigrationLoader

from django_outbox.deliveries.recovery.rules import Verb, may
from django_outbox.deliveries.recovery.stages import Stage, Work, is_revoked_call, stage_of
from django_outbox.models import Delivery, Destination, OutboxMessage
from django_outbox.operations.messages.changes import RESTORE
from tests.support.databases import on_every_database, on_every_database_and_mongodb, on_mongodb

migration = import_module("django_outbox.migrations.0053_convert_states")
last_migration = import_module("django_outbox.migrations.0059_convert_late_states")
DUE = datetime(2026, 2, 28, 23, 59, 58, 123_000, tzinfo=UTC)
PARKED = DUE.replace(year=9226)
NOTHING = {"last_cause": "", "discard_reason": None}
ERRORS = [
    ("discarded", "discarded: cancelled by the application", {"last_cause": "cancelled"}),
    ("discarded", "discarded: replaced by message 7", {"last_cause": "replaced"}),
    ("discarded", "discarded: OPS-7", {"last_error": "", "discard_reason": "OPS-7"}),
    ("discarded", "nack\ndiscarded: OPS-8", {"last_error": "nack", "discard_reason": "OPS-8"}),
    (
        "discarded",
        'discarded: "Cancelled by the application, I think"',
        {"last_error": "", "discard_reason": "Cancelled by the application, I think"},
    ),
    ("discarded", 'discarded: "quoted"', {"last_error": "", "discard_reason": '"quoted"'}),
    ("pending", "nack\ndiscarded: restored since", {"last_error": "nack"}),
    ("dead", "it was not discarded: nobody looked", {}),
]


def convert(database, migration=migration):
    for _ in range(2):  # An interrupted run is repeated.
        migration.convert(apps, SimpleNamespace(connection=database.connection))


def message(**columns):
    return OutboxMessage.objects.create(message_id=uuid4(), **{"payload": {}, **columns})


def delivery(message_id=None, **columns):
    ledger, _ = Destination.objects.get_or_create(name="ledger")
    return Delivery.objects.create(destination=ledger, message_id=message_id or uuid4(), **columns)


def assert_converted(database, create, cases, unset):
    rows = [create(status=status, last_error=error) for status, error, _ in cases]
    convert(database)
    for row, (_, error, changed) in zip(rows, cases, strict=True):
        expected = {**NOTHING, **unset, "last_error": error, **changed}
        assert type(row).objects.values(*expected).get(pk=row.pk) == expected


@pytest.fixture(autouse=True)
def small_batches(monkeypatch):
    monkeypatch.setattr(migration, "ROWS", 2)


@on_every_database_and_mongodb
def test_the_errors_of_messages_are_converted(database):
    cases = [
        *ERRORS,
        ("pending", migration.SUSPECT, {"last_attempt": "suspect"}),
        ("pending", migration.ALONE, {"last_attempt": "alone"}),
        ("pending", "No attempt was counted: the broker is down", {"last_attempt": "not_counted"}),
        ("discarded", migration.EXPIRED, {"last_cause": "expired"}),
    ]
    assert_converted(database, message, cases, {"last_attempt": None})


@on_every_database
def test_the_errors_of_deliveries_are_converted(database):
    cases = [
        *ERRORS,
        ("done", "discarded: no replay", {"last_error": "", "discard_reason": "no replay"}),
        ("pending", f"{migration.OVERDUE}3", {"overdue_attempt": 3}),
        ("pending", f"{migration.OVERDUE}3 of 5", {}),
    ]
    assert_converted(database, delivery, cases, {"overdue_attempt": None})


@on_every_database_and_mongodb
def test_paused_messages_get_their_due_time_back(database):
    for due in (PARKED, DUE, PARKED, PARKED):
        message(available_at=due)
    convert(database)
    rows = OutboxMessage.objects.order_by("id").values_list("available_at", "is_paused")
    assert list(rows) == [(DUE, True), (DUE, False), (DUE, True), (DUE, True)]
    assert OutboxMessage.objects.due().count() == 1


@on_every_database
def test_only_a_pending_delivery_stays_paused(database):
    for status in ("pending", "discarded"):
        delivery(status=status, available_at=PARKED)
    convert(database)
    rows = Delivery.objects.order_by("id").values_list("available_at", "is_paused")
    assert list(rows) == [(DUE, True), (DUE, False)]


@on_every_database
@pytest.mark.parametrize(
    ("counter", "requeue", "stage"),
    [
        (1, {}, Stage.WITHDRAWN),
        (2, {"requeues": 1, "requeued_at": DUE}, Stage.WITHDRAWN),
        (1, {"requeues": 1, "requeued_at": DUE}, Stage.UNTRIED),
        (1, {"requeues": 1}, Stage.UNTRIED),
    ],
)
def test_a_revoke_still_counts_until_a_requeue(database, counter, requeue, stage):
    topic = "durable-task.shop.pay"
    call = message(kind="durable_task", topic=topic, payload={"task": "pay", "revoked": counter})
    event = message(payload={"revoked": 1})
    delivery(call.message_id, topic=topic, created_at=DUE - timedelta(days=1), **requeue)
    convert(database)
    call.refresh_from_db()
    assert call.payload == {"task": "pay"}
    assert stage_of(Work(call, Delivery.objects.get())) is stage
    assert OutboxMessage.objects.get(revoked_at=None).payload == event.payload


@on_every_database
def test_a_limit_leaves_the_niceness(database):
    class Quotas:
        """The table of quotas no longer has the column ``lane_offset``."""

        def filter(self, destination_id, lane_offset):
            quota = SimpleNamespace(task="shop.mail") if lane_offset == 402 else None
            return SimpleNamespace(first=lambda: quota)

    for niceness in (100, 101, 302, 502, -100):
        delivery(niceness=niceness)
    migration.name_limits(Delivery.objects.all(), Quotas())
    rows = Delivery.objects.order_by("id").values_list("niceness", "limited_task")
    assert list(rows) == [
        (100, ""),
        (-100, ""),
        (-100, "shop.mail"),
        (100, "shop.mail"),
        (-100, ""),
    ]


@on_every_database
def test_a_call_that_an_early_release_has_discarded_can_still_be_restored(database):
    call = message(topic="django-task.default.pay", status="discarded")
    message(topic="order.placed", status="discarded")
    message(topic=call.topic, status="discarded", last_error=migration.CANCELLED)
    convert(database)
    assert list(OutboxMessage.objects.filter(RESTORE.takes)) == [call]


@on_every_database
@pytest.mark.parametrize("topic", ["order.placed", "django-task.default.pay", "durable-task.pay"])
def test_what_a_web_process_cancels_during_the_upgrade_is_never_restored(database, topic):
    ended = {"topic": topic, "status": "discarded", "last_error": migration.CANCELLED}
    delivery(message(**ended).message_id, **ended)
    message(**ended, discarded_at=DUE, discard_reason="An operator came first.")
    convert(database, last_migration)
    assert not OutboxMessage.objects.filter(RESTORE.takes).exists()
    assert not Delivery.objects.filter(may(Verb.RESTORE, Delivery)).exists()
    assert not Delivery.objects.filter(is_revoked_call(Delivery)).exists()


@on_every_database
def test_a_revoke_and_a_pause_during_the_upgrade_are_converted(database):
    call = message(kind="durable_task", payload={"revoked": 1}, available_at=PARKED)
    delivery(available_at=PARKED)
    convert(database, last_migration)
    call.refresh_from_db()
    assert stage_of(Work(call)) is Stage.WITHDRAWN
    for model in (OutboxMessage, Delivery):
        assert model.objects.values_list("available_at", "is_paused").get() == (DUE, True)


@pytest.mark.slow
@on_mongodb
def test_the_renamed_fields_of_documents_keep_their_values(database):
    message()
    documents = database.connection.get_collection(OutboxMessage._meta.db_table)
    documents.update_many({}, {"$set": {"requeued_at": DUE, "unroutable_since": DUE}})
    loader = MigrationLoader(None)
    before = loader.project_state(("django_outbox", "0057_spare_ids"))
    with database.connection.schema_editor() as editor:
        loader.get_migration("django_outbox", "0058_stop_earlier_releases").apply(before, editor)
    assert OutboxMessage.objects.values_list("requeued_at", "unroutable_since").get() == (DUE, DUE)
