"""The migrations convert the rows that releases up to 0.10.0 have stored in ``WakeUpCount``."""

from datetime import UTC, datetime, timedelta
from functools import cache
from importlib import import_module

import pytest
from django.db import connection
from django.db.migrations.loader import MigrationLoader

from django_outbox.consumers.ownership import owner_of
from django_outbox.models import KnownQueue, QueueLease, RecreatedQueue, UncountedQueue
from tests.support.databases import on_every_database, on_every_database_and_mongodb, on_mysql

pytestmark = pytest.mark.slow
NAME = "0049_worker_state"
TIMES = [datetime(2026, 5, 1, tzinfo=UTC) + timedelta(hours=each) for each in range(5)]


@cache
def state_before():
    return MigrationLoader(None).project_state(("django_outbox", NAME), at_end=False)


def run_migration():
    """Run it although its tables exist, as after an interruption. Only MySQL and MongoDB allow that."""
    migration = import_module(f"django_outbox.migrations.{NAME}").Migration(NAME, "django_outbox")
    with connection.schema_editor() as editor:
        migration.apply(state_before().clone(), editor)


def move_rows():
    migration = import_module(f"django_outbox.migrations.{NAME}").Migration(NAME, "django_outbox")
    *creations, move, _ = migration.operations
    state = state_before().clone()
    for operation in creations:
        operation.state_forwards("django_outbox", state)
    move.code(state.apps, connection.schema_editor())


@pytest.fixture
def old_rows(database):
    model = state_before().apps.get_model("django_outbox", "WakeUpCount")
    with connection.schema_editor() as editor:
        editor.create_model(model)
    yield model.objects
    if model._meta.db_table in connection.introspection.table_names():
        with connection.schema_editor() as editor:
            editor.delete_model(model)


@on_every_database_and_mongodb
def test_what_is_known_about_queues_is_kept(old_rows):
    for _ in range(2):  # An interrupted run on MongoDB leaves both the old and the new rows.
        old_rows.create(job="seen big orders", sent_at=TIMES[0])
        old_rows.create(job="seen Big orders", sent_at=TIMES[1])
        old_rows.create(job="recreated big orders", sent_at=TIMES[2])
        old_rows.create(job="uncounted big orders", sent_at=TIMES[3])
        old_rows.create(job="reader big orders", sent=3, arrived=2, sent_at=TIMES[4])
        for name in ("search 17", "waiting 1 0 celery", "django_outbox.tasks.prune"):
            old_rows.create(job=name, sent_at=TIMES[0])
        move_rows()
        assert not old_rows.exists()

    known = KnownQueue.objects.values_list("queue", "first_seen_at")
    assert dict(known) == {"big orders": TIMES[0], "Big orders": TIMES[1]}
    assert RecreatedQueue.objects.get(queue="big orders").recreated_at == TIMES[2]
    assert UncountedQueue.objects.get(queue="big orders").read_until == TIMES[3]
    lease = QueueLease.objects.values_list("queue", "renewed_at", "own_consumers", "lost_consumers")
    assert lease.get() == ("big orders", TIMES[4], 3, 2)


@on_mysql
def test_a_run_that_has_created_only_some_tables_can_be_repeated(old_rows):
    old_rows.create(job="uncounted orders", sent_at=TIMES[0])
    with connection.schema_editor() as editor:
        editor.delete_model(UncountedQueue)
    run_migration()
    assert UncountedQueue.objects.get().queue == "orders"


@on_every_database
@pytest.mark.parametrize(
    ("recorded", "owner"), [([], None), (["/shop"], "/shop"), (["/shop", "/staging"], None)]
)
def test_the_only_recorded_source_becomes_the_owner(old_rows, recorded, owner):
    for name in ["seen orders", *(f"source {each}" for each in recorded)]:
        old_rows.create(job=name)
    migration = import_module("django_outbox.migrations.0038_owner")
    migration.choose_owner(state_before().apps, connection.schema_editor())
    assert owner_of("default") == owner
    assert old_rows.get().job == "seen orders"
