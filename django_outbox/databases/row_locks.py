"""The rows of aggregates that an insert into the outbox locks first.

A message gets its place in the order when it is inserted. If its aggregate's row is locked before
that, transactions insert their events in the order in which they change the row and commit, even if
they call ``enqueue()`` before ``save()``. Each database takes the lock in its ``lock_rows()``.
"""

from __future__ import annotations

from collections.abc import Iterable
from functools import cache
from typing import Any, NamedTuple

from django.db import router
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.models import Field, Model


class Table(NamedTuple):
    """A table of the project, with the column and the field of its primary key."""

    name: str
    column: str
    field: Field[Any, Any]


class AggregateRow(NamedTuple):
    """The row of a model instance that is an event's aggregate. It need not exist."""

    table: Table
    pk: Any
    is_saved: bool


def row_of(instance: Model, alias: str) -> AggregateRow | None:
    """Return the instance's row, or None if it is written through another connection than ``alias``."""
    state = instance._state
    if state.db != alias and router.db_for_write(instance.__class__, instance=instance) != alias:
        return None
    return AggregateRow(table_of(instance.__class__), instance.pk, not state.adding)


@cache
def table_of(model: type[Model]) -> Table:
    """Return the table that has the aggregate's row, which is the topmost one with multi-table inheritance.

    ``save()`` writes that first, so locking another of the tables would deadlock with it.
    """
    field: Any = model._meta.pk
    while field.remote_field is not None and field.remote_field.parent_link:
        field = field.target_field
    return Table(field.model._meta.db_table, field.column, field)


def keys_by_table(
    rows: Iterable[AggregateRow], connection: BaseDatabaseWrapper
) -> list[tuple[Table, list[Any]]]:
    """Return each table with the database values of its distinct keys, in the order for locking them."""
    keys: dict[Table, set[Any]] = {}
    for table, pk, _is_saved in rows:
        keys.setdefault(table, set()).add(pk)
    return [
        (
            table,
            [table.field.get_db_prep_value(pk, connection) for pk in sorted(pks, key=_position)],
        )
        for table, pks in sorted(keys.items(), key=lambda item: item[0].name)
    ]


def _position(pk: Any) -> tuple[bool, Any]:
    # An instance that was not loaded may have a string in place of a number or a UUID.
    return isinstance(pk, str), pk
