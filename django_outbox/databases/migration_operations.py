"""Migration operations for what Django's own operations do not cover.

Migrations import this module, so do not move it.
"""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Callable, Mapping
from contextlib import nullcontext
from typing import Any

from django.db import router, transaction
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.backends.base.schema import BaseDatabaseSchemaEditor
from django.db.migrations import AddField, AddIndex, AlterField, AlterModelTable, CreateModel
from django.db.migrations.operations.base import Operation
from django.db.migrations.state import ProjectState

from django_outbox.databases import compat


class OnPostgreSQL(Operation):
    """The base class of operations that run SQL for one table, only on PostgreSQL.

    These operations do not change Django's model state.

    :param model_name: The name of the model whose table is changed.
    """

    def __init__(self, model_name: str) -> None:
        self.model_name = model_name

    @abstractmethod
    def forwards(self, table: str) -> list[str]:
        """Return the statements that apply the operation. ``table`` is already quoted."""

    @abstractmethod
    def backwards(self, table: str) -> list[str]:
        """Return the statements that reverse the operation. ``table`` is already quoted."""

    def state_forwards(self, app_label: str, state: ProjectState) -> None:
        """Do nothing, because the operation does not change any model."""

    def database_forwards(
        self,
        app_label: str,
        schema_editor: BaseDatabaseSchemaEditor,
        from_state: ProjectState,
        to_state: ProjectState,
    ) -> None:
        self._run(self.forwards, schema_editor, to_state.apps.get_model(app_label, self.model_name))

    def database_backwards(
        self,
        app_label: str,
        schema_editor: BaseDatabaseSchemaEditor,
        from_state: ProjectState,
        to_state: ProjectState,
    ) -> None:
        model = from_state.apps.get_model(app_label, self.model_name)
        self._run(self.backwards, schema_editor, model)

    def _run(
        self, sql_for: Callable[[str], list[str]], editor: BaseDatabaseSchemaEditor, model: Any
    ) -> None:
        connection = editor.connection
        if connection.vendor == "postgresql" and self.allow_migrate_model(connection.alias, model):
            for statement in sql_for(editor.quote_name(model._meta.db_table)):
                editor.execute(statement)


class SetStorageParameters(OnPostgreSQL):
    """Set storage parameters of a PostgreSQL table, such as its autovacuum thresholds.

    :param model_name: The name of the model whose table is changed.
    :param parameters: The names and values of the storage parameters.
    """

    def __init__(self, model_name: str, parameters: Mapping[str, int | float]) -> None:
        super().__init__(model_name)
        self.parameters = dict(parameters)

    def forwards(self, table: str) -> list[str]:
        values = ", ".join(f"{name} = {value}" for name, value in self.parameters.items())
        return [f"ALTER TABLE {table} SET ({values})"]

    def backwards(self, table: str) -> list[str]:
        return [f"ALTER TABLE {table} RESET ({', '.join(self.parameters)})"]

    def describe(self) -> str:
        return f"Set storage parameters of {self.model_name} on PostgreSQL"

    @property
    def migration_name_fragment(self) -> str:
        return f"{self.model_name.lower()}_storage"


_NOTIFY = """
CREATE OR REPLACE FUNCTION {function}() RETURNS trigger LANGUAGE plpgsql AS $body$
BEGIN
    PERFORM pg_notify({channel}, '');
    RETURN NULL;
END
$body$
"""
_WAKE = """
CREATE TRIGGER {trigger} AFTER INSERT ON {table} FOR EACH STATEMENT
WHEN (NOT pg_try_advisory_xact_lock_shared({key}))
EXECUTE FUNCTION {function}()
"""


class WakeSleepingRelays(OnPostgreSQL):
    """Create a trigger that notifies a sleeping relay about new rows (see listening.py).

    A relay holds an advisory lock while it sleeps. For each INSERT statement, the trigger tries to
    take that lock without waiting, and sends a notification only if it cannot.
    """

    def forwards(self, table: str) -> list[str]:
        # Every test run loads the migrations, but only PostgreSQL needs this module.
        from django_outbox.databases.listening import SLEEP_LOCK, channel_of, lock_key

        function = f'{table[:-1]}_wake"'
        trigger = '"django_outbox_wake"'
        key = lock_key(f"'{table}'::regclass::oid", SLEEP_LOCK)
        return [
            _NOTIFY.format(function=function, channel=channel_of("TG_RELID")),
            _WAKE.format(function=function, trigger=trigger, table=table, key=key),
        ]

    def backwards(self, table: str) -> list[str]:
        function = f'{table[:-1]}_wake"'
        trigger = '"django_outbox_wake"'
        return [f"DROP TRIGGER {trigger} ON {table}", f"DROP FUNCTION {function}()"]

    def describe(self) -> str:
        return f"Wake sleeping relays when {self.model_name} rows are inserted on PostgreSQL"

    @property
    def migration_name_fragment(self) -> str:
        return f"{self.model_name.lower()}_wake"


_PARTITIONS = """
SELECT oid, relname FROM pg_class JOIN pg_inherits ON oid = inhrelid
WHERE inhparent = to_regclass(%s) AND relkind = 'r' AND pg_table_is_visible(oid)
"""
_SQLITE_INDEX = "SELECT 1 FROM sqlite_master WHERE type = 'index' AND tbl_name = %s AND name = %s"


class AddIndexBesideWriters(AddIndex):
    """Add an index without blocking writes to the table. Use it in a non-atomic migration.

    MySQL and MariaDB build every index this way. On PostgreSQL, writes are still blocked if the
    migration runs in a transaction.
    """

    def database_forwards(
        self,
        app_label: str,
        schema_editor: BaseDatabaseSchemaEditor,
        from_state: ProjectState,
        to_state: ProjectState,
    ) -> None:
        connection = schema_editor.connection
        model = to_state.apps.get_model(app_label, self.model_name)
        if not self.allow_migrate_model(connection.alias, model):
            return
        how = {}
        partitions = []
        if connection.vendor == "postgresql":
            with connection.cursor() as cursor:
                cursor.execute(
                    "SELECT 1 FROM pg_partitioned_table WHERE partrelid = to_regclass(%s)",
                    [schema_editor.quote_name(model._meta.db_table)],
                )
                how["concurrently"] = not (cursor.fetchone() or compat.in_atomic_block(connection))
                if not compat.in_atomic_block(connection):
                    cursor.execute(_PARTITIONS, [schema_editor.quote_name(model._meta.db_table)])
                    partitions = cursor.fetchall()
        if not compat.collects_sql(schema_editor) and self._exists(connection, model):
            # An interrupted run left it, so it may be invalid.
            schema_editor.remove_index(model, self.index, **how)
        # A partitioned table cannot be indexed concurrently, but it adopts its partitions' indexes.
        for oid, table in partitions:
            state = to_state.clone()
            AlterModelTable(self.model_name, table).state_forwards(app_label, state)
            partition = state.apps.get_model(app_label, self.model_name)
            self._add_to_partition(schema_editor, partition, f"{self.index.name}_{oid}")
        schema_editor.add_index(model, self.index, **how)

    def _exists(self, connection: BaseDatabaseWrapper, model: Any) -> bool:
        """Return whether the model's table already has an index with this name."""
        table = model._meta.db_table
        with connection.cursor() as cursor:
            if connection.vendor == "sqlite":
                # Django would parse the table's SQL in Python, which slows down every test run.
                cursor.execute(_SQLITE_INDEX, [table, self.index.name])
                return cursor.fetchone() is not None
            return self.index.name in connection.introspection.get_constraints(cursor, table)

    def _add_to_partition(self, schema_editor: Any, partition: Any, name: str) -> None:
        index = self.index.clone()
        index.name = name
        # An interrupted run may have left an invalid index. If there is none, this does nothing.
        schema_editor.remove_index(partition, index, concurrently=True)
        schema_editor.add_index(partition, index, concurrently=True)


class ReplaceIndexBesideWriters(AddIndexBesideWriters):
    """Give the index with the same name a new definition. Queries lack the index while it is built."""

    def state_forwards(self, app_label: str, state: ProjectState) -> None:
        state.remove_index(app_label, self.model_name_lower, self.index.name)
        super().state_forwards(app_label, state)

    def database_forwards(
        self,
        app_label: str,
        schema_editor: BaseDatabaseSchemaEditor,
        from_state: ProjectState,
        to_state: ProjectState,
    ) -> None:
        connection: Any = schema_editor.connection
        model = to_state.apps.get_model(app_label, self.model_name)
        if connection.vendor != "mongodb":
            [index] = [each for each in model._meta.indexes if each.name == self.index.name]
            adding = AddIndexBesideWriters(self.model_name, index)
            adding.database_forwards(app_label, schema_editor, from_state, to_state)
        elif router.allow_migrate_model(connection.alias, model):
            # mongodb/documents.py creates the missing indexes after the last migration.
            collection = connection.get_collection(model._meta.db_table)
            if self.index.name in collection.index_information():
                collection.drop_index(self.index.name)

    def database_backwards(
        self,
        app_label: str,
        schema_editor: BaseDatabaseSchemaEditor,
        from_state: ProjectState,
        to_state: ProjectState,
    ) -> None:
        self.database_forwards(app_label, schema_editor, from_state, to_state)

    def describe(self) -> str:
        return f"Replace index {self.index.name} on {self.model_name}"


class AddMissingField(AddField):
    """Add a column, unless an interrupted run has added it. MySQL and MariaDB cannot roll that back."""

    def database_forwards(
        self,
        app_label: str,
        schema_editor: BaseDatabaseSchemaEditor,
        from_state: ProjectState,
        to_state: ProjectState,
    ) -> None:
        connection = schema_editor.connection
        model = to_state.apps.get_model(app_label, self.model_name)
        if not self.allow_migrate_model(connection.alias, model):
            return
        if not compat.collects_sql(schema_editor) and self.name in _columns_of(model, connection):
            return
        # SQLite copies the table with several statements.
        is_copied = connection.vendor == "sqlite"
        with transaction.atomic(connection.alias) if is_copied else nullcontext():
            super().database_forwards(app_label, schema_editor, from_state, to_state)


class RenameColumn(AlterField):
    """Give a nullable field another ``db_column``, unless an interrupted run has done that."""

    def database_forwards(
        self,
        app_label: str,
        schema_editor: BaseDatabaseSchemaEditor,
        from_state: ProjectState,
        to_state: ProjectState,
    ) -> None:
        connection: Any = schema_editor.connection
        model = to_state.apps.get_model(app_label, self.model_name)
        old_model = from_state.apps.get_model(app_label, self.model_name)
        old = old_model._meta.get_field(self.name).column
        new = model._meta.get_field(self.name).column
        if connection.vendor == "mongodb":
            if router.allow_migrate_model(connection.alias, model):
                collection = connection.get_collection(model._meta.db_table)
                collection.update_many({old: {"$ne": None}}, {"$rename": {old: new}})
        elif self.allow_migrate_model(connection.alias, model) and (
            compat.collects_sql(schema_editor) or new not in _columns_of(model, connection)
        ):
            super().database_forwards(app_label, schema_editor, from_state, to_state)


class CreateMissingModel(CreateModel):
    """Create a table, unless an interrupted run has created it. It must take only one statement."""

    def database_forwards(
        self,
        app_label: str,
        schema_editor: BaseDatabaseSchemaEditor,
        from_state: ProjectState,
        to_state: ProjectState,
    ) -> None:
        table = to_state.apps.get_model(app_label, self.name)._meta.db_table
        tables = schema_editor.connection.introspection.table_names()
        if compat.collects_sql(schema_editor) or table not in tables:
            super().database_forwards(app_label, schema_editor, from_state, to_state)


def _columns_of(model: Any, connection: BaseDatabaseWrapper) -> list[str]:
    table = connection.ops.quote_name(model._meta.db_table)
    with connection.cursor() as cursor:
        cursor.execute(f"SELECT * FROM {table} WHERE 1 = 0")
        return [column[0] for column in cursor.description]
