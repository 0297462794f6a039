"""Blind indexes, which find an encrypted value by equality without decrypting any row.

A *tag* is a keyed hash of the value. It is stored at the start of the encrypted value, as ``<index
kid>:<32 hex>|ob1.g.…``, and ``BlindIndexField`` is a generated column that extracts it. Every write
of the value therefore also writes the tag. A query searches for the value's tag under every active
index key, so it finds rows written before and after a key rotation.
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

from django_outbox.encryption import crypto, patches
from django_outbox.encryption.conf import INDEX, allows_plaintext, keyring
from django_outbox.encryption.databases import without_like_index
from django_outbox.encryption.guards.queries import label_of
from django_outbox.encryption.keys.fingerprints import verify_for_searching, verify_for_writing
from django_outbox.encryption.keys.keyrings import Key, blind_tag
from django_outbox.encryption.normalisers import folds_case, normalise, pinned


class _TagOfSavedRow(DeferredAttribute):
    """A descriptor that makes the blind index of an unsaved instance None instead of an error.

    ``full_clean()`` reads the unique fields of unsaved instances, and Django's generated fields
    raise an exception in that case.
    """

    def __get__(self, instance: Any, cls: Any = None) -> Any:
        if instance is not None and instance._state.adding:
            return instance.__dict__.get(self.field.attname)
        return super().__get__(instance, cls)


class BlindIndexField(models.GeneratedField):
    """An indexed column that lets queries find exact values of an encrypted field.

    The database computes the column, so you never assign to it. For example:
    ``BlindIndexField("tax_id", normalisers=["digits"], unique=True)``.

    :param source: The name of an encrypted field of the same model.
    :param normalisers: The names of the rules that decide which values count as equal.
    :param unique: If true, two rows cannot have values that are equal after normalising. Otherwise
        the column gets an ordinary index.
    """

    descriptor_class = _TagOfSavedRow

    def __init__(self, source: str, *, normalisers: Iterable[str] = (), **kwargs: Any) -> None:
        patches.use("blind indexes")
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
        """Run Django's checks, except the database query about support for generated columns.

        Every database that this package supports has generated columns.
        """
        return super().check(**{**kwargs, "databases": []})

    def deconstruct(self) -> Any:
        """Return the field's arguments and its permanent import path, for migrations."""
        name, path, args, kwargs = super().deconstruct()
        for derived in ("expression", "output_field", "db_persist", "serialize"):
            kwargs.pop(derived, None)
        # db_index defaults to True for this field, unless the field is unique.
        if not kwargs.get("unique") and not kwargs.pop("db_index", False):
            kwargs["db_index"] = False
        if self.normalisers:
            kwargs["normalisers"] = list(self.normalisers)
        if path == f"{__name__}.BlindIndexField":
            path = "django_outbox.encryption.BlindIndexField"
        return name, path, [self.source_name, *args], kwargs

    def db_type(self, connection: Any) -> Any:
        """Return the column type, with ``varchar`` spelled ``character varying`` on PostgreSQL.

        For an indexed ``varchar`` column, Django would add a second index for LIKE queries.
        """
        db_type = super().db_type(connection)
        return db_type and without_like_index(connection, db_type)

    def generated_sql(self, connection: Any) -> Any:
        """Return the SQL that generates the column.

        Raise ``FieldError`` if the source field is not encrypted yet at this point of the
        migration, because PostgreSQL cannot alter a column once another is generated from it.
        """
        if not hasattr(self.model._meta.get_field(self.source_name), "seal_context"):
            raise FieldError(
                f"{self.model._meta.label}.{self.name}: {self.source_name!r} is not encrypted"
                " yet at this point of the migration. Move the AlterField of the encrypted"
                " field before the AddField of the blind index."
            )
        return super().generated_sql(connection)

    def tag(self, text: str, using: str) -> str:
        """Return the blind index tag (a keyed hash) to store for a plaintext value.

        The index key is verified against its fingerprint in the database ``using``.
        """
        __traceback_hide__ = True
        source: Any = self.model._meta.get_field(self.source_name)
        return tag_of(text, context=source.seal_context, normalisers=self.normalisers, using=using)

    def tags(self, text: str, using: str) -> list[str]:
        """Return the blind index tags (keyed hashes) to search for to find a plaintext value.

        The first tag is for the primary index key, and there is one more for each retired key.
        """
        __traceback_hide__ = True
        source: Any = self.model._meta.get_field(self.source_name)
        return tags_of(text, context=source.seal_context, normalisers=self.normalisers, using=using)


def tag_of(value: str, *, context: str, normalisers: Iterable[str] = (), using: str) -> str:
    """Return the blind index tag (a keyed hash) to store for a value.

    :param value: The plaintext value.
    :param context: A name for this kind of value that nothing else uses, such as
        ``crm.customer.tax_id``. Equal values have equal tags only within one context.
    :param normalisers: The names of the normalisers to apply to the value first.
    :param using: The alias of the database that the tag will be written to. The key is verified
        against the fingerprint in that database.
    :returns: The tag under the primary index key, as ``<index kid>:<32 hex>``.
    :raises EncryptionError: If the keyring ``index`` cannot be loaded or has the wrong key.
    """
    __traceback_hide__ = True
    key = verify_for_writing(keyring(INDEX), using)
    return _tag(key, context, normalise(value, normalisers))


def tags_of(value: str, *, context: str, normalisers: Iterable[str] = (), using: str) -> list[str]:
    """Return all blind index tags (keyed hashes) that a lookup of a value must search for.

    :param value: The plaintext value.
    :param context: The context that was passed to ``tag_of()`` when the value was stored.
    :param normalisers: The names of the normalisers to apply to the value first.
    :param using: The alias of the database that will be searched.
    :returns: One tag for the primary index key and one for each retired index key.
    :raises EncryptionError: If the keyring ``index`` cannot be loaded or has the wrong key.
    """
    __traceback_hide__ = True
    text = normalise(value, normalisers)
    return [_tag(key, context, text) for key in verify_for_searching(keyring(INDEX), using)]


def _tag(key: Key, context: str, normalised: str) -> str:
    __traceback_hide__ = True
    return f"{key.kid}:{blind_tag(key.secret, context, normalised)}"


# Django splits SQLite's CREATE TABLE statement at ", ", which would break function arguments.
class _Substr(Substr):
    arg_joiner = ","


class _StrIndex(StrIndex):
    arg_joiner = ","


def _tag_expression(source: str) -> Case:
    """Return an expression that extracts the tag from a stored value, or NULL if it has none."""
    head = _Substr(F(source), 1, crypto.TAG_LENGTH + len(crypto.AFTER_TAG))
    bar = _StrIndex(head, Value(crypto.AFTER_TAG))
    return Case(When(GreaterThan(bar, Value(1)), then=_Substr(head, Value(1), bar - Value(1))))


# Lookups that use the blind index: ``exact``, ``in``, and ``iexact`` if a normaliser folds case.


class BlindExact(Lookup):
    """The ``exact`` lookup of an encrypted field, which compares blind index tags."""

    lookup_name = "exact"
    #: Tells the query checks in ``queries`` that this lookup is safe: it names the encrypted
    #: column, but compares its blind index.
    asks_blind_index = True

    def get_prep_lookup(self) -> Any:
        """Return the value unchanged. It is converted to tags when the query is compiled."""
        if hasattr(self.rhs, "resolve_expression"):
            raise FieldError(
                f"{self.lhs.output_field} is encrypted and can be compared with plain values"
                " only, not with an expression or a subquery. Fetch the results of the"
                " subquery as a list first."
            )
        return self.rhs

    def get_group_by_cols(self) -> list[Any]:
        """Add the blind index to GROUP BY, because HAVING can use only grouped columns."""
        columns = super().get_group_by_cols()
        if isinstance(self.lhs, Col) and (index := getattr(self.lhs.target, "blind_index", None)):
            return [*columns, index.get_col(self.lhs.alias)]
        return columns

    def as_sql(self, compiler: Any, connection: Any) -> Any:
        """Return SQL that matches the value's tag under any active index key."""
        __traceback_hide__ = True
        field, tags, clear = self._search_terms(connection.alias)
        name, name_params = compiler.compile(field.blind_index.get_col(self.lhs.alias))
        sql = f"{name} IN ({_placeholders(tags)})"
        params = [*name_params, *tags]
        if not allows_plaintext(field.seal_context):
            return sql, params
        # A plaintext row has a NULL tag, and the negated condition must be true for that row.
        sql, params = f"({name} IS NOT NULL AND {sql})", [*name_params, *params]
        if clear:
            raw, raw_params = compiler.compile(self.lhs)
            sql = f"({sql} OR {raw} IN ({_placeholders(clear)}))"
            params += [*raw_params, *clear]
        return sql, params

    def as_mql(self, compiler: Any, connection: Any, as_expr: bool = False) -> Any:
        """Return the MongoDB query that matches the value's tag under any active index key."""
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
        """Return the encrypted field, the blind index tags and the plaintext values to search for.

        The plaintext values find rows that have not been encrypted yet. That list is empty unless
        the field is in ``ALLOW_PLAINTEXT``.
        """
        __traceback_hide__ = True
        column = self.lhs
        # Test the target and not the class, because django-mongodb-backend creates its own column
        # objects for joins.
        if not (isinstance(column, Col) and hasattr(column.target, "is_encrypted")):
            raise FieldError(
                f"{column.output_field} is encrypted: filter by the column itself, not by"
                " an expression that is computed from it."
            )
        field: Any = column.target
        if field.previously:
            raise FieldError(
                f"{label_of(field)} may still contain values of another library, which its blind"
                " index cannot find. Run outbox_reencrypt, then remove previously=… from the field."
            )
        # Use map() instead of a comprehension, whose stack frame would show the values on an
        # exception page.
        texts = list(map(field.index_text, self.values()))
        if not texts:
            raise EmptyResultSet
        tags = list(chain.from_iterable(map(field.blind_index.tags, texts, repeat(using))))
        # Do not search for valid ciphertext as if it were plaintext, because that would find the
        # row that the ciphertext was copied from.
        return field, tags, list(compress(texts, map(field.is_clear, texts, repeat(using))))

    def values(self) -> Iterable[Any]:
        """Return the values that the lookup searches for."""
        return [self.rhs]


class BlindIExact(BlindExact):
    """The ``iexact`` lookup, available if the blind index has a normaliser that folds case."""

    lookup_name = "iexact"


class BlindIn(BlindExact):
    """The ``in`` lookup of an encrypted field. It ignores None, because NULL equals nothing."""

    lookup_name = "in"

    def values(self) -> Iterable[Any]:
        """Return the values that the lookup searches for, without None."""
        if any(hasattr(value, "resolve_expression") for value in self.rhs):
            raise FieldError(
                f"{self.lhs.output_field} is encrypted: the 'in' lookup accepts only plain"
                " values, not expressions."
            )
        return [value for value in self.rhs if value is not None]


def lookup_for(field: Any, name: str) -> type[Lookup[Any]]:
    """Return the lookup class for an encrypted field, or raise ``FieldError`` if unsupported."""
    answered: dict[str, type[Lookup[Any]]] = {"isnull": IsNull}
    advice = " To use exact and in, add a BlindIndexField to the model."
    if field.blind_index is not None:
        answered |= {"exact": BlindExact, "in": BlindIn}
        advice = (
            " To use iexact, give the blind index a normaliser that folds case, such as casefold."
            if name == "iexact"
            else ""
        )
        if folds_case(field.blind_index.normalisers):
            answered["iexact"] = BlindIExact
    if name not in answered:
        raise FieldError(
            f"{label_of(field)} is encrypted and does not support the lookup {name!r}."
            f" Supported lookups: {', '.join(answered)}.{advice}"
        )
    return answered[name]


def _placeholders(values: list[str]) -> str:
    return ", ".join(["%s"] * len(values))
