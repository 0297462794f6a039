"""Reject queries that would give wrong results on encrypted columns.

Equal values have different ciphertexts. A query that compares, sorts, groups or computes with them
would silently return wrong results, so this module raises ``FieldError`` instead.

An expression counts as ciphertext if its ``output_field`` is an encrypted field. To work with the
ciphertext on purpose, use ``ExpressionWrapper(F("tax_id"), output_field=TextField())``.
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
    """A reference to an encrypted column, which validates the query that contains it."""

    def as_sql(self, compiler: Any, connection: Any) -> Any:
        """Return the column's SQL, or raise ``FieldError`` if the query compares ciphertext."""
        refuse_comparisons(compiler)
        return super().as_sql(compiler, connection)

    def as_mql(self, compiler: Any, connection: Any, **options: Any) -> Any:
        """Return the MongoDB field, or raise ``FieldError`` if the query compares ciphertext."""
        refuse_comparisons(compiler)
        return super().as_mql(compiler, connection, **options)  # type: ignore[misc]  # that backend adds it


def refuse_comparisons(compiler: Any) -> None:
    """Raise ``FieldError`` if the compiler's query compares or computes with ciphertext."""
    if getattr(compiler, "outbox_compared", False):
        return
    query: Query = compiler.query
    _refuse_order(query)
    if query.distinct:
        _refuse_distinct(query)
    if isinstance(query.group_by, tuple):
        for label in _selected_without_pk(query, query.group_by):
            raise FieldError(
                f"{label} is encrypted, so grouping by it would put each row in its own"
                " group. Group by its BlindIndexField, or also by the primary key."
            )
    for expression in (*query.annotation_select.values(), *_conditions(query)):
        _refuse_computing(expression)
    if query.combinator:
        _refuse_set_operation(query)
    if isinstance(query, UpdateQuery):
        _refuse_copies(query)
    # Every encrypted column in the query calls this function, but one validation is enough.
    compiler.outbox_compared = True


_cached_field_at = lru_cache(maxsize=4096)(compat.field_at)
_LONGEST_CACHED_PATH = 255


def encrypted_field_at(model: Any, name: str) -> Any:
    """Return the encrypted field that a lookup path refers to, or None."""
    # The path may come from a request, as in ?ordering=, so do not let a long one into the cache.
    field_at = _cached_field_at if len(name) <= _LONGEST_CACHED_PATH else compat.field_at
    field = field_at(model, name)
    return field if hasattr(field, "is_encrypted") else None


def orders_by_encrypted(queryset: Any, term: Any) -> bool:
    """Return whether ``queryset.order_by(term)`` would sort by an encrypted field."""
    query = getattr(queryset, "query", None)
    return isinstance(query, Query) and any(_named_fields(query, term))


def encrypted_field_of(expression: Any) -> Any:
    """Return the encrypted field whose ciphertext the expression evaluates to, or None."""
    try:
        field = getattr(expression, "output_field", None)
    except FieldError:
        return None  # The expression mixes types, which Django reports if it matters.
    return field if hasattr(field, "is_encrypted") else None


def stored_text(field: Any) -> Any:
    """Return an expression that selects the field's stored text without decrypting it."""
    return ExpressionWrapper(F(field.name), output_field=TextField())


def label_of(field: Any) -> str:
    """Return the field's name for error messages, as ``app.Model.field``."""
    return f"{field.model._meta.label}.{field.name}"


# Ordering, grouping, distinct() and set operations.


def _refuse_order(query: Query) -> None:
    ordering: Any = query.order_by
    if not ordering and query.default_ordering and (meta := query.get_meta()) is not None:
        ordering = meta.ordering
    for item in ordering or ():
        for field in _named_fields(query, item):
            raise FieldError(
                f"{label_of(field)} is encrypted, so the database cannot sort by it. Order by"
                " another field, or sort in Python."
            )


def _refuse_distinct(query: Query) -> None:
    selected: Iterable[Any] = query.select
    if query.default_cols:  # The default columns include the primary key.
        selected = [key.get_col(query.base_table) for key in query.get_meta().pk_fields]
    labels = [label_of(f) for name in query.distinct_fields for f in _named_fields(query, name)]
    labels += _selected_without_pk(query, [*selected, *query.annotation_select.values()])
    for label in labels:
        raise FieldError(
            f"{label} is encrypted, so distinct() cannot detect equal values. Use its"
            " BlindIndexField."
        )


def _named_fields(query: Query, item: Any) -> Iterator[Any]:
    """Yield the encrypted fields that one argument of ``order_by()`` or ``distinct()`` uses."""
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
    """Yield the names of encrypted fields that would make DISTINCT or GROUP BY give wrong rows.

    These are the fields that are selected without the primary key of their row.

    If the primary key or a foreign key to it is selected too, the query compares whole rows, which
    gives the right result.
    """
    expressions = list(expressions)
    columns = {(e.alias, e.target) for e in expressions if isinstance(e, Col)}
    rows = {alias for alias, target in columns if target.primary_key}
    for alias, join in query.alias_map.items():
        # The aliases are in join order. The first table has no join fields.
        for near, far in getattr(join, "join_fields", ()):
            known = join.parent_alias in rows or (join.parent_alias, near) in columns
            if known and far.primary_key:
                rows.add(alias)
    for expression in expressions:
        field = encrypted_field_of(expression)
        if field is None:
            continue
        # A subquery has no columns of the outer query, so it counts as part of the outer row.
        aliases = {n.alias for n in _flatten(expression) if isinstance(n, Col)} & set(
            query.alias_map
        )
        if not rows or not aliases <= rows:
            yield label_of(field)


def _refuse_set_operation(query: Query) -> None:
    parts = [_selected(part) for part in query.combined_queries]
    for column in zip(*parts, strict=False):
        encrypted = [field for field, _ in column if hasattr(field, "is_encrypted")]
        if len({field.seal_context for field in encrypted}) > 1 or 0 < len(encrypted) < len(column):
            raise FieldError(
                f"{label_of(encrypted[0])} is encrypted: {query.combinator}() would mix it with"
                " another column, and the result could not be decrypted. Combine the results"
                " in Python."
            )
        if encrypted and not (query.combinator == "union" and query.combinator_all):
            for part in parts:
                if not any(is_key for _, is_key in part):
                    raise FieldError(
                        f"{label_of(encrypted[0])} is encrypted, so {query.combinator}() cannot"
                        " detect equal values. Select the primary keys too, or use its"
                        " BlindIndexField."
                    )


def _selected(query: Query) -> list[tuple[Any, bool]]:
    """Return a (field, is primary key) pair for each column that the query selects."""
    if query.default_cols:
        return [(field, field.primary_key) for field in query.get_meta().concrete_fields]
    columns = [(col.target, col.target.primary_key) for col in query.select if isinstance(col, Col)]
    return columns + [
        (encrypted_field_of(each), False) for each in query.annotation_select.values()
    ]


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
    """Raise ``FieldError`` if the expression does more with ciphertext than pass it through."""
    for source in _sources(expression):
        field = encrypted_field_of(source)
        if field is not None and not _may_hold(expression, field):
            mixes = isinstance(expression, _CHOOSING)
            wrong = (
                "cannot mix it with other values" if mixes else "would operate on its ciphertext"
            )
            name = type(expression).__name__
            raise FieldError(
                f"{label_of(field)} is encrypted: {name} {wrong}. Compute the result in Python."
            )
        # A subquery has its own compiler, so its columns are validated separately.
        if not isinstance(source, Query):
            _refuse_computing(source)


def _may_hold(expression: Any, field: Any) -> bool:
    if isinstance(expression, _CHOOSING):
        given = [expression, *(each for each in _sources(expression) if not _is_null(each))]
        contexts = {getattr(encrypted_field_of(each), "seal_context", None) for each in given}
        return contexts == {field.seal_context}
    if isinstance(expression, Count):
        # Counting the values that are not NULL gives the right result.
        return not getattr(expression, "distinct", False)
    # IS NULL and lookups that use the blind index do not compare the ciphertext.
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


# Writes: literal values are encrypted, and ciphertext may not be copied to another column.


def _refuse_copies(query: Any) -> None:
    """Raise ``FieldError`` if an update would copy ciphertext into an unencrypted column."""
    for target, _model, value in query.values:
        if hasattr(target, "is_encrypted") or not hasattr(value, "resolve_expression"):
            continue
        resolved = value.resolve_expression(query.clone(), allow_joins=False, for_save=True)
        field = encrypted_field_of(resolved)
        if field is not None:
            raise FieldError(
                f"{label_of(field)} is encrypted: {label_of(target)} would receive its"
                " ciphertext. Compute the value in Python."
            )
        _refuse_computing(resolved)


class _Literal(Value):
    """A ``Value`` that is encrypted when it is saved to an encrypted column.

    django-mongodb-backend would save a plain ``Value`` without encrypting it.
    """

    for_save = True

    def as_mql(self, compiler: Any, connection: Any, **options: Any) -> Any:
        __traceback_hide__ = True
        return {"$literal": self.output_field.get_db_prep_save(self.value, connection)}


def literal_to_insert(field: Any, prepared: Any, connection: Any) -> Any:
    """Return the text to insert on a database that cannot evaluate expressions in an INSERT.

    ``prepared`` is what is about to be saved to the encrypted ``field``. A ``_Literal`` is
    encrypted, any other expression raises ``FieldError``, and a plain value is returned unchanged.
    """
    __traceback_hide__ = True
    if isinstance(prepared, _Literal):
        return field.get_db_prep_save(prepared.value, connection)
    if hasattr(prepared, "resolve_expression"):
        # The driver's own error would include the values in the expression.
        raise FieldError(
            f"{label_of(field)} is encrypted: {connection.display_name} cannot compute"
            f" {type(prepared).__name__} for a new row. Compute the value in Python."
        )
    return prepared


def expression_to_save(field: Any, expression: Any) -> Any:
    """Return the expression prepared for saving to an encrypted field.

    Its literal values will be encrypted. ``Value``, ``F()`` of the field itself, ``Case``,
    ``Coalesce``, ``Cast`` and ``ExpressionWrapper`` are allowed. Any other expression raises
    ``FieldError``, because the database cannot compute encrypted values.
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
            # Use map() instead of a comprehension, whose stack frame would show the values on an
            # exception page.
            saved = list(map(expression_to_save, repeat(field, len(sources)), sources))
            expression.set_source_expressions(saved)
            expression.output_field = field
        case _:
            raise FieldError(
                f"{label_of(field)} is encrypted: the database cannot compute its values"
                f" ({type(expression).__name__}). Use literal values or F() of the field"
                " itself, or compute the value in Python."
            )
    return expression


# The ``exact`` and ``in`` lookups of unencrypted columns, which must not accept ciphertext.
#
# An outer query does not see the columns of a subquery. Without these classes,
# ``Lead.objects.exclude(tax_id__in=Customer.objects.values("tax_id"))`` would match every row, and
# might be followed by ``delete()``. Apart from this check, they behave like Django's lookups.


# The lookups are extended, because Django has no public way to inspect a subquery.
class _OfClearValues:
    def get_prep_lookup(self) -> Any:
        """Prepare the right-hand side, or raise ``FieldError`` if it evaluates to ciphertext."""
        __traceback_hide__ = True
        right = super().get_prep_lookup()  # type: ignore[misc]  # a mixin
        field = encrypted_field_of(right) if hasattr(right, "resolve_expression") else None
        if field is not None:
            raise FieldError(
                f"{label_of(field)} is encrypted, so its stored values never equal those of a"
                f' plaintext column. Fetch them first: list(….values_list("{field.name}",'
                " flat=True))."
            )
        return right


class ClearExact(_OfClearValues, Exact):
    """Django's ``exact`` lookup, extended to reject a comparison with an encrypted column."""


class ClearIn(_OfClearValues, In):
    """Django's ``in`` lookup, extended to reject a subquery of an encrypted column."""


def install() -> None:
    """Replace Django's ``exact`` and ``in`` lookups, unless the project has replaced them."""
    known = Field.get_class_lookups()
    if known["exact"] is Exact:
        Field.register_lookup(ClearExact)
    if known["in"] is In:
        Field.register_lookup(ClearIn)
