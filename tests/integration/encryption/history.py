"""Migrations that a test defines, and that the real ``migrate`` runs."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from io import StringIO
from typing import Any
from unittest.mock import patch

from django.core.management import call_command
from django.db import connection, migrations, models
from django.db.migrations.loader import MigrationLoader
from django.db.migrations.recorder import MigrationRecorder

APP = "encryptionapp"
TABLE = "encryptionapp_card"
CONTEXT = "encryptionapp.card.value"


def create(field: Any) -> list[Any]:
    fields = [("id", models.BigAutoField(primary_key=True)), ("value", field)]
    return [migrations.CreateModel("Card", fields, {"db_table": TABLE})]


def alter(field: Any) -> list[Any]:
    return [migrations.AlterField("Card", "value", field)]


def migrate(number: int, **options: Any) -> str:
    out = StringIO()
    call_command("migrate", APP, f"step{number}" if number else "zero", stdout=out, **options)
    return out.getvalue()


def cards(number: int, name: str = "Card") -> Any:
    """The manager of the model as that step leaves it."""
    state = MigrationLoader(None).project_state((APP, f"step{number}"))
    return state.apps.get_model(APP, name).objects


@contextmanager
def history(*steps: list[Any]) -> Iterator[None]:
    """Make these lists of operations the project's only migrations."""

    def load_disk(loader: Any) -> None:
        loader.disk_migrations, loader.unmigrated_apps, loader.migrated_apps = {}, set(), {APP}
        for number, operations in enumerate(steps, 1):
            migration = migrations.Migration(f"step{number}", APP)
            migration.operations = operations
            migration.dependencies = [(APP, f"step{number - 1}")] if number > 1 else []
            loader.disk_migrations[APP, migration.name] = migration

    try:
        with patch.object(MigrationLoader, "load_disk", load_disk):
            yield
    finally:
        MigrationRecorder(connection).migration_qs.filter(name__startswith="step").delete()
        with connection.cursor() as cursor:
            cursor.execute(f"DROP TABLE IF EXISTS {TABLE}")
