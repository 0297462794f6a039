"""Insert rows, and skip only those that are already stored.

``bulk_create(ignore_conflicts=True)`` ignores a conflict with any unique key. If a sequence is behind
its table, for example after a move to another server, it silently drops rows whose new id is taken.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final

from django.db import IntegrityError, connections
from django.db.models import Model, QuerySet, UniqueConstraint

from django_outbox.foundation.libraries import compat
from django_outbox.foundation.orm.databases import uses_mysql_syntax

_ROWS: Final = 1000
# MySQL cannot name the key that it means, and has no function that raises an error. So the assignment
# causes an overflow for any other key. That is an error in every SQL mode, and its message has the text.
# The column must not be the automatic id, which MySQL refuses to assign if one statement has a row twice.
_OVERFLOW: Final = "~0 + LENGTH(CONCAT('the row violates another unique key', {pk}))"
_SAME_KEY: Final = f"{{column}} = IF(IF({{same}}, 1, {_OVERFLOW}), {{column}}, NULL)"


def on_conflict(connection: Any, model: type[Model], update: Sequence[str] = ()) -> str:
    """Return the clause with which an INSERT skips the rows of this model that are already stored.

    Rows are identified by the model's unique key. A conflict with another key raises
    ``IntegrityError``. If ``update`` names columns, the stored row gets their new values.
    """
    quote, meta = connection.ops.quote_name, model._meta
    key, changed = [quote(each) for each in _unique_key(model)], [quote(each) for each in update]
    if uses_mysql_syntax(connection):
        table = quote(meta.db_table)
        same = " AND ".join(f"{table}.{each} = VALUES({table}.{each})" for each in key)
        pk = f"{table}.{quote(meta.pk.column)}"
        guard = _SAME_KEY.format(column=f"{table}.{key[0]}", same=same, pk=pk)
        changes = [guard, *(f"{each} = VALUES({each})" for each in changed)]
        return f"ON DUPLICATE KEY UPDATE {', '.join(changes)}"
    changes = [f"{each} = excluded.{each}" for each in changed]
    action = f"UPDATE SET {', '.join(changes)}" if changes else "NOTHING"
    return f"ON CONFLICT ({', '.join(key)}) DO {action}"


def _unique_key(model: type[Model]) -> list[str]:
    """Return the columns of the model's only unique key. The primary key counts if there is no other."""
    meta: Any = model._meta
    keys = [each.fields for each in meta.constraints if isinstance(each, UniqueConstraint)]
    keys += [[each.name] for each in meta.concrete_fields if each.unique and not each.primary_key]
    [names] = keys or [[meta.pk.name]]
    return [meta.get_field(name).column for name in names]


def insert_missing(rows: Sequence[Model], using: str) -> None:
    """Insert instances of one model in this order, except for those that ``on_conflict()`` skips."""
    if not rows:
        return
    connection, model = connections[using], type(rows[0])
    fields = [each for each in model._meta.concrete_fields if each is not model._meta.auto_field]
    size = max(min(connection.ops.bulk_batch_size(fields, rows), _ROWS), 1)
    clause = on_conflict(connection, model)
    with connection.cursor() as cursor:
        for start in range(0, len(rows), size):
            sql, params = compat.insert_statement(rows[start : start + size], fields, using)
            cursor.execute(f"{sql} {clause}", params)


class unless_stored:  # noqa: N801 - it is used like contextlib.suppress
    """A block that suppresses an ``IntegrityError``, but only if one of ``rows`` then exists.

    The insert inside it must have its own transaction or savepoint.
    """

    def __init__(self, rows: QuerySet[Any]) -> None:
        self._rows = rows

    def __enter__(self) -> None:
        pass

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> bool:
        return isinstance(error, IntegrityError) and self._rows.exists()
