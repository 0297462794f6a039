"""Stop ``migrate`` before it alters a field in a way that destroys ciphertext.

Each alteration is checked when it reaches the schema editor, whichever operation has asked for it.
By then, earlier steps may have dropped a blind index for good, because MySQL cannot roll them back
and other databases commit each migration. So the whole plan is also checked before its first step.
An alteration that only changes the state never reaches the schema editor, and is checked before its
operation.

``results`` judges what no single alteration shows, such as a rename that changes the context.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from contextlib import ExitStack, suppress
from functools import cached_property, partial
from typing import Any, NamedTuple

from django.core.management import CommandError
from django.db import connections
from django.db.migrations import Migration
from django.db.migrations import operations as ops
from django.db.migrations.loader import MigrationLoader

from django_outbox.encryption.conversion.alterations import (
    capacity,
    damage,
    exposure,
    hidden_exposure,
    misreading,
)
from django_outbox.encryption.conversion.collations import lost_comparison
from django_outbox.encryption.conversion.lineage import Lineage, in_order, key_of, runs_code
from django_outbox.encryption.conversion.results import Results, is_migrated
from django_outbox.encryption.databases import has_other_sessions, lock_before_altering
from django_outbox.encryption.fields import EncryptedField
from django_outbox.encryption.scanning.locations import hides_stored_rows
from django_outbox.foundation.migrating import compat
from django_outbox.foundation.orm.tables import all_rows

#: The name of a model in lower case, and the name of one of its fields.
_Column = tuple[str, str]
#: The attribute of a plan's first migration that keeps the guard until ``post_migrate``.
_ATTRIBUTE = "outbox_encryption_guard"


class AlterationRefused(CommandError):
    """Raised by ``migrate`` instead of altering a column whose values would be lost or missed."""


class ValuesUnreadable(CommandError):
    """Raised by ``migrate`` if a run leaves values that their field cannot read."""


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
        #: None until a migration runs, and so for the whole of ``migrate --fake``.
        self.results: Results | None = None
        #: The alterations of columns that the plan goes on to drop, as ``migrate app zero`` does.
        self.exempt = {
            (each.migration, each.column)
            for each in self._alterations(self.migrations)
            if self._is_dropped(each)
        }
        #: The alterations after which the plan neither changes the column nor could decrypt it.
        self.final = {
            (each.migration, each.column)
            for each in self._alterations(self.migrations)
            if self._is_final(each)
        }

    def install(self) -> None:
        """Add the checks to the migrations of the plan."""
        for each in self.migrations:
            compat.wrap(each, "unapply" if self.backwards else "apply", partial(self._run, each))
        setattr(self.migrations[0], _ATTRIBUTE, self)

    @staticmethod
    def of(plan: compat.Plan) -> Guard | None:
        """Return the guard that was installed for the plan, if there is one."""
        return getattr(plan[0][0], _ATTRIBUTE, None)

    def finish(self, apps: Any) -> None:
        """Judge the run's result. ``apps`` has the models as they are after the run."""
        if self.results is None:
            return
        for warning in self.results.warnings(apps):
            self.stdout.write(f"Warning: {warning}\n")
        self._refuse_unreadable(
            self.results.problems(apps, is_applied=True),
            "The migrations have run, but have left unreadable values in the database {}. Correct"
            " this, and then run migrate again.",
        )

    def _start(self) -> Results:
        planned, applied = set(map(key_of, self.migrations)), self._loader.applied_migrations
        migrations = in_order(self._loader)
        done = applied.keys() - planned
        earlier = [each for each in migrations if key_of(each) in done]
        steps = [each for each in migrations if key_of(each) in planned]
        lineage = Lineage(earlier, steps, self._loader.unmigrated_apps)
        done |= set() if self.backwards else planned
        unfinished = {each.app_label for each in migrations if key_of(each) not in done}
        self.results = Results(lineage, self.using, unfinished, backwards=self.backwards)
        self._check_ahead(self.migrations, self.apps, "Nothing was changed.")
        self._refuse_unreadable(
            self.results.foresee(self.apps),
            "The migrations would leave unreadable values in the database {}. Nothing was changed.",
        )
        return self.results

    def _run(self, migration: Migration, step: compat.Step, state: Any, editor: Any) -> Any:
        cannot_undo = self.results is not None and not editor.connection.in_atomic_block
        results = self.results or self._start()
        alterations = list(self._alterations([migration]))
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
            state = step(state, editor)
        # A rollback helps only if it undoes everything that has led to the result.
        if editor.atomic_migration and results.involved == [migration]:
            self._refuse_unreadable(
                results.problems(state.apps, is_applied=False),
                f"{migration} would leave unreadable values in the database {{}}, so its changes"
                " were rolled back.",
            )
        return state

    def _refuse_unreadable(self, problems: list[str], summary: str) -> None:
        if problems:
            raise ValuesUnreadable("\n".join([summary.format(repr(self.using)), *problems]))

    def _damage(self, model: Any, old: Any, new: Any, dropped: Sequence[str] = ()) -> str | None:
        place = (model._meta.db_table, old.column)
        columns = self.results.lineage.encrypted if self.results else ()
        was_encrypted = isinstance(old, EncryptedField) or any(place in c.places for c in columns)
        return damage(model, old, new, self.using, dropped, was_encrypted=was_encrypted)

    def _check_declared(self, alteration: _Alteration, state: Any) -> None:
        for _, old, new in self._changes([alteration._replace(earlier=[])], state.apps):
            self._check_now(alteration.migration, old.model, old, new)

    def _check_now(self, migration: Migration, model: Any, old: Any, new: Any) -> None:
        if (migration, (model._meta.model_name, old.name)) in self.exempt:
            return
        if isinstance(old, EncryptedField) and capacity(new) < capacity(old):
            lock_before_altering(connections[self.using], model._meta.db_table)
        if problem := self._damage(model, old, new):
            raise self._refusal(migration, "The column was not changed.", problem)
        self._check_conversion(migration, "The column was not changed.", model, old, new)
        warning = exposure(model, old, new, self.using)
        if warning and (migration, (model._meta.model_name, old.name)) in self.final:
            raise self._refusal(migration, "The column was not changed.", warning)
        warning = warning or hidden_exposure(model, old, new, self.using)
        if not warning and (misread := misreading(model, old, new)) and self._has_rows(model):
            warning = misread
        if warning:
            self.stdout.write(f"\nWarning: {warning}\n")

    def _check_ahead(self, migrations: Sequence[Migration], apps: Any, outcome: str) -> None:
        for each, old, new in self._changes(self._alterations(migrations), apps):
            dropped = [
                field.name
                for field in old.model._meta.local_fields
                if any(_adds_or_drops(step, (each.column[0], field.name)) for step in each.earlier)
            ]
            problem = self._damage(old.model, old, new, dropped)
            if not problem and (each.migration, each.column) in self.final:
                problem = exposure(old.model, old, new, self.using)
            if problem:
                raise self._refusal(each.migration, outcome, problem)
            self._check_conversion(each.migration, outcome, old.model, old, new)

    def _check_conversion(
        self, migration: Migration, outcome: str, model: Any, old: Any, new: Any
    ) -> None:
        if self.backwards or self.results is None:
            return
        if problem := lost_comparison(model, old, new, self.results.lineage, self.using):
            raise AlterationRefused(
                f"Applying {migration} would make lookups miss rows in the database"
                f" {self.using!r}. {outcome}\n{problem}"
            )
        problem = misreading(model, old, new)
        if problem and self._has_rows(model) and has_other_sessions(connections[self.using]):
            raise AlterationRefused(
                f"Applying {migration} may break running code, because others are connected to the"
                f" database {self.using!r}. {outcome}\n{problem}"
            )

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
            if old is None:
                continue
            is_relevant = capacity(old) or isinstance(each.operation.field, EncryptedField)
            if not (is_relevant and self._has_rows(old.model)):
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
        return is_migrated(model, self.using) and (
            hides_stored_rows(model, self.using) or all_rows(model, self.using).exists()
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

    def _is_final(self, alteration: _Alteration) -> bool:
        """Return whether the run ends with this field, and without code that could decrypt its values."""
        column = alteration.column
        for operation in alteration.later:
            altered = [(each.model_name_lower, each.name) for each in _alter_fields(operation)]
            if self._runs_code(operation) or column in altered:
                return False
            column = _renamed(operation, column, backwards=self.backwards)
        return not alteration.is_declared

    def _runs_code(self, operation: Any) -> bool:
        """Return whether the operation may read or change values, for example to decrypt them."""
        is_separate = isinstance(operation, ops.SeparateDatabaseAndState)
        return is_separate or runs_code([operation], backwards=self.backwards)

    def _restored_field(self, alteration: _Alteration) -> Any:
        """Return the field that reversing the alteration brings back, or None if it is unknown."""
        migration = alteration.migration
        state = self._loader.project_state(key_of(migration), at_end=False)
        for operation in migration.operations[: migration.operations.index(alteration.outer)]:
            operation.state_forwards(migration.app_label, state)
        model_name, name = alteration.column
        return state.models[migration.app_label, model_name].fields.get(name)

    @cached_property
    def _loader(self) -> MigrationLoader:
        load = partial(MigrationLoader, connections[self.using], ignore_no_migrations=True)
        loader = load()
        if all(key_of(each) in loader.graph.nodes for each in self.migrations):
            return loader
        return load(replace_migrations=False)  # The run's target is a part of a squashed migration.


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
