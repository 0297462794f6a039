"""The private parts of Django's migration framework that this package uses.

``tests/integration/databases/test_migration_rules.py`` or
``tests/integration/encryption/test_migration_guard.py`` fails if Django changes one of them.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any, Literal

from django.db.migrations import Migration

#: What ``pre_migrate`` passes as ``plan``: the migrations, and whether each is to be reversed.
Plan = Sequence[tuple[Migration, bool]]
#: ``Migration.apply`` or ``unapply``. It takes a project state and a schema editor, and returns a state.
Step = Callable[[Any, Any], Any]


def wrap(
    migration: Migration, name: Literal["apply", "unapply"], around: Callable[[Step, Any, Any], Any]
) -> None:
    """Make the executor call ``around(step, state, editor)`` instead of the step.

    Each ``migrate`` loads its own migration instances, and ``--fake`` does not call their steps.
    """
    setattr(migration, name, partial(around, getattr(migration, name)))


@contextmanager
def before_alter_field(editor: Any, check: Callable[[Any, Any, Any], None]) -> Iterator[None]:
    """Make this schema editor call ``check(model, old_field, new_field)`` before it alters a field."""
    original = editor.alter_field

    def alter_field(model: Any, old_field: Any, new_field: Any, *args: Any, **kwargs: Any) -> Any:
        check(model, old_field, new_field)
        return original(model, old_field, new_field, *args, **kwargs)

    editor.alter_field = alter_field
    try:
        yield
    finally:
        editor.alter_field = original


@contextmanager
def before_operation(operation: Any, name: str, check: Callable[[Any], None]) -> Iterator[None]:
    """Make the operation call ``check(from_state)`` before its method ``name`` changes the database."""
    original = getattr(operation, name)

    def run(app_label: str, editor: Any, from_state: Any, to_state: Any) -> None:
        check(from_state)
        original(app_label, editor, from_state, to_state)

    setattr(operation, name, run)
    try:
        yield
    finally:
        setattr(operation, name, original)


def declines_transactions(connection: Any) -> bool:
    """Return whether the backend runs atomic migrations without a transaction, although it could use one."""
    return bool(
        connection.features.can_rollback_ddl
        and not connection.schema_editor(atomic=True).atomic_migration
    )


def postgresql_editor(connection: Any, atomic: bool) -> Any:
    """Return Django's own schema editor for PostgreSQL, whichever one the backend prefers."""
    from django.db.backends.postgresql.schema import DatabaseSchemaEditor  # It imports psycopg.

    return DatabaseSchemaEditor(connection, atomic=atomic)


def run_deferred_sql(editor: Any) -> None:
    """Run the statements that the editor has saved for the end, such as those for new indexes."""
    for statement in editor.deferred_sql:
        editor.execute(statement, None)
    forget_deferred_sql(editor)


def forget_deferred_sql(editor: Any) -> None:
    """Drop the statements that the editor has saved for the end."""
    editor.deferred_sql.clear()
