"""What a query may do with encrypted columns: read them, and write to them what Python has sealed.

Every token is different, of equal values too. So a database that compares, orders, groups or computes
them would answer with nonsense and no error; here that is a ``FieldError`` which says what works instead.
An expression holds stored text when its ``output_field`` is an encrypted field.
``ExpressionWrapper(F("tax_id"), output_field=TextField())`` says that the stored text itself is meant, and
is let through.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from functools import lru_cache
from itertools import repeat
from typing import Any

from django.core.exceptions import FieldError
from django.db.models import Case, Count, F, Field, Subquery, TextField, Value, When
from django.db.models.expressions import Col, ExpressionWrapper, OrderBy, Ref
from django.db.models.functions import Cast, Coalesce
from django.db.models.lookups import Exact, In, IsNull
from django.db.models.sql import Query
from django.db.models.sql.subqueries import UpdateQuery

from django_outbox.encryption import compat

#: Expressions that return one of their arguments unchanged.
_CHOOSING = (Case, Coalesce)
#: Expressions that pass their argument on without comparing it.
_PASS_THROUGH = (ExpressionWrapper, Ref, Subquery, When)


class EncryptedCol(Col):
    """A reference to an encrypted column. Looks at the query it becomes part of."""

    def as_sql(self, compiler: Any, connection: Any) -> Any:
        """The column's name. Raises ``FieldError`` where the query compares stored values."""
        refuse_comparisons(compiler)
        return super().as_sql(compiler, connection)

    def as_mql(self, compiler: Any, connection: Any, **options: Any) -> Any:
        """The same for django-mongodb-backend."""
        refuse_comparisons(compiler)
        return super().as_mql(compiler, connection, **options)  # type: ignore[misc]  # that backend adds it


def refuse_comparisons(compiler: Any) -> None:
    """Raise ``FieldError`` when the compiler's query compares or computes stored values."""
    if getattr(compiler, "outbox_compared", False):
        return
    query: Query = compiler.query
    _refuse_order(query)
    if query.distinct:
        _refuse_distinct(query)
    if isinstance(query.group_by, tuple):
        for label in _selected_without_pk(query, query.group_by):
            raise FieldError(
                f"{label} is encrypted, so grouping by it makes a group of each row."
                " Group by its BlindIndexField, or by the key of its row too."
            )
    for expression in (*query.annotation_select.values(), *_conditions(query)):
        _refuse_computing(expression)
    if query.combinator:
        _refuse_set_operation(query)
    if isinstance(query, UpdateQuery):
        _refuse_copies(query)
    # One compiler compiles one query, and every encrypted column of it asks.
    compiler.outbox_compared = True


_cached_field_at = lru_cache(maxsize=4096)(compat.field_at)
_LONGEST_CACHED_PATH = 255


def encrypted_field_at(model: Any, name: str) -> Any:
    """The encrypted field at the end of a path, if there is one."""
    # The path may come from a request, as in ?ordering=, and the cache would keep it.
    field_at = _cached_field_at if len(name) <= _LONGEST_CACHED_PATH else compat.field_at
    field = field_at(model, name)
    return field if hasattr(field, "is_encrypted") else None


def orders_by_encrypted(queryset: Any, term: Any) -> bool:
    """Return whether ``queryset.order_by(term)`` would sort by an encrypted field."""
    query = getattr(queryset, "query", None)
    return isinstance(query, Query) and any(_named_fields(query, term))


def sealed_field(expression: Any) -> Any:
    """The encrypted field whose stored text the expression comes to, if it does."""
    try:
        field = getattr(expression, "output_field", None)
    except FieldError:
        return None  # Of mixed types: Django reports it where it matters.
    return field if hasattr(field, "is_encrypted") else None


def stored_text(field: Any) -> Any:
    """The text of the field's column in a query, not opened."""
    return ExpressionWrapper(F(field.name), output_field=TextField())


def label_of(field: Any) -> str:
    """A field as errors name it."""
    return f"{field.model._meta.label}.{field.name}"


# Order, and rows that are equal.


def _refuse_order(query: Query) -> None:
    ordering: Any = query.order_by
    if not ordering and query.default_ordering and (meta := query.get_meta()) is not None:
        ordering = meta.ordering
    for item in ordering or ():
        for field in _named_fields(query, item):
            raise FieldError(
                f"{label_of(field)} is encrypted, so its order means nothing."
                " Order by another field, or sort in Python."
            )


def _refuse_distinct(query: Query) -> None:
    selected: Iterable[Any] = query.select
    if query.default_cols:  # They hold the row's key.
        selected = [key.get_col(query.base_table) for key in query.get_meta().pk_fields]
    labels = [label_of(f) for name in query.distinct_fields for f in _named_fields(query, name)]
    labels += _selected_without_pk(query, [*selected, *query.annotation_select.values()])
    for label in labels:
        raise FieldError(
            f"{label} is encrypted, so distinct() finds no two equal values. Use its BlindIndexField."
        )


def _named_fields(query: Query, item: Any) -> Iterator[Any]:
    """The encrypted fields that one item of ``order_by`` or ``distinct`` names."""
    if isinstance(item, OrderBy):
        item = item.expression
    if isinstance(item, F):
        item = item.name  # type: ignore[attr-defined]  # missing in the stubs
    if isinstance(item, str):
        name = item.lstrip("-+")
        item = query.annotations.get(name) or F(name)
    for node in _flatten(item):
        if isinstance(node, Col) and hasattr(node.target, "is_encrypted"):
            yield node.target
        elif isinstance(node, F):
            field = encrypted_field_at(query.model, node.name)  # type: ignore[attr-defined]
            if field is not None:
                yield field


def _selected_without_pk(query: Query, expressions: Iterable[Any]) -> Iterator[str]:
    """The labels of stored values that are selected without the primary key of their row.

    Beside that key, or a foreign key to it, whole rows are compared, which is right.
    """
    expressions = list(expressions)
    columns = {(e.alias, e.target) for e in expressions if isinstance(e, Col)}
    rows = {alias for alias, target in columns if target.primary_key}
    for alias, join in query.alias_map.items():
        # In the order of the joins; the first table has none.
        for near, far in getattr(join, "join_fields", ()):
            known = join.parent_alias in rows or (join.parent_alias, near) in columns
            if known and far.primary_key:
                rows.add(alias)
    for expression in expressions:
        field = sealed_field(expression)
        if field is None:
            continue
        # Of a subquery no column is the query's own: it belongs to the row that it is asked for.
        own = {n.alias for n in _flatten(expression) if isinstance(n, Col)} & set(query.alias_map)
        if not rows or not own <= rows:
            yield label_of(field)


def _refuse_set_operation(query: Query) -> None:
    parts = [_selected(part) for part in query.combined_queries]
    for column in zip(*parts, strict=False):
        sealed = [field for field, _ in column if hasattr(field, "is_encrypted")]
        if len({field.seal_context for field in sealed}) > 1 or 0 < len(sealed) < len(column):
            raise FieldError(
                f"{label_of(sealed[0])} is encrypted: {query.combinator}() of it and of another"
                " column could not be opened. Join the lists in Python."
            )
        if sealed and not (query.combinator == "union" and query.combinator_all):
            for part in parts:
                if not any(is_key for _, is_key in part):
                    raise FieldError(
                        f"{label_of(sealed[0])} is encrypted, so {query.combinator}() finds no two"
                        " equal values. Select the primary keys too, or use its BlindIndexField."
                    )


def _selected(query: Query) -> list[tuple[Any, bool]]:
    """What the query's columns are, and whether each is a primary key."""
    if query.default_cols:
        return [(field, field.primary_key) for field in query.get_meta().concrete_fields]
    columns = [(col.target, col.target.primary_key) for col in query.select if isinstance(col, Col)]
    return columns + [(sealed_field(each), False) for each in query.annotation_select.values()]


def _flatten(expression: Any) -> Iterable[Any]:
    return expression.flatten() if hasattr(expression, "flatten") else [expression]


# Expressions that compute with stored values.


def _conditions(query: Query) -> Iterator[Any]:
    yield query.where
    for join in query.alias_map.values():
        filtered = getattr(join, "filtered_relation", None)
        if filtered is not None:
            yield filtered.resolved_condition


def _refuse_computing(expression: Any) -> None:
    """Raise where an expression is given stored text and does more than hand it on."""
    for source in _sources(expression):
        field = sealed_field(source)
        if field is not None and not _may_hold(expression, field):
            mixes = isinstance(expression, _CHOOSING)
            wrong = "and of other values could not be opened" if mixes else "means nothing"
            name = type(expression).__name__
            raise FieldError(f"{label_of(field)} is encrypted: {name} of it {wrong}.")
        # A subquery has a compiler of its own, and its columns ask again there.
        if not isinstance(source, Query):
            _refuse_computing(source)


def _may_hold(expression: Any, field: Any) -> bool:
    if isinstance(expression, _CHOOSING):
        given = [expression, *(each for each in _sources(expression) if not _is_null(each))]
        contexts = {getattr(sealed_field(each), "seal_context", None) for each in given}
        return contexts == {field.seal_context}
    if isinstance(expression, Count):
        # Counting values that are not NULL is right.
        return not getattr(expression, "distinct", False)
    # IS NULL, and what asks the blind index in place of the column.
    asks_nothing = isinstance(expression, (*_PASS_THROUGH, IsNull))
    return asks_nothing or getattr(expression, "asks_blind_index", False)


def _is_null(expression: Any) -> bool:
    if isinstance(expression, When):
        expression = expression.result
    return isinstance(expression, Value) and expression.value is None


def _sources(expression: Any) -> list[Any]:
    if not hasattr(expression, "get_source_expressions"):
        return []
    return [source for source in expression.get_source_expressions() if source is not None]


# What is written: literal values are sealed, and stored ones stay in their column.


def _refuse_copies(query: Any) -> None:
    """Stored values on their way into a column that would not open them."""
    for target, _model, value in query.values:
        if hasattr(target, "is_encrypted") or not hasattr(value, "resolve_expression"):
            continue
        resolved = value.resolve_expression(query.clone(), allow_joins=False, for_save=True)
        field = sealed_field(resolved)
        if field is not None:
            raise FieldError(
                f"{label_of(field)} is encrypted: {label_of(target)} would get its stored values."
                " Work the value out in Python."
            )
        _refuse_computing(resolved)


class _Literal(Value):
    """A value for an encrypted column. django-mongodb-backend would write a ``Value`` as it is, in clear."""

    for_save = True

    def as_mql(self, compiler: Any, connection: Any, **options: Any) -> Any:
        __traceback_hide__ = True
        return {"$literal": self.output_field.get_db_prep_save(self.value, connection)}


def literal_to_insert(field: Any, prepared: Any, connection: Any) -> Any:
    """The stored text for a database that computes nothing in an INSERT. Raises ``FieldError``."""
    __traceback_hide__ = True
    if isinstance(prepared, _Literal):
        return field.get_db_prep_save(prepared.value, connection)
    if hasattr(prepared, "resolve_expression"):
        # The driver's own refusal would print the values in it.
        raise FieldError(
            f"{label_of(field)} is encrypted: {connection.display_name} computes no"
            f" {type(prepared).__name__} for a new row. Work the value out in Python."
        )
    return prepared


def expression_to_save(field: Any, expression: Any) -> Any:
    """The expression as it may be written to the encrypted field.

    Literal values in it are sealed for the field; ``F()`` of the field itself, ``Case``/``When``,
    ``Coalesce`` and ``Cast`` pass. Raises ``FieldError`` for what only the database could compute.
    """
    __traceback_hide__ = True
    match expression:
        case Value():
            return _Literal(expression.value, field)
        case Cast():  # Stored values are text already, and MongoDB would cut them to max_length.
            return expression_to_save(field, expression.get_source_expressions()[0])
        case Col() if getattr(expression.target, "seal_context", None) == field.seal_context:
            pass
        case Case():
            for case in expression.cases:
                case.result = expression_to_save(field, case.result)
            expression.default = expression_to_save(field, expression.default)
            expression.output_field = field
        case Coalesce() | ExpressionWrapper():
            sources = expression.get_source_expressions()
            # map() has no frame of its own, whose variables an exception page would show.
            saved = list(map(expression_to_save, repeat(field, len(sources)), sources))
            expression.set_source_expressions(saved)
            expression.output_field = field
        case _:
            raise FieldError(
                f"{label_of(field)} is encrypted: the database cannot compute"
                f" its values ({type(expression).__name__}). Give it literal values or F() of the"
                " field itself, or work the value out in Python."
            )
    return expression


# ``exact`` and ``in`` of columns that are not encrypted, which take no stored values.
#
# The query around a subquery does not see its columns. ``Lead.objects.exclude(tax_id__in=Customer.
# objects.values("tax_id"))`` would find every row, and there may be a ``delete()`` behind it. So these
# two look at what they are given; all else is Django's.


class _OfClearValues:
    def get_prep_lookup(self) -> Any:
        """Django's. Raises ``FieldError`` for an expression that comes to stored values."""
        __traceback_hide__ = True
        right = super().get_prep_lookup()  # type: ignore[misc]  # a mixin
        field = sealed_field(right) if hasattr(right, "resolve_expression") else None
        if field is not None:
            raise FieldError(
                f"{label_of(field)} is encrypted: a column that is not would equal none of its stored"
                f' values. Fetch them first: list(….values_list("{field.name}", flat=True)).'
            )
        return right


class ClearExact(_OfClearValues, Exact):
    """Equality with a clear value."""


class ClearIn(_OfClearValues, In):
    """Any of several clear values."""


def register() -> None:
    """Let every field use these in place of Django's; look-ups of the project's own stay."""
    known = Field.get_class_lookups()
    if known["exact"] is Exact:
        Field.register_lookup(ClearExact)
    if known["in"] is In:
        Field.register_lookup(ClearIn)
