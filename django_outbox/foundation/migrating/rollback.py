"""Refuse to reverse migrations while that would destroy data that is still needed."""

from __future__ import annotations

import os
from collections.abc import Iterator, Sequence
from functools import partial
from typing import Any, Final

from django.apps.registry import Apps
from django.core.management import CommandError
from django.db import connections, router
from django.db.migrations import AddField, CreateModel, Migration
from django.db.models import NOT_PROVIDED, Q, QuerySet

from django_outbox.foundation.migrating import APPS, compat
from django_outbox.foundation.migrating.needed import COLUMNS, EXPENDABLE, TABLES, Needed

#: The environment variable that lists the tables and columns which may be destroyed.
ALLOW: Final = "OUTBOX_ALLOW_DATA_LOSS"


class RollbackRefused(CommandError):
    """Raised by ``migrate`` instead of dropping a table or a column whose data is still needed."""


def guard(plan: compat.Plan, apps: Apps, alias: str) -> None:
    """Check the whole plan before its first step, even if that step belongs to another app.

    Each of our steps then checks its own tables again, in case a process is still writing to them.

    The check runs in the first step and not in the ``pre_migrate`` receiver, because the signal
    does not say whether ``--fake`` was given, and a faked rollback destroys nothing.
    """
    reversed_ = [migration for migration, backwards in plan if backwards]
    allowed = {name.strip().lower() for name in os.environ.get(ALLOW, "").split(",")}
    if "all" in allowed:
        return
    # The permission to destroy a table includes its columns, which earlier steps drop.
    allowed |= {name for name in _dropped(reversed_) if name.rpartition(".")[0] in allowed}

    def checked(migrations: Sequence[Migration], step: compat.Step, state: Any, editor: Any) -> Any:
        losses = dict(_losses(migrations, apps, alias))
        if not losses.keys() <= allowed:
            raise RollbackRefused(_refusal(losses, alias, migrations[0], reversed_[0]))
        return step(state, editor)

    for position, migration in enumerate(reversed_):
        compat.wrap(migration, "unapply", partial(checked, [migration] if position else reversed_))


def _dropped(migrations: Sequence[Migration]) -> Iterator[str]:
    """Yield ``app.model`` for each table, and ``app.model.field`` for each column, that is dropped."""
    for migration in migrations:
        if migration.app_label in APPS:
            for operation in migration.operations:
                if isinstance(operation, CreateModel):
                    yield f"{migration.app_label}.{operation.name}".lower()
                elif isinstance(operation, AddField):
                    yield f"{migration.app_label}.{operation.model_name}.{operation.name}".lower()


def _losses(migrations: Sequence[Migration], apps: Apps, alias: str) -> Iterator[tuple[str, str]]:
    """Yield the name and a description of each table or column whose needed data would be lost."""
    dropped = list(_dropped(migrations))
    for name in dropped:
        label, model_name, *column = name.split(".")
        table = f"{label}.{model_name}"
        if {name, table} & EXPENDABLE or (column and table in dropped):
            continue
        model = apps.get_model(label, model_name)
        if not _is_migrated(model, alias):
            continue
        needed = COLUMNS.get(name) or TABLES.get(table, Needed())
        rows: QuerySet[Any] = QuerySet(model, using=alias).filter(needed.rows or Q())
        if needed.while_delivered:
            deliveries: QuerySet[Any] = QuerySet(apps.get_model(label, "delivery"), using=alias)
            unfinished = deliveries.filter(TABLES.get(f"{label}.delivery", Needed()).rows or Q())
            rows = rows.filter(message_id__in=unfinished.values("message_id"))
        if column:
            if count := rows.filter(_has_value(model._meta.get_field(column[0]))).count():
                yield name, f"a value in {needed.what} ({count:,}). {needed.advice}"
        elif (count := rows.count()) > needed.more_than:
            yield name, f"{needed.what} ({count:,}). {needed.advice}"


def _is_migrated(model: Any, alias: str) -> bool:
    """Return whether migrations manage the model's table in this database. In MongoDB they do not."""
    connection = connections[alias]
    return bool(
        model._meta.can_migrate(connection)
        and router.allow_migrate_model(alias, model)
        and model._meta.db_table in connection.introspection.table_names()
    )


def _has_value(field: Any) -> Q:
    """Return a filter for the rows whose value would not come back if the column were added again."""
    if field.db_default is not NOT_PROVIDED and field.db_default is not None:
        return ~Q(**{field.name: field.db_default})
    return Q(**{f"{field.name}__isnull": False})


def _refusal(losses: dict[str, str], alias: str, step: Migration, first: Migration) -> str:
    done = "Nothing was changed." if step == first else f"The rollback has stopped before {step}."
    return "\n".join(
        [
            f"Reversing these migrations would destroy data in the database {alias!r}. {done}",
            *(f"  {name}: {description}" for name, description in losses.items()),
            f"To destroy this data on purpose, run the command again with {ALLOW}={','.join(losses)}",
        ]
    )
