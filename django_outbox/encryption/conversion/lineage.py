"""Follow each column through the migrations, whatever its field, model and app are called.

A column is identified by its table and its name in the database, so it is also followed when only
the state moves a model. A column that raw SQL has renamed or filled appears as a new one.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from copy import deepcopy
from dataclasses import dataclass, field
from functools import cached_property
from typing import Any, NamedTuple

from django.db import connections
from django.db.migrations import Migration
from django.db.migrations import operations as ops
from django.db.migrations.loader import MigrationLoader
from django.db.migrations.operations.fields import FieldOperation
from django.db.migrations.state import ProjectState

from django_outbox.encryption.blind_index import BlindIndexField
from django_outbox.encryption.fields import EncryptedField, encrypted_fields

#: The names of a table and of one of its columns.
Place = tuple[str, str]


class Declaration(NamedTuple):
    """What the migrations say about a column at one point."""

    #: The column's name as ``app.model.field``.
    label: str
    place: Place
    kind: type
    #: The context that the field encrypts for, or an empty string if it is a plain field.
    context: str
    #: The definition of each of the field's blind indexes, by ``index_name``.
    indexes: Mapping[str, tuple[str, tuple[str, ...]]]

    @property
    def app_label(self) -> str:
        """The label of the model's app."""
        return self.label.partition(".")[0]

    def field_in(self, apps: Any) -> Any:
        """Return the encrypted field of this name in the app registry, or None."""
        app_label, model_name, name = self.label.split(".")
        try:
            fields = apps.get_model(app_label, model_name)._meta.local_fields
        except LookupError:
            return None
        return next((f for f in fields if f.name == name and isinstance(f, EncryptedField)), None)


@dataclass(eq=False, slots=True)
class Column:
    """One column's history. ``first`` or ``last`` is None if no model has the column then."""

    #: The column before the migrations in question, and after them.
    first: Declaration | None = None
    last: Declaration | None = None
    contexts: set[str] = field(default_factory=set)
    #: Its labels while it was encrypted, which are the contexts of a model that gives none.
    labels: set[str] = field(default_factory=set)
    places: set[Place] = field(default_factory=set)


class _State(ProjectState):
    """A state with its own copies of the fields.

    Renaming a field edits the foreign keys to it in place, which would break a migration that has
    not run yet.
    """

    def add_model(self, model_state: Any) -> None:
        model_state.fields = deepcopy(model_state.fields)
        super().add_model(model_state)

    def add_field(
        self, app_label: str, model_name: str, name: str, field: Any, preserve_default: Any
    ) -> None:
        super().add_field(app_label, model_name, name, deepcopy(field), preserve_default)

    def alter_field(
        self, app_label: str, model_name: str, name: str, field: Any, preserve_default: Any
    ) -> None:
        super().alter_field(app_label, model_name, name, deepcopy(field), preserve_default)


class Lineage:
    """The columns before and after the ``steps``, which follow the ``earlier`` migrations."""

    def __init__(
        self,
        earlier: Iterable[Migration],
        steps: Sequence[Migration],
        unmigrated_apps: Iterable[str] = (),
    ) -> None:
        self.steps = steps
        self._columns: list[Column] = []
        self._at: dict[Place, Column] = {}
        #: The models after the steps.
        self.state = _State(real_apps=set(unmigrated_apps))
        for end, migrations in (("first", earlier), ("last", steps)):
            for migration in migrations:
                for operation in migration.operations:
                    self._follow(operation, migration.app_label, self.state, in_database=True)
            for key in self.state.models:
                for each in _declarations(self.state, key).values():
                    setattr(self._record(each), end, each)

    @classmethod
    def of_pending(cls, using: str | None) -> Lineage:
        """Follow the migrations that the database lacks. For None, follow all migrations."""
        loader = MigrationLoader(connections[using] if using else None, ignore_no_migrations=True)
        applied = loader.applied_migrations or {}
        migrations = in_order(loader)
        return cls(
            [each for each in migrations if key_of(each) in applied],
            [each for each in migrations if key_of(each) not in applied],
            loader.unmigrated_apps,
        )

    @cached_property
    def encrypted(self) -> list[Column]:
        """The columns that have ever been encrypted."""
        return [column for column in self._columns if column.contexts]

    @cached_property
    def contexts(self) -> list[str]:
        """Every context that a stored value of the project may have."""
        found = {each for column in self.encrypted for each in column.contexts | column.labels}
        for each in encrypted_fields():
            found |= {each.seal_context, name_of(each)}
        return sorted(found)

    def column_of(self, model_field: Any) -> Column:
        """Return the column that the steps leave to a model's field. It may have no history."""
        label = name_of(model_field)
        return next((c for c in self.encrypted if c.last and c.last.label == label), Column())

    def former_contexts(self, model_field: Any) -> list[str]:
        """Return the other contexts that the field has had, unless another column has one now."""
        column = self.column_of(model_field)
        # The model may have lacked its argument for a while, which no migration records.
        defaults = column.labels | {name_of(model_field)}
        defaults -= {each for c in self.encrypted if c is not column for each in c.contexts}
        in_use = {each.seal_context for each in encrypted_fields() if each.model._meta.managed}
        return sorted((column.contexts | defaults) - in_use - {model_field.seal_context})

    def will_replace_values(self, model_field: Any) -> bool:
        """Return whether the values that are now stored under the field's name are not for it.

        That is so if the steps give the name to another column, or may convert its context.
        """
        column = self.column_of(model_field)
        first, last = column.first, column.last
        if last is None:
            return False
        if any(c.first and c.first.place == last.place for c in self._columns if c is not column):
            return True
        is_changed = first is not None and first.context not in ("", last.context)
        return is_changed and self.may_rewrite(column, backwards=False)

    def may_rewrite(self, column: Column, *, backwards: bool) -> bool:
        """Return whether one of the steps in the column's app runs Python or SQL."""
        labels = {each.app_label for each in (column.first, column.last) if each}
        own = (step for step in self.steps if step.app_label in labels)
        return any(runs_code(step.operations, backwards=backwards) for step in own)

    def _follow(self, operation: Any, app: str, state: Any, *, in_database: bool) -> None:
        for name, is_real in (("database_operations", in_database), ("state_operations", False)):
            if inner := getattr(operation, name, None):
                copy = _State(state.clone().models, state.real_apps)
                for each in inner:
                    self._follow(each, app, copy, in_database=is_real)
        (old_model, new_model), renamed = _targets(operation)
        before = _declarations(state, (app, old_model), renamed)
        operation.state_forwards(app, state)
        after = _declarations(state, (app, new_model), renamed and renamed.values())
        for name, old in before.items():
            new = after.get(renamed[name] if renamed else name)
            if new is None:
                if in_database:
                    self._at.pop(old.place, None)
            # If only the state changes, SQL is assumed to have renamed the column.
            elif old.place in self._at and (in_database or new.place not in self._at):
                self._at[new.place] = self._at.pop(old.place)
        for each in after.values():
            self._record(each)

    def _record(self, declaration: Declaration) -> Column:
        if declaration.place not in self._at:
            self._at[declaration.place] = Column()
            self._columns.append(self._at[declaration.place])
        column = self._at[declaration.place]
        column.places.add(declaration.place)
        if declaration.context:
            column.contexts.add(declaration.context)
            column.labels.add(declaration.label)
        return column


def name_of(model_field: Any) -> str:
    """Return ``app.model.field``, which names the field in commands and is its default context."""
    return f"{model_field.model._meta.label_lower}.{model_field.name}"


def key_of(migration: Migration) -> tuple[str, str]:
    """Return the migration's key in the graph and in the table of applied migrations."""
    return migration.app_label, migration.name


def in_order(loader: MigrationLoader) -> list[Migration]:
    """Return all migrations in the order in which Django applies them to an empty database."""
    graph = loader.graph
    keys = dict.fromkeys(key for leaf in graph.leaf_nodes() for key in graph.forwards_plan(leaf))
    migrations: list[Any] = [graph.nodes[key] for key in keys]
    # The graph has a squashed migration beside its parts if a run's target is one of the parts.
    return [each for each in migrations if keys.keys().isdisjoint(map(tuple, each.replaces))]


def runs_code(operations: Iterable[Any], *, backwards: bool) -> bool:
    """Return whether one of the operations runs Python or SQL, which may read or change values."""
    for each in operations:
        if isinstance(each, ops.RunPython):
            found = (each.reverse_code if backwards else each.code) is not ops.RunPython.noop
        elif isinstance(each, ops.RunSQL):
            found = bool(each.reverse_sql if backwards else each.sql)
        else:
            found = runs_code(getattr(each, "database_operations", ()), backwards=backwards)
        if found:
            return True
    return False


def _targets(operation: Any) -> tuple[tuple[str, str], dict[str, str] | None]:
    """Return the old and new name of the operation's model, and of its field if it has one."""
    if isinstance(operation, FieldOperation):
        new_name = getattr(operation, "new_name", operation.name)
        return (operation.model_name_lower, operation.model_name_lower), {operation.name: new_name}
    if isinstance(operation, ops.RenameModel):
        return (operation.old_name_lower, operation.new_name_lower), None
    is_of_table = isinstance(operation, ops.CreateModel | ops.DeleteModel | ops.AlterModelTable)
    name = operation.name_lower if is_of_table else ""
    return (name, name), None


def _declarations(state: Any, key: tuple[str, str], names: Any = None) -> dict[str, Declaration]:
    """Return the declarations of a managed model's fields, or only of those with these names."""
    model = state.models.get(key)
    if model is None or not model.options.get("managed", True):
        return {}
    table, found = model.options.get("db_table") or "_".join(key), {}
    for name in filter(model.fields.__contains__, names or model.fields):
        each, label, context, indexes = model.fields[name], ".".join((*key, name)), "", {}
        if isinstance(each, EncryptedField):
            context = _given_context(each, ".".join(key)) or label
            indexes = {
                index.index_name: (index.label, index.normalisers)
                for index in model.fields.values()
                if isinstance(index, BlindIndexField) and index.source_name == name
            }
        place = (table, each.db_column or name)
        found[name] = Declaration(label, place, type(each), context, indexes)
    return found


def _given_context(unbound: EncryptedField, model_label: str) -> str:
    given = unbound.deconstruct()[3].get("context")
    if isinstance(given, Mapping):
        given = {key.lower(): context for key, context in given.items()}.get(model_label)
    return str(given or "")
