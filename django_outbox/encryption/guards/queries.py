"""Follow ciphertext through a query expression, and reject what would give a wrong result.

Equal values have different ciphertexts. An expression that compares them or computes with them would
silently give a wrong result, so this module raises ``FieldError`` instead. ``statements`` applies
these rules to every query.

To work with the ciphertext on purpose, use
``ExpressionWrapper(F("tax_id"), output_field=TextField())``.
"""

from __future__ import annotations

from functools import lru_cache
from itertools import pairwise, repeat
from typing import Any

from django.core.exceptions import FieldError
from django.db.models import (
    Case,
    CharField,
    Count,
    F,
    Lookup,
    Subquery,
    TextField,
    Transform,
    Value,
    When,
)
from django.db.models.expressions import Col, ExpressionWrapper, NegatedExpression, Ref
from django.db.models.functions import Cast, Coalesce
from django.db.models.lookups import IsNull
from django.db.models.sql import Query

from django_outbox.encryption import compat

_cached_field_at = lru_cache(maxsize=4096)(compat.field_at)
_LONGEST_CACHED_PATH = 255


def encrypted_field_at(model: Any, name: str) -> Any:
    """Return the encrypted field that a lookup path refers to, or None."""
    # The path may come from a request, as in ?ordering=, so do not let a long one into the cache.
    field_at = _cached_field_at if len(name) <= _LONGEST_CACHED_PATH else compat.field_at
    field = field_at(model, name)
    return field if hasattr(field, "is_encrypted") else None


def stored_text(field: Any) -> Any:
    """Return an expression that selects the field's stored text without decrypting it."""
    return ExpressionWrapper(F(field.name), output_field=TextField())


def label_of(field: Any) -> str:
    """Return the field's name for error messages, as ``app.Model.field``."""
    # The output_field of an expression may belong to no model.
    return f"{field.model._meta.label}.{field.name}" if hasattr(field, "model") else repr(field)


def refusal(field: Any, reason: str) -> FieldError:
    """Return the error for a query that cannot work because the field is encrypted."""
    return FieldError(f"{label_of(field)} is encrypted: {reason}")


# Reads: ciphertext may be passed on, counted and tested for NULL.


def ciphertext_of(expression: Any) -> Any:
    """Return the encrypted field whose ciphertext a resolved expression evaluates to, or None.

    Raise ``FieldError`` if any part of the expression compares ciphertext or computes with it. Of a
    subquery, only the result is inspected here, because it has its own compiler.
    """
    __traceback_hide__ = True
    if isinstance(expression, Value):
        return None  # Django validates a constraint by computing the blind index of a Value.
    sources = sources_of(expression)
    if not sources:
        return encrypted_output_of(expression)
    if isinstance(expression, IsNull):
        sources = list(map(_unconverted, sources))
    elif isinstance(expression, Lookup) and len(sources) > 1:
        _refuse_unrelated_tags(sources)
    found = list(filter(None, map(ciphertext_of, sources)))
    if found:
        return _passed_on(expression, found[0])
    return encrypted_output_of(expression) if isinstance(expression, ExpressionWrapper) else None


def _refuse_unrelated_tags(compared: list[Any]) -> None:
    """Raise ``FieldError`` if these expressions are blind indexes whose tags differ for equal values."""
    indexes = list(filter(None, map(_blind_index_in, compared)))
    for one, other in pairwise(indexes):
        contexts = [{it.source.seal_context, it.source.original_context} for it in (one, other)]
        if one.index_name != other.index_name or not set.intersection(*contexts) - {None}:
            raise FieldError(
                f"The tags of {label_of(one)} and {label_of(other)} never match, even for equal"
                f' values. Fetch the values first: list(….values_list("{other.source_name}",'
                " flat=True))."
            )


def _blind_index_in(expression: Any) -> Any:
    """Return the ``BlindIndexField`` whose column the expression or subquery selects, or None."""
    if isinstance(expression, Col):
        return expression.target if hasattr(expression.target, "source_name") else None
    if isinstance(expression, Query | Subquery | ExpressionWrapper | Ref):
        sources = sources_of(expression)
        return _blind_index_in(sources[0]) if len(sources) == 1 else None
    return None


def _unconverted(expression: Any) -> Any:
    """Return the expression without the wrappers that only give it a name or an ``output_field``."""
    is_subquery = isinstance(expression, Subquery) and expression.template == Subquery.template
    if is_subquery or isinstance(expression, ExpressionWrapper | Ref):
        return _unconverted(sources_of(expression)[0])
    return expression


def sources_of(expression: Any) -> list[Any]:
    """Return the arguments of an expression, or what a subquery selects."""
    if isinstance(expression, Query):
        selected = [*expression.select, *expression.annotation_select.values()]
        return [] if expression.default_cols else selected
    if not hasattr(expression, "get_source_expressions"):
        return []
    sources = [source for source in expression.get_source_expressions() if source is not None]
    if isinstance(expression, Lookup) and isinstance(expression.rhs, list | tuple):
        # Django does not count the expressions in the list of an ``in`` or a ``range``.
        sources += [each for each in expression.rhs if hasattr(each, "resolve_expression")]
    return sources


def encrypted_output_of(expression: Any) -> Any:
    """Return the ``output_field`` if it is encrypted, or the field of an array that is."""
    if isinstance(expression, Query) and expression.default_cols:
        return None
    try:
        field = getattr(expression, "output_field", None)
    except FieldError:
        return None  # The expression mixes types, which Django reports if it matters.
    field = getattr(field, "base_field", field)
    return field if hasattr(field, "is_encrypted") else None


def _passed_on(expression: Any, field: Any) -> Any:
    """Return what ``ciphertext_of()`` does, for an expression that gets this field's ciphertext."""
    __traceback_hide__ = True
    name = type(expression).__name__
    match expression:
        case Query() | Ref():
            return field
        case When() if ciphertext_of(expression.condition) is None:
            return field
        case Case() | Coalesce():
            if not all(map(_has_context, [expression, *sources_of(expression)], repeat(field))):
                reason = f"{name} cannot mix it with other values. Compute the result in Python."
                raise refusal(field, reason)
            return field
        case Subquery() if expression.template != Subquery.template:
            return encrypted_output_of(
                expression
            )  # Exists, ArraySubquery, or the project's own SQL.
        case ExpressionWrapper() | Subquery():
            return _converted(expression, field)
        case Count() if not getattr(expression, "distinct", False):
            return None
        case IsNull():
            return None
        case Transform() if name == "ArrayLenTransform":  # Importing it would require psycopg.
            return None
        case Lookup() if getattr(expression, "asks_blind_index", False):
            return None
        case Lookup() if isinstance(expression.rhs, Query | Subquery):
            raise refusal(
                field,
                "its stored values cannot be compared with those of another query. Fetch them"
                f' first: list(….values_list("{field.name}", flat=True)).',
            )
    raise refusal(field, f"{name} would operate on its ciphertext. Compute the result in Python.")


def _has_context(expression: Any, field: Any) -> bool:
    """Return whether the expression is NULL, or is encrypted for the same column as the field."""
    if isinstance(expression, When):
        expression = expression.result
    if isinstance(expression, Value) and expression.value is None:
        return True
    return getattr(encrypted_output_of(expression), "seal_context", None) == field.seal_context  # type: ignore[no-any-return]  # two strings


def _converted(expression: Any, field: Any) -> Any:
    """Return the field, or None if the expression's ``output_field`` asks for the stored text."""
    __traceback_hide__ = True
    if encrypted_output_of(expression) is not None:
        return field
    # Since Django 6.0, a Subquery with an output_field is resolved to an ExpressionWrapper.
    is_subquery = isinstance(sources_of(expression)[0], Query | Subquery)
    if isinstance(expression.output_field, CharField | TextField) and not is_subquery:
        return None
    kind = type(expression.output_field).__name__
    raise refusal(field, f"its ciphertext would be read as {kind}. Leave out output_field.")


# Writes: literal values are encrypted.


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
        case Coalesce() | ExpressionWrapper() if not isinstance(expression, NegatedExpression):
            sources = expression.get_source_expressions()
            saved = [expression_to_save(field, source) for source in sources]
            expression.set_source_expressions(saved)
            expression.output_field = field
        case _:
            raise FieldError(
                f"{label_of(field)} is encrypted: the database cannot compute its values"
                f" ({type(expression).__name__}). Use literal values or F() of the field"
                " itself, or compute the value in Python."
            )
    return expression
