"""Validate each statement that Django compiles, so that none gives a wrong result on ciphertext.

Django's compiler is extended, because ciphertext also reaches statements that name no encrypted
column: through a subquery, the inner query of an ``aggregate()``, or the second part of a
``union()``. Each of those has its own compiler, and is therefore validated too.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import suppress
from typing import Any

from django.core.exceptions import FieldError
from django.db.models import Subquery, UniqueConstraint, When
from django.db.models.expressions import Col, ColPairs, DatabaseDefault, OrderBy, Ref
from django.db.models.sql import DeleteQuery, InsertQuery, Query, UpdateQuery
from django.db.models.sql.compiler import SQLCompiler

from django_outbox.encryption import compat
from django_outbox.encryption.guards.queries import (
    ciphertext_of,
    encrypted_output_of,
    label_of,
    refusal,
    sources_of,
)


def install() -> None:
    """Make Django's compilers raise ``FieldError`` for a statement that misuses ciphertext."""
    compat.wrap(SQLCompiler, "__init__", _validate_expressions)
    compat.wrap(SQLCompiler, "pre_sql_setup", _validate_clauses)


# The expressions of any statement.


def _validate_expressions(original: Any, compiler: Any, *args: Any, **kwargs: Any) -> None:
    __traceback_hide__ = True
    original(compiler, *args, **kwargs)
    query = compiler.query
    if not isinstance(query, Query):
        return  # It is raw SQL.
    for target, value in _written(query):
        _refuse_copy(target, value)
    for expression in _evaluated(query):
        ciphertext_of(expression)


def _evaluated(query: Query) -> Iterator[Any]:
    if query.where:
        yield query.where
    for join in query.alias_map.values():
        if (filtered := getattr(join, "filtered_relation", None)) is not None:
            yield filtered.resolved_condition
    if not isinstance(query, UpdateQuery | DeleteQuery):
        yield from query.annotation_select.values()


def _written(query: Any) -> Iterator[tuple[Any, Any]]:
    """Yield a (field, resolved expression) pair for each value that the database has to compute."""
    __traceback_hide__ = True
    if isinstance(query, UpdateQuery):
        for field, _model, value in query.values:  # type: ignore[attr-defined]  # missing in the stubs
            if hasattr(value, "resolve_expression"):
                yield field, value
        # The tables of parent models are updated later, when a refusal would leave half a change.
        for values in query.related_updates.values():  # type: ignore[attr-defined]  # missing in the stubs
            for field, _model, value in values:
                yield from _resolved(field, value)
    elif isinstance(query, InsertQuery):
        for instance in query.objs:
            data = vars(instance)
            for field in query.fields:
                if hasattr(value := data.get(field.attname), "resolve_expression"):
                    yield from _resolved(field, value)


def _resolved(field: Any, value: Any) -> Iterator[tuple[Any, Any]]:
    __traceback_hide__ = True
    if hasattr(value, "resolve_expression") and not isinstance(value, DatabaseDefault):
        yield field, value.resolve_expression(Query(field.model), allow_joins=False, for_save=True)


def _refuse_copy(target: Any, value: Any) -> None:
    __traceback_hide__ = True
    if hasattr(target, "is_encrypted"):
        # The field validates the results itself, in expression_to_save().
        if isinstance(value, When):
            ciphertext_of(value.condition)
            _refuse_copy(target, value.result)
        else:
            for source in sources_of(value):
                _refuse_copy(target, source)
    elif field := ciphertext_of(value):
        reason = f"{label_of(target)} would receive its ciphertext. Compute the value in Python."
        raise refusal(field, reason)


# The clauses of a SELECT that compare rows. They are known once the compiler has resolved them.


def _validate_clauses(original: Any, compiler: Any, *args: Any, **kwargs: Any) -> Any:
    __traceback_hide__ = True
    clauses = original(compiler, *args, **kwargs)
    query = compiler.query
    if isinstance(query, UpdateQuery | DeleteQuery | InsertQuery):
        return clauses
    ordering = [term.expression if isinstance(term, OrderBy) else term for term, _ in clauses[1]]
    for field in filter(None, map(ciphertext_of, ordering)):
        reason = "the database cannot sort by it. Order by another field, or sort in Python."
        raise refusal(field, reason)
    if query.combinator:
        _refuse_set_operation(compiler)
        return clauses
    if query.distinct:
        for field in _distinct_by(compiler):
            raise refusal(
                field,
                "distinct() cannot detect equal values. Select the primary key of its row too, count"
                " its BlindIndexField instead, or compare the values in Python.",
            )
    if query.group_by is not None:
        for field in _grouped_by(compiler):
            raise refusal(
                field,
                "grouping by it would put each row in its own group. Group by its"
                f" BlindIndexField instead, or also by the primary key of {field.model._meta.label}.",
            )
    return clauses


def _selected(compiler: Any) -> list[Any]:
    return [column for each, _sql, _alias in compiler.select for column in _unpacked(each)]


def _unpacked(expression: Any) -> list[Any]:
    return list(expression) if isinstance(expression, ColPairs) else [expression]


def _distinct_by(compiler: Any) -> Iterable[Any]:
    query = compiler.query
    if not query.distinct_fields:
        return _without_their_row(query, _selected(compiler), trusts_indexes=True)
    columns, scratch = [], query.clone()
    for name in query.distinct_fields:
        with suppress(FieldError):  # Django reports an unknown name.
            columns.append(scratch.resolve_ref(name))
    return _without_their_row(scratch, columns)


def _grouped_by(compiler: Any) -> Iterable[Any]:
    query = compiler.query
    grouped = [] if query.group_by is True else [c for e in query.group_by for c in _unpacked(e)]
    is_named = any(
        isinstance(each, Col) and ciphertext_of(each) for each in map(_unaliased, grouped)
    )
    # Django also groups by whatever else is selected, or is tested together with an aggregate.
    for each in (*_selected(compiler), *filter(None, [compiler.having])):
        grouped += each.get_group_by_cols() if each.contains_aggregate else [each]
    return _without_their_row(query, grouped, trusts_indexes=not is_named)


def _without_their_row(
    query: Any, compared: list[Any], *, trusts_indexes: bool = False
) -> Iterator[Any]:
    """Yield the encrypted fields that would make DISTINCT or GROUP BY tell equal rows apart.

    Ciphertext does no harm if the other compared columns already determine the row that it is read
    from, as the primary key, a foreign key to it, or unique columns without NULLs do.

    A unique blind index means that equal values are in the same row, unless that row is not indexed
    yet. It counts for the result of a subquery, and with ``trusts_indexes`` for a column.
    """
    encrypted = [(each, field) for each in compared if (field := ciphertext_of(each))]
    if not encrypted:
        return
    columns = {(it.alias, it.target) for it in map(_unaliased, compared) if isinstance(it, Col)}
    plain = {(alias, target) for alias, target in columns if not hasattr(target, "is_encrypted")}
    known = columns if trusts_indexes else plain
    rows = set()
    for alias, target in known:
        for key in _unique_keys(target.model):
            if all((alias, each) in known for each in key):
                nullable = [each for each in key if each.null or each.generated]
                if not nullable:
                    rows.add(alias)
                elif len(nullable) == 1:  # Several rows may have NULL, but it is not encrypted.
                    plain = plain | {(alias, nullable[0])}
    for alias, join in query.alias_map.items():
        # The aliases are in join order. The first table has no join fields.
        for near, far in getattr(join, "join_fields", None) or ():
            if far.unique and (join.parent_alias in rows or (join.parent_alias, near) in plain):
                rows.add(alias)
    for expression, field in encrypted:
        if _selects_unique_column(expression):
            continue
        for column in _inputs(expression):
            is_fixed = column.alias in rows or column.alias not in query.alias_map
            if not (is_fixed or (column.alias, column.target) in plain):
                yield field


def _unique_keys(model: Any) -> Iterator[list[Any]]:
    """Yield each list of fields that is unique in the table. A blind index stands for its source."""
    meta = model._meta
    yield list(meta.pk_fields)
    for names in (
        *([each.name] for each in meta.local_concrete_fields if each.unique),
        *meta.unique_together,
        *(
            it.fields
            for it in meta.constraints
            if isinstance(it, UniqueConstraint) and it.fields and not it.condition
        ),
    ):
        # A named index skips blank values.
        fields = map(meta.get_field, names)
        yield [each if getattr(each, "is_named", True) else each.source for each in fields]


def _selects_unique_column(expression: Any) -> bool:
    """Return whether this is a subquery of a column in which equal values have the same ciphertext."""
    while isinstance(expression, Ref | Subquery):
        expression = sources_of(expression)[0]
    if not isinstance(expression, Query) or expression.combinator:
        return False
    return all(
        isinstance(each, Col) and [each.target] in _unique_keys(each.target.model)
        for each in sources_of(expression)
    )


def _unaliased(expression: Any) -> Any:
    return sources_of(expression)[0] if isinstance(expression, Ref) else expression


def _inputs(expression: Any) -> Iterator[Any]:
    """Yield the columns of its own query that an expression depends on."""
    if isinstance(expression, Col):
        yield expression
    elif isinstance(expression, Query):
        yield from expression.get_external_cols()
    else:
        for source in sources_of(expression):
            yield from _inputs(source)


def _refuse_set_operation(compiler: Any) -> None:
    query = compiler.query
    parts = [_compiled_part(compiler, part) for part in query.combined_queries]
    columns = [list(map(encrypted_output_of, _selected(part))) for part in parts]
    for column in zip(*columns, strict=False):
        contexts = {field and field.seal_context for field in column}
        if len(contexts) > 1:
            raise refusal(
                next(filter(None, column)),
                f"{query.combinator}() would mix it with another column, and the result could not"
                " be decrypted. Combine the results in Python.",
            )
    # Two tables can share a context, but not a unique index.
    is_one_table = all(len(set(column)) == 1 for column in zip(*columns, strict=False))
    for part in () if query.combinator == "union" and query.combinator_all else parts:
        for field in _without_their_row(part.query, _selected(part), trusts_indexes=is_one_table):
            raise refusal(
                field,
                f"{query.combinator}() cannot detect equal values. Select the primary keys too, or"
                " use its BlindIndexField.",
            )


def _compiled_part(compiler: Any, part: Any) -> Any:
    """Return a compiler that knows which columns one part of a set operation will select."""
    part = part.clone()
    if compiler.query.selected is not None and part.selected is None:
        part.set_values(compiler.query.selected)  # values() was called on the combined query.
    result = part.get_compiler(connection=compiler.connection)
    result.setup_query()
    return result
