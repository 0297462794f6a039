"""Blind indexes, which find an encrypted value by equality without decrypting any row.

A *tag* is a keyed hash of the value. It is stored at the start of the encrypted value, as ``<index
kid>:<32 hex>|ob1.g.…``, and ``BlindIndexField`` is a generated column that extracts it. Every write
of the value therefore also writes the tag. A query searches for the value's tag under every active
index key, so it finds rows written before and after a key rotation.

A *named* index covers a part of the value. Its tag is stored after the ciphertext, under a *label*
that consists of the index's name and a hash of its definition. If a value has no tag with that
label, the generated column holds the start of the token instead, by which ``untagged`` finds it.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from functools import partial
from hashlib import sha256
from itertools import chain, compress, repeat
from typing import Any

from django.core.exceptions import EmptyResultSet, FieldError
from django.db import models
from django.db.models import Case, F, Lookup, Q, Transform, Value, When
from django.db.models.expressions import Col
from django.db.models.functions import StrIndex, Substr
from django.db.models.lookups import Exact, GreaterThan, IsNull
from django.db.models.query_utils import DeferredAttribute
from django.utils.translation import gettext as _

from django_outbox.encryption import crypto, patches, shared_tags, untagged
from django_outbox.encryption.conf import INDEX, allows_plaintext, keyring, require_index
from django_outbox.encryption.databases import concat, misses_moved_entries, without_like_index
from django_outbox.encryption.guards.queries import label_of
from django_outbox.encryption.indexing.state import state_of
from django_outbox.encryption.keys.fingerprints import verify_for_searching, verify_for_writing
from django_outbox.encryption.keys.keyrings import Key, blind_tag, format_pae
from django_outbox.encryption.normalisers import (
    first_versions,
    folds_case,
    normalise,
    pinned,
    unknown,
)
from django_outbox.encryption.parts import Part

_NAME = re.compile(r"(?=.{1,30}$)[a-z][a-z0-9]*(_[a-z0-9]+)*")
_TAKEN_NAMES = ("default", "exact", "iexact", "in", "isnull")
_TAG = re.compile(rf"(.+:)?[0-9a-f]{{{crypto.TAG_HEX_DIGITS}}}|{crypto.VERSION}\..*", re.DOTALL)
_HOLDS_HASHES = (
    "The column of a blind index holds hashes. Filter by the encrypted field instead, and add the"
    " index_name if there is one, as in tax_id=… or tax_id__last4=…"
)


class _TagOfSavedRow(DeferredAttribute):
    """A descriptor that makes the blind index of an unsaved instance None instead of an error.

    ``full_clean()`` reads the unique fields of unsaved instances, and Django's generated fields
    raise an exception in that case.
    """

    def __get__(self, instance: Any, cls: Any = None) -> Any:
        if instance is not None and instance._state.adding:
            return instance.__dict__.get(self.field.attname)
        return super().__get__(instance, cls)


class _Tags(models.CharField):
    """The type of an index's column, which refuses to be compared with a plaintext value."""

    def get_lookup(self, lookup_name: str) -> Any:
        # These do not prepare their value. startswith stays, because it finds the tags of a key.
        if lookup_name.endswith(("iexact", "contains", "endswith", "regex", "istartswith")):
            raise FieldError(_HOLDS_HASHES)
        return super().get_lookup(lookup_name)

    def get_prep_value(self, value: Any) -> Any:
        __traceback_hide__ = True
        if value is not None and not _TAG.fullmatch(str(value)):
            raise FieldError(_HOLDS_HASHES)
        return value


class BlindIndexField(models.GeneratedField):
    """An indexed column that lets queries find exact values of an encrypted field.

    The database computes the column, so you never assign to it. For example:
    ``BlindIndexField("tax_id", normalisers=["identifier"], unique=True)``.

    :param source: The name of an encrypted field of the same model.
    :param normalisers: The names of the rules that decide which values count as equal.
    :param index_name: The permanent name of an additional index, such as ``"last4"``. It is also
        the name of its lookup: ``filter(tax_id__last4="6789")``.
    :param part: The part of the normalised value that a named index covers: ``"last:4"``,
        ``"first:3"``, ``"domain"``, ``"year"``, or the path and version of a function, such as
        ``"crm.parts.area_code@1"``. The default is the whole value.
    :param unique: If true, two rows cannot have values that are equal after normalising. Otherwise
        the column gets an ordinary index.
    """

    descriptor_class = _TagOfSavedRow

    def __init__(
        self,
        source: str,
        *,
        normalisers: Iterable[str] = (),
        index_name: str | None = None,
        part: str | None = None,
        **kwargs: Any,
    ) -> None:
        patches.use("blind indexes")
        require_index()
        names = [normalisers] if isinstance(normalisers, str) else normalisers
        self.source_name = source
        self.normalisers = tuple(pinned(name) for name in names)
        try:
            self.part = Part.parse(part, self.normalisers)
            _validate_name(index_name, part)
        except ValueError as error:
            raise ValueError(f"BlindIndexField({source!r}): {error}") from None
        self._given_part = part
        self.is_named = index_name is not None
        self.index_name = index_name or "default"
        # The label includes this hash, so that tags of an earlier definition count as missing
        # instead of being wrong. A new version of a normaliser changes few tags, and keeps the label.
        hashed = format_pae("index", part or "", *first_versions(self.normalisers))
        definition = sha256(hashed).hexdigest()[:8]
        #: The text under which a named index's tags are stored. It is empty for other indexes.
        self.label = f"{index_name}-{definition}" if self.is_named else ""
        if not kwargs.get("unique"):
            kwargs.setdefault("db_index", True)
        expression = (
            _named_expression(source, self.label) if self.label else _tag_expression(source)
        )
        super().__init__(
            expression=expression,
            output_field=_Tags(max_length=crypto.TAG_LENGTH),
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
        if self.is_named:
            kwargs["index_name"] = self.index_name
        if self._given_part is not None:
            kwargs["part"] = self._given_part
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

    @property
    def source(self) -> Any:
        """The encrypted field."""
        return self.model._meta.get_field(self.source_name)

    @property
    def definition(self) -> dict[str, Any]:
        """Everything but the key that decides the tags, as the database records it."""
        return {
            "normalisers": list(self.normalisers),
            "part": self._given_part,
            "format": self.source.index_format,
        }

    @classmethod
    def recorded(cls, source: Any, name: str, definition: dict[str, Any]) -> BlindIndexField | None:
        """Return an index with this ``definition``, or None if this process cannot compute its tags."""
        index = cls(
            source.name,
            normalisers=definition["normalisers"],
            index_name=None if name == "default" else name,
            part=definition["part"],
        )
        index.model = source.model
        if index.part.kind == "function":
            try:
                index.part.function()
            except ImportError:
                return None
        return index if index.definition == definition and not unknown(index.normalisers) else None

    def part_of(self, text: str) -> str | None:
        """Return the normalised text that this index hashes for a plaintext value.

        A named index returns None if its part is empty. Such a value equals no other value.
        """
        __traceback_hide__ = True
        text = normalise(text, self.normalisers)
        return (self.part.of(text) or None) if self.is_named else text

    def parts_searched(self, term: object) -> set[str]:
        """Return the parts that a lookup of a named index matches: the term, also normalised.

        Raise ``ValueError`` if the term cannot be such a part.
        """
        __traceback_hide__ = True
        if isinstance(term, _OwnPart):
            return {term}
        try:
            # A named index of whole values accepts what the field accepts, such as a date.
            if self.part.kind == "whole":
                text = self.source.index_text(term)
            else:
                text = self.part.searched(term)
        except ValueError as error:
            raise ValueError(f"{label_of(self.source)}__{self.index_name}: {error}") from None
        return {text, normalise(text, self.normalisers)} - {""}

    def describe_part(self) -> str:
        """Return what the index covers, such as "the last 4 digits", for messages to users."""
        part = self.part
        if "digits@1" in self.normalisers:
            first, last = _("the first %(n)d digits"), _("the last %(n)d digits")
        else:
            first, last = _("the first %(n)d characters"), _("the last %(n)d characters")
        ways = {
            "whole": _("the whole value"),
            "first": first,
            "last": last,
            "domain": _("the domain"),
            "year": _("the year"),
        }
        return ways[part.kind] % {"n": part.length} if part.kind in ways else str(self.verbose_name)

    def typed(self, term: str) -> str:
        """Return the value to look up for a term from a search box.

        The term is not normalised if that would remove its letters and leave only a part to
        compare. Otherwise ``ada6789@example.com`` would find every number that ends in 6789.
        """
        __traceback_hide__ = True
        if self.part.kind == "whole" or not any(map(str.isalpha, term)):
            return term
        return term if any(map(str.isalpha, normalise(term, self.normalisers))) else _OwnPart(term)

    def equal_to(self, value: Any) -> Q | None:
        """Return a filter for the rows that this index treats as equal to a value of the field.

        Return None if the column of the index would be NULL for this value.
        """
        __traceback_hide__ = True
        if value is None:
            return None
        part = self.part_of(self.source.index_text(value))
        if not self.is_named:
            if not self.source.can_equal(value):  # Saving rounds it, but a lookup does not.
                value = self.source.from_plaintext(self.source.plaintext_of(value))
            return Q(**{self.source_name: _OwnPart(part) if shared_tags.can_share(self) else value})
        if part is None:
            return None
        return Q(**{f"{self.source_name}__{self.index_name}": _OwnPart(part)})

    def tag_under(self, key: Key, text: str) -> str | None:
        """Return the tag of a plaintext value under an index key, or None if it lacks the part."""
        __traceback_hide__ = True
        part = self.part_of(text)
        return None if part is None else self._hashed(key, part)

    def tags(self, text: str, using: str) -> list[str]:
        """Return the blind index tags (keyed hashes) to search for to find a plaintext value.

        The first tag is for the primary index key, and there is one more for each retired key.
        """
        __traceback_hide__ = True
        part = self.part_of(text)
        return [] if part is None else self.tags_of_part(part, using)

    def tags_of_part(self, part: str, using: str) -> list[str]:
        """Return the tags of a result of ``part_of()``, one for each active index key."""
        __traceback_hide__ = True
        return list(map(self._hashed, verify_for_searching(keyring(INDEX), using), repeat(part)))

    def _hashed(self, key: Key, part: str) -> str:
        __traceback_hide__ = True
        if self.is_named:
            return blind_tag(key.secret, self.source.seal_context, part, self.index_name)
        return _tag(key, self.source.seal_context, part)

    def column_value(self, stored: str | None) -> str | None:
        """Return what the generated column holds for a stored value."""
        if stored is None or not crypto.is_well_formed(stored):
            return None
        token = crypto.parse(stored)
        if not self.is_named:
            return token.tag
        start = stored.index(f"{crypto.VERSION}.")
        return token.tags.by_label().get(self.label, stored[start : start + crypto.TAG_LENGTH])


class _OwnPart(str):
    """A result of ``part_of()``, for which a lookup finds every value that has its tag."""

    __slots__ = ()


def _validate_name(name: object, part: object) -> None:
    if name is None:
        if part is not None:
            raise ValueError('an index with a part needs a name, such as index_name="last4".')
    elif name in _TAKEN_NAMES:
        raise ValueError(
            f"index_name={name!r} is taken. Choose another name, or leave index_name out for the"
            " index of whole values."
        )
    elif not (isinstance(name, str) and _NAME.fullmatch(name)):
        raise ValueError(
            f"index_name={name!r} is not valid. Use at most 30 lowercase letters, digits and single"
            " underscores, starting with a letter."
        )


def tag_of(value: str, *, context: str, normalisers: Iterable[str] = (), using: str) -> str:
    """Return the blind index tag (a keyed hash) to store for a value.

    :param value: The plaintext value.
    :param context: A name for this kind of value that nothing else uses, such as
        ``crm.customer.tax_id``. Equal values have equal tags only within one context.
    :param normalisers: The names of the normalisers to apply to the value first. Nothing records
        their versions, so a name without one means version 1 here. For addresses, use ``"email@2"``.
    :param using: The alias of the database that the tag will be written to. The key is verified
        against the fingerprint in that database.
    :returns: The tag under the primary index key, as ``<index kid>:<32 hex>``.
    :raises EncryptionError: If the keyring ``index`` cannot be loaded or has the wrong key.
    """
    __traceback_hide__ = True
    key = verify_for_writing(keyring(INDEX), using)
    return _tag(key, context, normalise(value, _as_stored(normalisers)))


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
    text = normalise(value, _as_stored(normalisers))
    return [_tag(key, context, text) for key in verify_for_searching(keyring(INDEX), using)]


def _as_stored(normalisers: Iterable[str]) -> list[str]:
    return [name if "@" in name else f"{name}@1" for name in normalisers]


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


def _named_expression(source: str, label: str) -> Case:
    """Return an expression that extracts the tag of a named index from a stored value.

    If the value has no tag with this label yet, the result is the start of its token. That includes
    the random nonce, so it does not violate a unique constraint. The result is NULL if the value is
    NULL, erased or plaintext, or lacks the part.

    The tag follows the ciphertext, so the database has to search the whole value for the label.
    """

    def position(text: str) -> _StrIndex:
        return _StrIndex(F(source), Value(text))

    before_tag, token = crypto.named_entry(label, ""), position(f"{crypto.VERSION}.")
    tag = _Substr(F(source), position(before_tag) + Value(len(before_tag)), crypto.TAG_HEX_DIGITS)
    return Case(
        When(GreaterThan(position(before_tag), Value(0)), then=tag),
        When(GreaterThan(position(crypto.named_entry(label, None)), Value(0)), then=None),
        When(Exact(position(crypto.ERASED), Value(1)), then=None),
        When(GreaterThan(token, Value(0)), then=_Substr(F(source), token, crypto.TAG_LENGTH)),
        output_field=models.TextField(),
    )


# Lookups that use the blind index: ``exact``, ``in``, and ``iexact`` if a normaliser folds case.


class BlindExact(Lookup):
    """The ``exact`` lookup of an encrypted field, which compares blind index tags."""

    lookup_name = "exact"
    #: Tells the checks in ``guards.queries`` that this lookup is safe: it names the encrypted
    #: column, but compares its blind index.
    asks_blind_index = True
    index_name = "default"

    def __init__(self, lhs: Any, rhs: Any) -> None:
        __traceback_hide__ = True
        if isinstance(lhs, _NamedIndex):
            self.index_name, lhs = lhs.index_name, lhs.lhs
        super().__init__(lhs, rhs)

    @property
    def identity(self) -> Any:
        """What makes two lookups equal. Django merges equal conditions."""
        return (*super().identity, self.index_name)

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
        indexes = getattr(self.lhs.target, "blind_indexes", {}) if isinstance(self.lhs, Col) else {}
        if index := indexes.get(self.index_name):
            return [*columns, index.get_col(self.lhs.alias)]
        return columns

    def as_sql(self, compiler: Any, connection: Any) -> Any:
        """Return SQL that matches the value's tag under any active index key."""
        __traceback_hide__ = True
        index, tags, plaintexts = self._search_terms(connection.alias)
        name, name_params = compiler.compile(index.get_col(self.lhs.alias))
        raw, raw_params = compiler.compile(self.lhs)
        # A value has no tag if it is erased, is plaintext or lacks the part. The negated condition
        # must be true for it. For NULL the condition is unknown, as it is on a plain column.
        is_known, params = f"{name} IS NOT NULL", [*name_params, *tags, *name_params]
        if not index.is_named:
            is_known = f"({is_known} OR {raw} IS NULL)"
            params += raw_params
        sql = f"({name} IN ({_placeholders(tags)}) AND {is_known})"
        if by_key := self._rows_to_lock(index, tags, compiler):
            keys, key_params = compiler.compile(by_key)
            unindexed = concat(connection, name, "''")
            sql = f"({keys} AND COALESCE({unindexed}, '') IN ({_placeholders(tags)}))"
            params = [*key_params, *name_params, *tags]
        for condition in self._false_matches(index, tags, connection.alias):
            other, other_params = compiler.compile(condition)
            sql = f"({sql} AND NOT ({other}))"
            params += other_params
        if plaintexts:
            sql = f"({sql} OR {raw} IN ({_placeholders(plaintexts)}))"
            params += [*raw_params, *plaintexts]
        return sql, params

    def as_mql(self, compiler: Any, connection: Any, as_expr: bool = False) -> Any:
        """Return the MongoDB query that matches the value's tag under any active index key."""
        __traceback_hide__ = True
        index, tags, plaintexts = self._search_terms(connection.alias)
        either: list[dict[str, Any]] = []
        for column, texts in ((index.get_col(self.lhs.alias), tags), (self.lhs, plaintexts)):
            if not texts:
                continue
            name = column.as_mql(compiler, connection, as_expr=as_expr)
            if as_expr:
                either.append({"$in": [name, {"$literal": texts}]})
            else:  # MongoDB's unique index is partial, and serves only queries that name the type.
                either.append({name: {"$in": texts, "$type": "string"}})
        for condition in self._false_matches(index, tags, connection.alias):
            is_meant = {"$not": [condition.as_mql(compiler, connection, as_expr=True)]}
            either[0] = {"$and": [either[0], is_meant if as_expr else {"$expr": is_meant}]}
        return {"$or": either}

    def _rows_to_lock(self, index: Any, tags: list[str], compiler: Any) -> Any:
        if not misses_moved_entries(compiler.connection) or len(keyring(INDEX).active) == 1:
            return None
        # Only a key rotation on MySQL needs this module.
        from django_outbox.encryption.indexing.locking import rows_to_lock

        return rows_to_lock(index, self.lhs.alias, tags, compiler)

    def _searched(self, index: Any) -> shared_tags.Searched | None:
        """Return the texts to compare after decrypting, or None if their tags are enough."""
        __traceback_hide__ = True
        if isinstance(self.rhs, _OwnPart) or not shared_tags.can_share(index):
            return None
        texts = map(index.source.index_text, self._possible_values(index))
        return shared_tags.Searched(index, list(texts))

    def _possible_values(self, index: Any) -> Iterable[Any]:
        __traceback_hide__ = True
        if index.part.kind != "whole" or isinstance(self.rhs, _OwnPart):
            return self.values()
        return filter(index.source.can_equal, self.values())

    def _false_matches(self, index: Any, tags: list[str], using: str) -> Iterable[Any]:
        """Return conditions for the values that have one of the tags, but are different."""
        __traceback_hide__ = True
        searched = self._searched(index)
        placeholders = [tag for tag in tags if tag.startswith(f"{crypto.VERSION}.")]
        return searched.false_matches(self.lhs, placeholders, using) if searched else ()

    def _meant(self, index: Any, plaintexts: list[str]) -> list[str]:
        __traceback_hide__ = True
        searched = self._searched(index) if plaintexts else None
        return list(filter(searched.is_meant, plaintexts)) if searched else plaintexts

    def _search_terms(self, using: str) -> tuple[Any, list[str], list[str]]:
        """Return the blind index, its tags and the stored texts to search for.

        The texts find the rows that have not been encrypted or indexed yet. Raise
        ``IndexIncomplete`` if the lookup could miss a row.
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
        index = field.blind_indexes[self.index_name]
        # Use map() instead of a generator, whose stack frame would show the values on an
        # exception page.
        values = self._possible_values(index)
        if index.is_named:
            parts = set().union(*map(index.parts_searched, values))
            if not parts:
                raise EmptyResultSet
            tags = list(chain.from_iterable(map(index.tags_of_part, sorted(parts), repeat(using))))
            placeholders, plaintexts = self._untagged(index, parts, using)
            return index, [*tags, *placeholders], plaintexts
        texts = list(map(field.index_text, values))
        if not texts:
            raise EmptyResultSet
        tags = list(chain.from_iterable(map(index.tags, texts, repeat(using))))
        _, tokens = self._untagged(index, map(index.part_of, texts), using)
        if not allows_plaintext(field.seal_context):
            return index, tags, tokens
        # Only a column that is being converted needs this module.
        from django_outbox.encryption.conversion.spellings import stored_spellings

        texts = self._meant(index, sorted({*texts, *stored_spellings(index, texts, tags, using)}))
        # Do not search for valid ciphertext as if it were plaintext, because that would find the
        # row that the ciphertext was copied from.
        return index, tags, [*tokens, *compress(texts, map(field.is_clear, texts, repeat(using)))]

    def _untagged(
        self, index: Any, parts: Iterable[Any], using: str
    ) -> tuple[list[str], list[str]]:
        """Verify the stored tags, and return the placeholders and texts of the matches that have none."""
        __traceback_hide__ = True
        state = state_of(index.source, using)
        state.verify(index)
        may_be_null = state.may_lack_tags(index)
        if not untagged.count(index, using, may_be_null=may_be_null):
            return [], []
        rows = untagged.lacking(index, using, may_be_null=may_be_null)
        return untagged.matching(index, rows, set(parts), self._searched(index))

    def values(self) -> Iterable[Any]:
        """Return the values that the lookup searches for."""
        return [self.rhs]


class BlindIExact(BlindExact):
    """The ``iexact`` lookup, available if the blind index has a normaliser that folds case."""

    lookup_name = "iexact"


class BlindIn(BlindExact):
    """The ``in`` lookup of an encrypted field. It ignores None, because NULL equals nothing."""

    lookup_name = "in"

    def get_prep_lookup(self) -> Any:
        """Return the values in a form that can be read more than once."""
        __traceback_hide__ = True
        values = super().get_prep_lookup()
        return list(values) if isinstance(values, Iterator) else values

    def values(self) -> Iterable[Any]:
        """Return the values that the lookup searches for, without None."""
        if any(hasattr(value, "resolve_expression") for value in self.rhs):
            raise FieldError(
                f"{self.lhs.output_field} is encrypted: the 'in' lookup accepts only plain"
                " values, not expressions."
            )
        return [value for value in self.rhs if value is not None]


class _OnlyNone(Lookup):
    """Stands in for an unsupported ``exact`` or ``iexact``. Django turns None into ``isnull``."""

    prepare_rhs = False

    def __init__(self, lhs: Any, rhs: Any) -> None:
        __traceback_hide__ = True
        if rhs is not None:
            raise _unsupported(lhs.output_field, str(self.lookup_name))
        super().__init__(lhs, rhs)


class _ExactNone(_OnlyNone):
    lookup_name = "exact"


class _IExactNone(_OnlyNone):
    lookup_name = "iexact"


class _Changed(Lookup):
    """django-pgtrigger's ``df``, which compares the old and the new ciphertext in a trigger."""

    lookup_name = "df"
    operator = "IS DISTINCT FROM"

    def __init__(self, lhs: Any, rhs: Any) -> None:
        __traceback_hide__ = True
        is_in_trigger = isinstance(rhs, Col) and rhs.alias in ("OLD", "NEW")
        if not (is_in_trigger and rhs.target == lhs.output_field):
            raise _unsupported(lhs.output_field, self.lookup_name)
        super().__init__(lhs, rhs)

    def as_sql(self, compiler: Any, connection: Any) -> Any:
        left, right = compiler.compile(self.lhs)[0], compiler.compile(self.rhs)[0]
        return f"{left} {self.operator} {right}", ()


class _Unchanged(_Changed):
    lookup_name = "ndf"
    operator = "IS NOT DISTINCT FROM"


class _NamedIndex(Transform):
    """The step ``last4`` in ``tax_id__last4__in``, which tells the lookup which index to use.

    The lookup belongs to the encrypted field and not to the index's own column, because Django's
    validation compares that column with stored tags.
    """

    def __init__(self, column: Any, *, index_name: str) -> None:
        super().__init__(column)
        self.index_name = index_name

    def get_lookup(self, lookup: str) -> Any:
        if lookup not in ("exact", "in"):
            self._refuse()
        return BlindExact if lookup == "exact" else BlindIn

    def get_transform(self, name: str) -> Any:
        self._refuse()

    def as_sql(self, *args: Any, **kwargs: Any) -> Any:
        self._refuse()

    as_mql = as_sql

    def _refuse(self) -> None:
        raise FieldError(
            f"{label_of(self.lhs.output_field)}__{self.index_name} is a blind index. It can be used"
            " only in a filter, with the lookups exact and in, and with values other than None."
        )


def lookups_of(field: Any) -> dict[str, type[Lookup[Any]] | None]:
    """Return the field's lookups. For the name of an index, None makes Django ask for a transform."""
    lookups: dict[str, type[Lookup[Any]] | None] = {"isnull": IsNull}
    if field.blind_index is not None:
        lookups |= {"exact": BlindExact, "in": BlindIn}
        if folds_case(field.blind_index.normalisers):
            lookups["iexact"] = BlindIExact
    return lookups | {name: None for name, index in field.blind_indexes.items() if index.is_named}


def lookup_for(field: Any, name: str) -> type[Lookup[Any]] | None:
    """Return the lookup class for an encrypted field, or raise ``FieldError`` if unsupported."""
    limited = {"exact": _ExactNone, "iexact": _IExactNone, "df": _Changed, "ndf": _Unchanged}
    lookups = {**limited, **lookups_of(field)}
    if name not in lookups:
        raise _unsupported(field, name)
    return lookups[name]


def transform_for(field: Any, name: str) -> Any:
    """Return the transform for a named index, None for a lookup, or raise ``FieldError``."""
    return None if lookup_for(field, name) else partial(_NamedIndex, index_name=name)


def _unsupported(field: Any, name: str) -> FieldError:
    advice = ""
    if not field.can_be_indexed:
        advice = " Compare the values in Python."
    elif name.endswith(("contains", "startswith", "endswith")):
        advice = (
            " To find a part of a value, use search_encrypted(), or a BlindIndexField with a part."
        )
    elif field.blind_index is None:
        advice = " To use exact and in, add a BlindIndexField without an index_name to the model."
    elif name == "iexact":
        advice = (
            " To use iexact, give the blind index a normaliser that folds case, such as casefold."
        )
    return FieldError(
        f"{label_of(field)} is encrypted and does not support the lookup {name!r}."
        f" Supported lookups: {', '.join(lookups_of(field))}.{advice}"
    )


def _placeholders(values: list[str]) -> str:
    return ", ".join(["%s"] * len(values))
