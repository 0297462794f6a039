"""The rules for all migrations: they block nobody while they wait, and a rollback loses no work."""

from __future__ import annotations

from contextlib import contextmanager
from io import StringIO
from uuid import uuid4

import pytest
from django.apps import apps
from django.core.management import call_command
from django.db import connection, connections, migrations, models
from django.db.migrations.loader import MigrationLoader
from django.db.migrations.recorder import MigrationRecorder
from django.utils import timezone

from django_outbox.databases import migration_operations
from django_outbox.databases.partitioning import PartitionOutbox
from django_outbox.encryption.models import DatabaseAddress, SubjectKey
from django_outbox.foundation.migrating import APPS, locks, needed, rollback
from django_outbox.foundation.migrating.rollback import ALLOW, RollbackRefused
from django_outbox.models import (
    Delivery,
    Destination,
    ExternalCall,
    OutboxMessage,
    Pause,
    RetiredTenant,
    StoredDeadLetter,
)
from tests.support.databases import (
    on_every_database,
    on_mongodb,
    on_postgresql,
    on_postgresql_and_mysql,
)
from tests.support.rows import new_message, write

pytestmark = pytest.mark.slow


OUTBOX = OutboxMessage._meta.db_table


def migrate(*target, **options):
    call_command("migrate", *target, **{"verbosity": 0, "skip_checks": True, **options})


def applied():
    return set(MigrationRecorder(connection).applied_migrations())


def our_migrations():
    found = MigrationLoader(None).disk_migrations
    return [migration for (label, _), migration in found.items() if label in APPS]


def test_every_app_with_migrations_follows_the_rules():
    found = MigrationLoader(None).disk_migrations.values()
    assert {
        each.app_label for each in found if each.__module__.startswith("django_outbox.")
    } == set(APPS)


def test_the_rollback_guard_understands_every_operation():
    """Before you add another kind, teach ``rollback._dropped`` what reversing it destroys."""
    understood = (
        *(migrations.CreateModel, migrations.AddField),
        *(migrations.AddIndex, migrations.AddConstraint, migrations.AlterModelOptions),
        *(migration_operations.OnPostgreSQL, migration_operations.RenameColumn),
    )
    assert sorted(
        f"{migration}: {operation.describe()}"
        for migration in our_migrations()
        for operation in migration.operations
        if not isinstance(operation, understood)
        and getattr(operation, "reverse_code", None) is not migrations.RunPython.noop
    ) == [
        # It adds a choice.
        "django_outbox.0031_recovery: Alter field status on storeddeadletter",
        # Reversing these creates something, or deletes quotas, which the next claims store again.
        "django_outbox.0049_worker_state: Delete model WakeUpCount",
        "django_outbox.0055_unique_lane_offset: Raw Python operation",
        "django_outbox.0055_unique_lane_offset: Remove constraint django_outbox_quota_lanes from model quota",
        "django_outbox.0056_remove_lane_offset: Remove field lane_offset from quota",
        "django_outbox.0058_stop_earlier_releases: Remove field features from relayprocess",
    ]


def test_the_listed_tables_and_columns_exist():
    assert {*needed.TABLES, *needed.COLUMNS, *needed.EXPENDABLE} <= set(
        rollback._dropped(our_migrations())
    )


def delivery(status):
    destination = Destination.objects.create(kind="consumer", name=uuid4().hex)
    finished = timezone.now() if status in {"done", "dead"} else None
    return Delivery.objects.create(
        destination=destination,
        message_id=uuid4(),
        topic="a.b",
        status=status,
        finished_at=finished,
    )


def refusal(*target):
    before = applied()
    with pytest.raises(RollbackRefused) as refused:
        migrate(*target)
    assert applied() == before
    return str(refused.value)


def named(text):
    return set(text.rpartition(f"{ALLOW}=")[2].split(","))


@on_every_database
def test_a_rollback_is_refused_before_its_first_step_and_names_every_loss(database):
    write(database, new_message())
    for status in ("pending", "blocked", "dead", "done"):
        delivery(status)
    now = timezone.now()
    Pause.objects.create(kind="topic", name="a.#", topics="a.#", paused_at=now)
    RetiredTenant.objects.create(name="acme", retired_at=now, generation=1)
    ExternalCall.objects.create(consumer="ledger", message_id=uuid4(), state="unknown")
    StoredDeadLetter.objects.create(
        fingerprint="f",
        message_id=uuid4(),
        queue="q",
        status="dead",
        content={},
        dead_at=now,
        changed_at=now,
    )
    text = refusal("django_outbox", "zero")
    tables = "outboxmessage delivery pause retiredtenant externalcall storeddeadletter"
    assert named(text) == {f"django_outbox.{table}" for table in tables.split()}
    assert "deliveries (3)" in text


@on_every_database
def test_keys_and_earlier_addresses_are_not_dropped(database):
    SubjectKey.objects.create(id="k", subject="crm.customer", digest="d", wrapped="w")
    for label in "ab":
        DatabaseAddress.objects.create(label=label, address=label)
    assert named(refusal("django_outbox_encryption", "0002")) == {
        "django_outbox_encryption.subjectkey",
        "django_outbox_encryption.databaseaddress",
    }


@on_every_database
def test_a_column_is_kept_while_unfinished_work_has_a_value_in_it(database):
    write(database, new_message())
    OutboxMessage.objects.update(kind="task", replayed_at=timezone.now(), last_cause="timeout")
    assert named(refusal("django_outbox", "0004")) == {
        "django_outbox.outboxmessage.kind",
        "django_outbox.outboxmessage.replayed_at",
    }


def test_a_table_that_nobody_has_classified_is_protected(database, monkeypatch):
    monkeypatch.delitem(needed.TABLES, "django_outbox.delivery")
    delivery("done")
    assert named(refusal("django_outbox", "0011")) == {"django_outbox.delivery"}


@on_every_database
@pytest.mark.thorough
def test_every_filter_works_on_the_schema_that_its_own_migration_left(database, monkeypatch):
    """Each step checks again, after the later columns are gone. Only what is named is destroyed."""
    write(database, new_message())
    OutboxMessage.objects.update(kind="task")
    delivery("pending")
    monkeypatch.setenv(ALLOW, "django_outbox.delivery")
    assert "django_outbox.outboxmessage" in named(refusal("django_outbox", "zero"))
    monkeypatch.setenv(ALLOW, "django_outbox.delivery, django_outbox.outboxmessage")
    try:
        migrate("django_outbox", "zero")
        assert OUTBOX not in connection.introspection.table_names()
    finally:
        migrate()


@pytest.mark.thorough
def test_a_faked_rollback_is_not_refused(database):
    delivery("pending")
    try:
        migrate("django_outbox", "0011", fake=True)
    finally:
        migrate(fake=True)
    assert Delivery.objects.count() == 1


@contextmanager
def backup(monkeypatch, meanwhile):
    """Keep a transaction open that has read the outbox, until ``migrate`` pauses for the first time."""
    reader = connections.create_connection("default")
    pauses = []

    def pause(seconds):
        pauses.append(seconds)
        meanwhile()
        reader.close()

    monkeypatch.setattr(locks, "LOCK_TIMEOUT", 1)
    monkeypatch.setattr(locks, "sleep", pause)
    try:
        reader.set_autocommit(False)
        with reader.cursor() as cursor:
            cursor.execute(f"SELECT count(*) FROM {OUTBOX}")
        yield
    finally:
        reader.close()
    assert pauses


def in_another_session(*statements):
    """Fail instead of waiting for a lock."""
    other = connections.create_connection("default")
    limit = "lock_timeout = '5s'" if other.vendor == "postgresql" else "lock_wait_timeout = 5"
    try:
        with other.cursor() as cursor:
            for statement in (f"SET {limit}", *statements):
                cursor.execute(statement)
            return other.introspection.table_names(cursor)
    finally:
        other.close()


def insert(**more):
    values = {"message_id": uuid4().hex, "topic": "a.b", "payload": "{}", **more}
    return f"INSERT INTO {OUTBOX} ({', '.join(values)}) VALUES {tuple(values.values())}"


def schema():
    with connection.cursor() as cursor:
        cursor.execute(
            "SHOW lock_timeout"
            if connection.vendor == "postgresql"
            else "SELECT @@lock_wait_timeout"
        )
        return cursor.fetchone(), {
            table: set(connection.introspection.get_constraints(cursor, table))
            for table in connection.introspection.table_names(cursor)
            if table.startswith("django_outbox")
        }


@on_postgresql_and_mysql
def test_a_migration_behind_a_backup_holds_no_lock_and_is_not_half_applied(database, monkeypatch):
    """0014 creates a table and alters the deliveries before it needs the outbox."""
    before, output = schema(), StringIO()

    def meanwhile():
        tables = in_another_session(insert(), f"SELECT count(*) FROM {Delivery._meta.db_table}")
        assert "django_outbox_consumerprocess" not in tables

    try:
        migrate("django_outbox", "0013")
        with backup(monkeypatch, meanwhile):
            migrate(verbosity=1, stdout=output)
    finally:
        migrate()
    assert "0014_status needs a table" in output.getvalue()
    assert OutboxMessage.objects.exists()
    assert schema() == before


@on_postgresql_and_mysql
@pytest.mark.thorough
def test_work_that_arrives_while_a_rollback_waits_stops_it(database, monkeypatch):
    replayed = insert(replayed_at="2026-01-01 00:00:00")
    try:
        migrate("django_outbox", "0019")
        with (
            backup(monkeypatch, lambda: in_another_session(replayed)),
            pytest.raises(RollbackRefused, match="replayed_at"),
        ):
            migrate("django_outbox", "0018")
    finally:
        migrate()
    assert OutboxMessage.objects.get().replayed_at


@on_postgresql_and_mysql
@pytest.mark.thorough
def test_a_single_statement_is_repeated_if_the_migration_has_no_transaction(database, monkeypatch):
    index = models.Index(fields=["topic"], name="django_outbox_trial")
    migration = migrations.Migration("9999_trial", "django_outbox")
    migration.atomic = False
    migration.operations = [migration_operations.AddIndexBesideWriters("outboxmessage", index)]
    locks.limit_waits([(migration, False), (migration, True)], "default", None)
    # As if the backup had started just after MySQL's tables were found to be free.
    monkeypatch.setattr(locks._Patience, "_wait_for_tables", lambda self: None)
    state = migrations.state.ProjectState.from_apps(apps)
    before = schema()
    with connection.schema_editor(atomic=False) as editor:
        migration.apply(state.clone(), editor)
    assert index.name in schema()[1][OUTBOX]
    with (
        backup(monkeypatch, lambda: in_another_session(insert())),
        connection.schema_editor(atomic=False) as editor,
    ):
        migration.unapply(state, editor)
    assert schema() == before


@pytest.mark.thorough
@on_postgresql
def test_a_projects_migration_that_partitions_the_outbox_waits_in_the_same_way(
    database, monkeypatch
):
    migration = migrations.Migration("0002_partition", "testapp")
    migration.operations = [PartitionOutbox()]
    locks.limit_waits([(migration, False), (migration, True)], "default", None)
    state = migrations.state.ProjectState.from_apps(apps)
    for step in (migration.apply, migration.unapply):
        with (
            backup(monkeypatch, lambda: in_another_session(insert())),
            connection.schema_editor() as editor,
        ):
            step(state, editor)
    assert OutboxMessage.objects.count() == 2


@pytest.fixture
def zero_downtime_backend(database, monkeypatch, settings):
    """That backend differs from Django's only in its schema editor."""
    from django_zero_downtime_migrations.backends.postgres.base import DatabaseWrapper

    settings.ZERO_DOWNTIME_MIGRATIONS_RAISE_FOR_UNSAFE = True
    settings.ZERO_DOWNTIME_MIGRATIONS_LOCK_TIMEOUT = "100ms"
    settings.ZERO_DOWNTIME_MIGRATIONS_STATEMENT_TIMEOUT = "100ms"
    backend = type(connections["default"])
    monkeypatch.setattr(backend, "SchemaEditorClass", DatabaseWrapper.SchemaEditorClass)
    monkeypatch.setattr(connection.features, "supports_combined_alters", False)


@pytest.mark.full
@on_postgresql
def test_the_zero_downtime_backend_gets_the_same_schema_even_behind_a_backup(
    zero_downtime_backend, monkeypatch
):
    before = schema()

    def meanwhile():
        assert "django_outbox_consumerprocess" not in in_another_session(insert())

    try:
        migrate("django_outbox", "zero")
        migrate("django_outbox", "0013")
        with backup(monkeypatch, meanwhile):
            migrate()
    finally:
        migrate()
    assert schema() == before


@pytest.mark.full
@on_postgresql
def test_a_migration_that_is_stopped_on_the_zero_downtime_backend_can_be_finished(
    zero_downtime_backend,
):
    def stop_at_the_first_index(execute, sql, params, many, context):
        if sql.startswith("CREATE INDEX"):
            raise KeyboardInterrupt
        return execute(sql, params, many, context)

    before = schema()
    try:
        migrate("django_outbox", "0019")
        with connection.execute_wrapper(stop_at_the_first_index), pytest.raises(KeyboardInterrupt):
            migrate()
    finally:
        migrate()
    assert schema() == before


@pytest.mark.full
@on_mongodb
def test_a_rollback_on_mongodb_is_not_refused_because_it_keeps_the_documents(database):
    write(database, new_message())
    migrate("django_outbox", fake=True)  # The fixture has created the collections.
    try:
        migrate("django_outbox", "zero")
        assert OutboxMessage.objects.count() == 1
    finally:
        migrate("django_outbox")
