"""Blind indexes: find a sealed value by equality without opening any.

The tag stands inside the stored value, ``<index kid>:<32 hex>|ob1.g.…``, and ``BlindIndexField`` is
the generated column over that beginning. Whatever writes the value writes the tag with it. A query asks
for the value's tag under every active index key, so it finds what was stored before and after a rotation
alike.
"""

from __future__ import annotations

from collections.abc import Iterable
from itertools import chain, compress, repeat
from typing import Any

from django.core.exceptions import EmptyResultSet, FieldError
from django.db import models
from django.db.models import Case, F, Lookup, Value, When
from django.db.models.expressions import Col
from django.db.models.functions import StrIndex, Substr
from django.db.models.lookups import GreaterThan, IsNull
from django.db.models.query_utils import DeferredAttribute

from django_outbox.encryption import crypto
from django_outbox.encryption.conf import INDEX, allows_plaintext, keyring
from django_outbox.encryption.fingerprints import verify_for_searching, verify_for_writing
from django_outbox.encryption.keyrings import Key, blind_tag
from django_outbox.encryption.normalisers import folds_case, normalise, pinned
from django_outbox.encryption.queries import label_of


class _TagOfSavedRow(DeferredAttribute):
    """None before the row is saved: Django reads unique fields of unsaved rows in ``full_clean``."""

    def __get__(self, instance: Any, cls: Any = None) -> Any:
        if instance is not None and instance._state.adding:
            return instance.__dict__.get(self.field.attname)
        return super().__get__(instance, cls)


class BlindIndexField(models.GeneratedField):
    """The column that look-ups on an encrypted field of the same model use.

    ``BlindIndexField("tax_id", normalisers=["digits"], unique=True)``. It is computed by the
    database, never set. ``unique=True`` makes equal values collide (equal as the normalisers see
    them); without it the column gets a plain index.
    """

    descriptor_class = _TagOfSavedRow

    def __init__(self, source: str, *, normalisers: Iterable[str] = (), **kwargs: Any) -> None:
        names = [normalisers] if isinstance(normalisers, str) else normalisers
        self.source_name = source
        self.normalisers = tuple(pinned(name) for name in names)
        if not kwargs.get("unique"):
            kwargs.setdefault("db_index", True)
        super().__init__(
            expression=_tag_expression(source),
            output_field=models.CharField(max_length=crypto.TAG_LENGTH),
            db_persist=True,
            serialize=False,
            **kwargs,
        )

    def check(self, **kwargs: Any) -> Any:
        """Django's checks, without asking the server for generated columns: all supported ones have them."""
        return super().check(**{**kwargs, "databases": []})

    def deconstruct(self) -> Any:
        """The path that migrations name for ever, and what the field was made with."""
        name, path, args, kwargs = super().deconstruct()
        for derived in ("expression", "output_field", "db_persist", "serialize"):
            kwargs.pop(derived, None)
        # True is this field's default, where it is not unique.
        if not kwargs.get("unique") and not kwargs.pop("db_index", False):
            kwargs["db_index"] = False
        if self.normalisers:
            kwargs["normalisers"] = list(self.normalisers)
        if path == f"{__name__}.BlindIndexField":
            path = "django_outbox.encryption.BlindIndexField"
        return name, path, [self.source_name, *args], kwargs

    def db_type(self, connection: Any) -> Any:
        """The column's type, spelled so that PostgreSQL gets no second index for LIKE."""
        db_type = super().db_type(connection)
        if connection.vendor == "postgresql" and db_type:
            return db_type.replace("varchar", "character varying", 1)
        return db_type

    def generated_sql(self, connection: Any) -> Any:
        """The column's expression, for a source that is a sealed column by then.

        PostgreSQL alters no column that another one is generated from.
        """
        if not hasattr(self.model._meta.get_field(self.source_name), "seal_context"):
            raise FieldError(
                f"{self.model._meta.label}.{self.name}: {self.source_name!r} is not encrypted yet at"
                " this point of the migration. Put the AlterField of the one before the AddField of"
                " the other."
            )
        return super().generated_sql(connection)

    def tag(self, text: str, using: str) -> str:
        """The tag to store beside this value (in its text form) on this database."""
        __traceback_hide__ = True
        return tag_of(text, context=self._context, normalisers=self.normalisers, using=using)

    def tags(self, text: str, using: str) -> list[str]:
        """The tags under which this value may be found on this database."""
        __traceback_hide__ = True
        return tags_of(text, context=self._context, normalisers=self.normalisers, using=using)

    @property
    def _context(self) -> str:
        source: Any = self.model._meta.get_field(self.source_name)
        context: str = source.seal_context
        return context


def tag_of(value: str, *, context: str, normalisers: Iterable[str] = (), using: str) -> str:
    """The value's tag under the primary index key, as it is stored: ``<index kid>:<32 hex>``.

    ``context`` says what the value is (``crm.customer.tax_id``, or any name of the caller's that
    belongs to nothing else); equal values have equal tags within one context only. ``using`` is the
    database it will be written to, where the key's fingerprint is compared first.
    """
    __traceback_hide__ = True
    key = verify_for_writing(keyring(INDEX), using)
    return _tag(key, context, normalise(value, normalisers))


def tags_of(value: str, *, context: str, normalisers: Iterable[str] = (), using: str) -> list[str]:
    """The value's tags under every active index key: what a look-up has to ask for."""
    __traceback_hide__ = True
    text = normalise(value, normalisers)
    return [_tag(key, context, text) for key in verify_for_searching(keyring(INDEX), using)]


def _tag(key: Key, context: str, normalised: str) -> str:
    __traceback_hide__ = True
    return f"{key.kid}:{blind_tag(key.secret, context, normalised)}"


# Django takes SQLite's CREATE TABLE apart at ", " and trips over the arguments of functions there.
class _Substr(Substr):
    arg_joiner = ","


class _StrIndex(StrIndex):
    arg_joiner = ","


def _tag_expression(source: str) -> Case:
    """The tag in a stored value; NULL for a value without one (NULL, clear, not yet indexed)."""
    head = _Substr(F(source), 1, crypto.TAG_LENGTH + len(crypto.AFTER_TAG))
    bar = _StrIndex(head, Value(crypto.AFTER_TAG))
    return Case(When(GreaterThan(bar, Value(1)), then=_Substr(head, Value(1), bar - Value(1))))


# Look-ups that the index answers: ``exact``, ``in``, and ``iexact`` where its normalisers fold case.


class BlindExact(Lookup):
    """Equality through the blind index."""

    lookup_name = "exact"
    #: The look-up names the encrypted column, but compares its blind index.
    asks_blind_index = True

    def get_prep_lookup(self) -> Any:
        """The value as it was given; it is turned into tags when the query is compiled."""
        if hasattr(self.rhs, "resolve_expression"):
            raise FieldError(
                f"{self.lhs.output_field} is encrypted and can be compared with plain values only,"
                " not with an expression or a subquery. Fetch what the subquery finds first, as a"
                " list."
            )
        return self.rhs

    def get_group_by_cols(self) -> list[Any]:
        """The index too: a condition on groups sees only the columns that they were made by."""
        columns = super().get_group_by_cols()
        if isinstance(self.lhs, Col) and (index := getattr(self.lhs.target, "blind_index", None)):
            return [*columns, index.get_col(self.lhs.alias)]
        return columns

    def as_sql(self, compiler: Any, connection: Any) -> Any:
        """The index column among the tags of the value under every active index key."""
        __traceback_hide__ = True
        field, tags, clear = self._search_terms(connection.alias)
        name, name_params = compiler.compile(field.blind_index.get_col(self.lhs.alias))
        sql = f"{name} IN ({_placeholders(tags)})"
        params = [*name_params, *tags]
        if not allows_plaintext(field.seal_context):
            return sql, params
        # NOT(…) of a clear row, whose tag is NULL, must be true.
        sql, params = f"({name} IS NOT NULL AND {sql})", [*name_params, *params]
        if clear:
            raw, raw_params = compiler.compile(self.lhs)
            sql = f"({sql} OR {raw} IN ({_placeholders(clear)}))"
            params += [*raw_params, *clear]
        return sql, params

    def as_mql(self, compiler: Any, connection: Any, as_expr: bool = False) -> Any:
        """The same for django-mongodb-backend."""
        __traceback_hide__ = True
        field, tags, clear = self._search_terms(connection.alias)
        either: list[dict[str, Any]] = []
        for column, texts in ((field.blind_index.get_col(self.lhs.alias), tags), (self.lhs, clear)):
            if not texts:
                continue
            name = column.as_mql(compiler, connection, as_expr=as_expr)
            if as_expr:
                either.append({"$in": [name, {"$literal": texts}]})
            else:  # MongoDB's unique index is partial, and serves only queries that name the type.
                either.append({name: {"$in": texts, "$type": "string"}})
        return {"$or": either}

    def _search_terms(self, using: str) -> tuple[Any, list[str], list[str]]:
        """The field, the tags that are looked for, and the values too while some may be clear."""
        __traceback_hide__ = True
        column = self.lhs
        # Not by its class: django-mongodb-backend makes columns of its own for a join.
        if not (isinstance(column, Col) and hasattr(column.target, "is_encrypted")):
            raise FieldError(
                f"{column.output_field} is encrypted: filter by the column itself, not by what a"
                " query made of it."
            )
        field: Any = column.target
        # map() has no frame of its own, whose variables an exception page would show.
        texts = list(map(field.index_text, self.values()))
        if not texts:
            raise EmptyResultSet
        tags = list(chain.from_iterable(map(field.blind_index.tags, texts, repeat(using))))
        # A valid token is not searched as a clear value: it would find the row that it was copied from.
        return field, tags, list(compress(texts, map(field.is_clear, texts, repeat(using))))

    def values(self) -> Iterable[Any]:
        """The values asked for."""
        return [self.rhs]


class BlindIExact(BlindExact):
    """Equality without case, where the index's normalisers leave none."""

    lookup_name = "iexact"


class BlindIn(BlindExact):
    """Any of several values. None is no value: NULL equals nothing."""

    lookup_name = "in"

    def values(self) -> Iterable[Any]:
        """The values asked for, each once where they can be told apart."""
        if any(hasattr(value, "resolve_expression") for value in self.rhs):
            raise FieldError(f"{self.lhs.output_field} is encrypted: 'in' takes plain values.")
        return [value for value in self.rhs if value is not None]


def lookup_for(field: Any, name: str) -> type[Lookup[Any]]:
    """The look-up of this name on an encrypted field. Raises ``FieldError`` saying what works."""
    answered: dict[str, type[Lookup[Any]]] = {"isnull": IsNull}
    advice = " For exact and in give the model a BlindIndexField."
    if field.blind_index is not None:
        answered |= {"exact": BlindExact, "in": BlindIn}
        advice = (
            " For iexact give the index a normaliser that folds case." if name == "iexact" else ""
        )
        if folds_case(field.blind_index.normalisers):
            answered["iexact"] = BlindIExact
    if name not in answered:
        raise FieldError(
            f"{label_of(field)} is encrypted: the look-up {name!r} cannot be answered. What works:"
            f" {', '.join(answered)}.{advice}"
        )
    return answered[name]


def _placeholders(values: list[str]) -> str:
    return ", ".join(["%s"] * len(values))
