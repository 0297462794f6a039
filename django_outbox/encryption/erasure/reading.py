"""Read the persons' encrypted keys together with the values that they decrypt.

A statement normally appends the key to a person's first stored text with a subquery, so that both come from one
snapshot. But a database may run that subquery for rows that it then drops, such as those before an
OFFSET. These statements select only the stored texts, and one more statement reads the keys of the
returned rows. That statement also reads any other key that is missing, as with ``raw()``.

A key is never read before its value, and is never kept for another query, so no erasure is missed.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Sequence
from contextvars import ContextVar
from itertools import islice
from typing import Any, Final

from django.db.models import CharField, Func, QuerySet
from django.db.models.lookups import In
from django.db.models.query import MAX_GET_RESULTS
from django.db.models.sql.compiler import SQLCompiler

from django_outbox.encryption import compat, crypto
from django_outbox.encryption.databases import can_cut_text, concat, text_after
from django_outbox.encryption.exceptions import EncryptionError
from django_outbox.encryption.guards.queries import stored_text
from django_outbox.encryption.keys.persons import (
    KEY_SEPARATOR,
    SelectedKey,
    in_chunks,
    split_selected,
    unwrap,
)
from django_outbox.encryption.masking import carries_stored, set_to
from django_outbox.encryption.models import SubjectKey
from django_outbox.foundation.orm.tables import all_rows

#: The number of rows whose keys are read together.
_BATCH: Final = 500

#: Whether the running statement leaves out the keys. All parts of a ``union()`` must agree on that.
_keys_follow = ContextVar("django_outbox_keys_follow", default=False)


def install() -> None:
    """Make Django's compilers read the keys that a statement has not selected."""
    compat.wrap(SQLCompiler, "execute_sql", _execute_sql)
    compat.wrap(SQLCompiler, "apply_converters", _apply_converters)


# Keys in the same statement.


def select_with_key(field: Any, compiler: Any, sql: str, params: Sequence[Any]) -> tuple[str, Any]:
    """Extend a column's SQL so that it returns the stored value and the person's encrypted key.

    The two are joined into one string, which ``split_selected()`` splits again.
    """
    connection = compiler.connection
    if _keys_follow.get() or not can_cut_text(connection) or _shares_key(field, compiler):
        return sql, params
    key_id = _key_id_sql(connection, sql)
    table = connection.ops.quote_name(SubjectKey._meta.db_table)
    row = f"FROM {table} outbox_key WHERE outbox_key.id = {key_id}"
    wrapped = concat(connection, f"'{KEY_SEPARATOR}'", "outbox_key.wrapped")
    both = concat(connection, sql, f"COALESCE((SELECT {wrapped} {row}), '')")
    return both, (*params, *params, *params)


def _shares_key(field: Any, compiler: Any) -> bool:
    """Return whether an earlier column, which cannot be NULL, selects the key of the same person."""
    earlier = vars(compiler).setdefault("outbox_fields_with_key", [])
    for other in earlier:
        if other is field:
            return False
        if other.subject == field.subject and not other.null and _model(other) is _model(field):
            return True
    earlier.append(field)
    return False


def _model(field: Any) -> Any:
    return getattr(field, "model", field)  # An expression's output_field may have no model.


class _KeyId(Func):
    """The id of the person's key in a stored value. For any other value, it is no key's id."""

    output_field = CharField()

    def as_sql(self, compiler: Any, connection: Any, *args: Any, **kwargs: Any) -> Any:
        sql, params = compiler.compile(self.source_expressions[0])
        return _key_id_sql(connection, sql), (*params, *params)


def _key_id_sql(connection: Any, value: str) -> str:
    return text_after(connection, value, crypto.SUBJECT_PREFIX, crypto.KEY_ID_LENGTH)


def rows_with_keys(field: Any, keys: QuerySet[SubjectKey]) -> QuerySet[Any]:
    """Return the rows whose value in this field is encrypted with one of these persons' keys."""
    uses_key = In(_KeyId(stored_text(field)), keys.values("pk"))
    return all_rows(field.model, keys.db).filter(uses_key)


# Keys in a second statement, and their decryption.


def _execute_sql(original: Any, compiler: Any, *args: Any, **kwargs: Any) -> Any:
    __traceback_hide__ = True
    if not _drops_rows(compiler.query):
        return original(compiler, *args, **kwargs)
    with set_to(_keys_follow, True):
        return original(compiler, *args, **kwargs)


def _drops_rows(query: Any) -> bool:
    """Return whether the database computes the columns of rows that are outside the query's slice."""
    if query.low_mark:
        return True
    if query.high_mark in (None, MAX_GET_RESULTS):  # get() expects that only one row matches.
        return False
    return bool(query.distinct or query.combinator or query.group_by is not None)


def _apply_converters(original: Any, compiler: Any, rows: Any, converters: Any) -> Any:
    __traceback_hide__ = True
    positions = [
        position
        for position, (_functions, expression) in converters.items()
        if _has_subject(expression.output_field)
    ]
    if positions:
        rows = _with_keys(rows, positions, compiler.connection)
    return original(compiler, rows, converters)


def _has_subject(field: Any) -> bool:
    return hasattr(field, "is_encrypted") and field.subject is not None


def _with_keys(rows: Iterable[Any], positions: list[int], connection: Any) -> Iterator[Any]:
    """Yield the rows, in which each value at one of the positions has its person's key if it needs one."""
    __traceback_hide__ = True
    remaining = map(list, rows)
    for row in remaining:
        if carries_stored() or _unwrap_keys(row, positions):
            yield row
            continue
        batch = [row, *islice(remaining, _BATCH - 1)]
        _append_keys(batch, positions, connection)
        for each in batch:
            _unwrap_keys(each, positions)
            yield each


def _unwrap_keys(row: list[Any], positions: list[int]) -> bool:
    """Decrypt each key of the row once, and pair the values with it. Return whether none is missing."""
    __traceback_hide__ = True
    keys: list[tuple[str, SelectedKey]] = []
    is_complete = True
    for position in positions:
        if type(stored := row[position]) is not str:
            continue
        wrapped = None
        if KEY_SEPARATOR in stored:
            stored, wrapped = split_selected(stored)
        for header, key in keys:
            if header in stored:
                row[position] = (stored, key)
                break
        else:
            key_id = crypto.subject_key_id(stored)
            if key_id is None or wrapped is None:
                is_complete &= key_id is None
                continue
            key = SelectedKey(wrapped, _secret_or_none(wrapped))
            keys.append((f"{crypto.SUBJECT_PREFIX}{key_id}.", key))
            row[position] = (stored, key)
    return is_complete


def _secret_or_none(wrapped: str) -> crypto.SubjectSecret | None:
    __traceback_hide__ = True
    try:
        return unwrap(wrapped)
    except EncryptionError:
        return None  # The field tries again, and decides what the error means.


def _append_keys(rows: list[list[Any]], positions: list[int], connection: Any) -> None:
    """Read the keys that are missing, and append them as ``select_with_key()`` would do it."""
    __traceback_hide__ = True
    lacking = []
    for row in rows:
        key_id = None
        for position in positions:
            text = row[position]
            if type(text) is not str or KEY_SEPARATOR in text:
                continue
            if key_id and f"{crypto.SUBJECT_PREFIX}{key_id}." in text:
                continue  # It shares the key of the previous column.
            if key_id := crypto.subject_key_id(text):
                lacking.append((row, position, key_id))
    wrapped = _wrapped_by_id({key_id for _row, _position, key_id in lacking}, connection)
    for row, position, key_id in lacking:
        if key_id in wrapped:
            row[position] += KEY_SEPARATOR + wrapped[key_id]


def _wrapped_by_id(key_ids: Collection[str], connection: Any) -> dict[str, str]:
    # A queryset would take as long to build as this statement takes to run.
    table = connection.ops.quote_name(SubjectKey._meta.db_table)
    found: dict[str, str] = {}
    with connection.cursor() as cursor:
        for part in in_chunks(key_ids):
            marks = ", ".join(["%s"] * len(part))
            cursor.execute(f"SELECT id, wrapped FROM {table} WHERE id IN ({marks})", part)
            found.update(cursor.fetchall())
    return found
