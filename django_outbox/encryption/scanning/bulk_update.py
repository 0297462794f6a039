"""Update many rows with one statement, which saves a round trip for each row."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import repeat
from typing import Any, NamedTuple

from django.db import connections
from django.db.models import Value
from django.db.models.lookups import Exact

from django_outbox.encryption.databases import ignores_case
from django_outbox.encryption.guards.queries import stored_text
from django_outbox.foundation.orm.databases import uses_mysql_syntax, uses_sql

#: The maximum number of rows and of characters in one statement. MariaDB refuses a statement of
#: more than 16 MiB.
_ROWS, _CHARACTERS = 1000, 2**20


class Change(NamedTuple):
    """An update of one row: its primary key, and the new value of each field to update.

    ``old`` has the stored texts that were read from those fields, or from the first ones. If one of
    them has changed since then, the row is not updated. It may be empty if the row is locked.
    """

    pk: Any
    new: tuple[Any, ...]
    old: tuple[str, ...] = ()

    def size(self) -> int:
        """Estimate the number of characters that this change adds to a statement."""
        return 2 * sum(map(len, self.old))


def in_statements[Item](
    items: Iterable[Item], size_of: Callable[[Item], int]
) -> Iterator[list[Item]]:
    """Split the items into batches that are each small enough for one SQL statement.

    ``size_of`` returns the number of characters that an item adds to the statement.
    """
    batch: list[Item] = []
    size = 0
    for item in items:
        if batch and (size + size_of(item) > _CHARACTERS or len(batch) == _ROWS):
            yield batch
            batch, size = [], 0
        batch.append(item)
        size += size_of(item)
    if batch:
        yield batch


def update_rows(fields: Sequence[Any], changes: Sequence[Change], using: str) -> int:
    """Write the new values of ``fields`` from each change, and return the number of rows updated.

    A row is skipped if it no longer exists, or if it no longer has the change's ``old`` texts.
    """
    __traceback_hide__ = True  # The old values may be plaintext.
    connection = connections[using]
    if not uses_sql(connection):
        return sum(map(_update_document, repeat(fields), changes, repeat(using)))
    quote = connection.ops.quote_name
    meta = fields[0].model._meta
    table = quote(meta.db_table)
    keys = [quote(key.column) for key in meta.pk_fields]
    columns = [quote(field.column) for field in fields]
    given = [*keys, *columns, *columns[: len(changes[0].old)]]
    # The batch is a table, and databases call its columns column1, column2 and so on.
    pairs = [(column, f"batch.column{number}") for number, column in enumerate(given, 1)]
    key_pairs, rest = pairs[: len(keys)], pairs[len(keys) :]
    new_pairs, old_pairs = rest[: len(columns)], rest[len(columns) :]
    same = [f"target.{column} = {value}" for column, value in key_pairs]
    exact = "BINARY " if ignores_case(connection) else ""
    same += [f"{exact}target.{column} = {value}" for column, value in old_pairs]
    where = " AND ".join(same)
    places, parameters = _rows(fields, changes, connection)
    if uses_mysql_syntax(connection):
        # The empty SELECT gives the batch its column names and the table's collations.
        named = ", ".join(f"{column} AS column{n}" for n, column in enumerate(given, 1))
        rows = "".join(f" UNION ALL SELECT {row}" for row in places)
        new = ", ".join(f"target.{column} = {value}" for column, value in new_pairs)
        sql = (
            f"UPDATE {table} AS target JOIN (SELECT {named} FROM {table} WHERE 1 = 0{rows}) AS batch"
            f" ON {where} SET {new}"
        )
    else:
        rows = ", ".join(f"({row})" for row in places)
        new = ", ".join(f"{column} = {value}" for column, value in new_pairs)
        sql = f"UPDATE {table} AS target SET {new} FROM (VALUES {rows}) AS batch WHERE {where}"
    with connection.cursor() as cursor:
        cursor.execute(sql, parameters)
        written: int = cursor.rowcount
    return written


def _rows(
    fields: Sequence[Any], changes: Sequence[Change], connection: Any
) -> tuple[list[str], list[Any]]:
    """Return the SQL of each change's values, and the parameters of all of them."""
    __traceback_hide__ = True
    keys = fields[0].model._meta.pk_fields
    rows: list[str] = []
    parameters: list[Any] = []
    for pk, values, old in changes:
        parts = zip(keys, pk if len(keys) > 1 else [pk], strict=True)
        given = [key.get_db_prep_value(part, connection) for key, part in parts]
        given += [
            field.get_db_prep_save(value, connection)
            for field, value in zip(fields, values, strict=True)
        ]
        given += old
        # As in Django's own UPDATE, a prepared value may bring its own SQL.
        compiled = [
            each.as_sql(None, connection) if hasattr(each, "as_sql") else ("%s", [each])
            for each in given
        ]
        rows.append(", ".join(sql for sql, _ in compiled))
        parameters += [each for _, own in compiled for each in own]
    return rows, parameters


def _update_document(fields: Sequence[Any], change: Change, using: str) -> int:
    __traceback_hide__ = True
    row = fields[0].model._base_manager.using(using).filter(pk=change.pk)
    for field, old in zip(fields, change.old, strict=False):
        row = row.filter(Exact(stored_text(field), Value(old)))
    written: int = row.update(**dict(zip((each.name for each in fields), change.new, strict=True)))
    return written
