"""Stop ``migrate`` before it alters a field in a way that destroys ciphertext.

Each alteration is checked when it reaches the schema editor, whichever operation has asked for it.
By then, earlier steps may have dropped a blind index for good, because MySQL cannot roll them back
and other databases commit each migration. So the whole plan is also checked before its first step.
An alteration that only changes the state never reaches the schema editor, and is checked before its
operation.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from contextlib import ExitStack, suppress
from functools import cached_property, partial
from typing import Any, NamedTuple

from django.core.management import CommandError
from django.db import connections, router
from django.db.migrations import Migration
from django.db.migrations import operations as ops
from django.db.migrations.loader import MigrationLoader

from django_outbox.encryption.conversion.alterations import capacity, damage, exposure
from django_outbox.encryption.databases import lock_before_altering
from django_outbox.encryption.fields import EncryptedField
from django_outbox.encryption.scanning.locations import all_rows, has_table
from django_outbox.migrating import compat

#: The name of a model in lower case, and the name of one of its fields.
_Column = tuple[str, str]


class AlterationRefused(CommandError):
    """Raised by ``migrate`` instead of altering a column whose values would be lost."""


class _Alteration(NamedTuple):
    """An ``AlterField``, and the operations of its app that run before it and after it."""

    migration: Migration
    operation: Any
    earlier: list[Any]
    later: list[Any]
    #: The operation of the migration, which may have the ``AlterField`` in its ``state_operations``.
    outer: Any

    @property
    def is_declared(self) -> bool:
        """Whether the alteration is in ``state_operations``, and so never reaches the schema editor."""
        return self.operation is not self.outer

    @property
    def column(self) -> _Column:
        return self.operation.model_name_lower, self.operation.name


class Guard:
    """Checks one run of ``migrate``. ``apps`` has the models as they are before that run."""

    def __init__(self, plan: compat.Plan, apps: Any, using: str, stdout: Any) -> None:
        self.migrations = [migration for migration, _ in plan]
        self.backwards = plan[0][1]  # Django refuses a plan with both directions.
        self.apps = apps
        self.using = using
        self.stdout = stdout
        #: The alterations of columns that the plan goes on to drop, as ``migrate app zero`` does.
        self.exempt = {
            (each.migration, each.column)
            for each in self._alterations(self.migrations)
            if self._is_dropped(each)
        }

    def install(self) -> None:
        """Add the checks to the migrations of the plan."""
        for each in self.migrations:
            compat.wrap(each, "unapply" if self.backwards else "apply", partial(self._run, each))

    def _run(self, migration: Migration, step: compat.Step, state: Any, editor: Any) -> Any:
        if migration is self.migrations[0]:
            self._check_ahead(self.migrations, self.apps, "Nothing was changed.")
        alterations = list(self._alterations([migration]))
        cannot_undo = migration is not self.migrations[0] and not editor.connection.in_atomic_block
        if alterations and cannot_undo:
            apps = (migration.mutate_state(state) if self.backwards else state).apps
            self._check_ahead([migration], apps, "The run has stopped before it.")
        with ExitStack() as stack:
            stack.enter_context(
                compat.before_alter_field(editor, partial(self._check_now, migration))
            )
            name = "database_backwards" if self.backwards else "database_forwards"
            for each in alterations:
                if each.is_declared:
                    check = partial(self._check_declared, each)
                    stack.enter_context(compat.before_operation(each.outer, name, check))
            return step(state, editor)

    def _check_declared(self, alteration: _Alteration, state: Any) -> None:
        for _, old, new in self._changes([alteration._replace(earlier=[])], state.apps):
            self._check_now(alteration.migration, old.model, old, new)

    def _check_now(self, migration: Migration, model: Any, old: Any, new: Any) -> None:
        if (migration, (model._meta.model_name, old.name)) in self.exempt:
            return
        if isinstance(old, EncryptedField) and capacity(new) < capacity(old):
            lock_before_altering(connections[self.using], model._meta.db_table)
        if problem := damage(model, old, new, self.using):
            raise self._refusal(migration, "The column was not changed.", problem)
        if warning := exposure(model, old, new, self.using):
            self.stdout.write(f"\nWarning: {warning}\n")

    def _check_ahead(self, migrations: Sequence[Migration], apps: Any, outcome: str) -> None:
        for each, old, new in self._changes(self._alterations(migrations), apps):
            dropped = [
                field.name
                for field in old.model._meta.local_fields
                if any(_adds_or_drops(step, (each.column[0], field.name)) for step in each.earlier)
            ]
            if problem := damage(old.model, old, new, self.using, dropped):
                raise self._refusal(each.migration, outcome, problem)

    def _changes(
        self, alterations: Iterable[_Alteration], apps: Any
    ) -> Iterator[tuple[_Alteration, Any, Any]]:
        """Yield each alteration that may affect ciphertext, with its old and its new field."""
        for each in alterations:
            if (each.migration, each.column) in self.exempt:
                continue
            old = self._current_field(each, apps)
            # The state may be catching up with a plain column that SQL has already changed.
            if each.is_declared and not isinstance(old, EncryptedField):
                continue
            if old is None or not capacity(old) or not self._has_rows(old.model):
                continue
            if each.is_declared and not self._is_text_column(old):
                continue
            new = self._restored_field(each) if self.backwards else each.operation.field
            if new is not None:
                yield each, old, new

    def _refusal(self, migration: Migration, outcome: str, problem: str) -> AlterationRefused:
        verb = "Reversing" if self.backwards else "Applying"
        return AlterationRefused(
            f"{verb} {migration} would lose values in the database {self.using!r}. {outcome}"
            f"\n{problem}"
        )

    def _has_rows(self, model: Any) -> bool:
        return bool(
            model._meta.can_migrate(self.using)
            and router.allow_migrate_model(self.using, model)
            and has_table(model, self.using)
            and all_rows(model, self.using).exists()
        )

    def _is_text_column(self, field: Any) -> bool:
        """Return whether the column still has its name and a text type, which SQL may have changed."""
        connection = connections[self.using]
        with connection.cursor() as cursor:
            found = connection.introspection.get_table_description(
                cursor, field.model._meta.db_table
            )
        for each in found:
            if each.name == field.column:
                with suppress(KeyError):  # Django does not know every type.
                    kind = connection.introspection.get_field_type(each.type_code, each)
                    return kind in ("TextField", "CharField")
        return False

    # Reading the plan.

    def _alterations(self, migrations: Sequence[Migration]) -> Iterator[_Alteration]:
        order = -1 if self.backwards else 1
        for app in dict.fromkeys(each.app_label for each in migrations):
            own = [each for each in migrations if each.app_label == app]
            steps = [(each, operation) for each in own for operation in each.operations[::order]]
            operations = [operation for _, operation in steps]
            for n, (migration, outer) in enumerate(steps):
                for each in _alter_fields(outer):
                    yield _Alteration(migration, each, operations[:n], operations[n + 1 :], outer)

    def _current_field(self, alteration: _Alteration, apps: Any) -> Any:
        """Return the field that holds the values now, or None if earlier steps may replace them."""
        column = alteration.column
        for operation in reversed(alteration.earlier):
            if self._runs_code(operation) or _adds_or_drops(operation, column):
                return None
            column = _renamed(operation, column, backwards=not self.backwards)
        try:
            model = apps.get_model(alteration.migration.app_label, column[0])
        except LookupError:
            return None
        return next((each for each in model._meta.local_fields if each.name == column[1]), None)

    def _is_dropped(self, alteration: _Alteration) -> bool:
        """Return whether the column is dropped before any code could copy its values."""
        column = alteration.column
        for operation in alteration.later:
            if self._runs_code(operation):
                break
            if _adds_or_drops(operation, column):
                return True
            column = _renamed(operation, column, backwards=self.backwards)
        return False

    def _runs_code(self, operation: Any) -> bool:
        """Return whether the operation may read or change values, for example to decrypt them."""
        if isinstance(operation, ops.RunPython):
            code = operation.reverse_code if self.backwards else operation.code
            return code is not ops.RunPython.noop
        if isinstance(operation, ops.RunSQL):
            return bool(operation.reverse_sql if self.backwards else operation.sql)
        return isinstance(operation, ops.SeparateDatabaseAndState)

    def _restored_field(self, alteration: _Alteration) -> Any:
        """Return the field that reversing the alteration brings back, or None if it is unknown."""
        migration = alteration.migration
        key = (migration.app_label, migration.name)
        loader = self._loader
        if key not in loader.graph.nodes:  # The run's target is a part of a squashed migration.
            loader = MigrationLoader(None, ignore_no_migrations=True, replace_migrations=False)
        state = loader.project_state(key, at_end=False)
        for operation in migration.operations[: migration.operations.index(alteration.outer)]:
            operation.state_forwards(migration.app_label, state)
        model_name, name = alteration.column
        return state.models[migration.app_label, model_name].fields.get(name)

    @cached_property
    def _loader(self) -> MigrationLoader:
        return MigrationLoader(connections[self.using], ignore_no_migrations=True)


def _alter_fields(operation: Any) -> list[Any]:
    """Return the operation if it is an ``AlterField``, or those that it declares beside its SQL."""
    if isinstance(operation, ops.AlterField):
        return [operation]
    declared = getattr(operation, "state_operations", [])
    # Python code may decrypt the values, and these operations change what the names refer to.
    naming = ops.CreateModel | ops.RenameModel | ops.RenameField
    is_sql = all(isinstance(op, ops.RunSQL) for op in getattr(operation, "database_operations", []))
    if not is_sql or any(isinstance(op, naming) for op in declared):
        return []
    return [each for each in declared if isinstance(each, ops.AlterField)]


def _adds_or_drops(operation: Any, column: _Column) -> bool:
    if isinstance(operation, ops.AddField | ops.RemoveField):
        return (operation.model_name_lower, operation.name) == column
    is_of_table = isinstance(operation, ops.CreateModel | ops.DeleteModel)
    return is_of_table and operation.name_lower == column[0]


def _renamed(operation: Any, column: _Column, *, backwards: bool) -> _Column:
    """Return what the column is called after the operation has run in this direction."""
    model, name = column
    if isinstance(operation, ops.RenameModel):
        names = [(operation.old_name_lower, name), (operation.new_name_lower, name)]
    elif isinstance(operation, ops.RenameField) and operation.model_name_lower == model:
        names = [(model, operation.old_name), (model, operation.new_name)]
    else:
        return column
    before, after = reversed(names) if backwards else names
    return after if column == before else column
