"""Tell apart different values to which a blind index's normalisers give the same tag.

``digits`` gives ``DE123`` and ``PT123`` one tag, and leaves nothing of "n/a" or "-". New values with
letters are refused, but a column can hold older ones. A lookup of such a value therefore decrypts
the values that have its tag. An empty value is recognised by the length of its token instead.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator
from typing import Any

from django.core.exceptions import ValidationError
from django.db import router
from django.db.models import CharField, ExpressionWrapper, Model, TextField
from django.db.models.lookups import In, Regex
from django.utils.translation import gettext

from django_outbox.encryption import crypto, normalisers
from django_outbox.encryption.exceptions import SearchRefused
from django_outbox.encryption.guards.queries import label_of, stored_text
from django_outbox.encryption.masking import Undecryptable, searched_values
from django_outbox.encryption.subjects import Erased
from django_outbox.foundation.orm.tables import all_rows

#: The maximum number of values that one lookup decrypts, besides one for each value that it has.
LIMIT = 1000

# Lookups.


class Searched:
    """The texts of one lookup, and what their tags do not say about them."""

    def __init__(self, index: Any, texts: Collection[str]) -> None:
        __traceback_hide__ = True
        self._index = index
        self._keys = set(map(self._key, texts))
        self._has_empty = "" in texts
        #: The normalised texts whose tag is not enough to recognise a match.
        self._doubtful = {part for part, distinction in self._keys if distinction}

    def is_meant(self, text: str) -> bool:
        """Return whether the lookup should find a stored text."""
        __traceback_hide__ = True
        part, distinction = self._key(text)
        # A number without letters also finds the older values that have some.
        return (part, distinction) in self._keys or (bool(part) and (part, "") in self._keys)

    def false_matches(self, column: Any, placeholders: list[str], using: str) -> Iterator[Any]:
        """Yield conditions for the values that have a tag of the texts, but are not meant.

        ``placeholders`` stand for the matches of a named index that have no tag yet.
        """
        __traceback_hide__ = True
        stored = ExpressionWrapper(column, TextField())
        if "" in self._doubtful and not self._has_empty:
            yield Regex(stored, crypto.EMPTY_PATTERN)
        if self._has_empty and "" not in self._doubtful and not self._index.is_named:
            hashes = "|".join(tag.partition(":")[2] for tag in self._index.tags("", using))
            yield Regex(
                stored, f"^[^:]+:({hashes})[^{crypto.BEFORE_NAMED}]*{crypto.FILLED_PATTERN}"
            )
        if self._doubtful and (tokens := self._other_tokens(placeholders, using)):
            yield In(stored, tokens)

    def verify(self, using: str) -> None:
        """Raise ``SearchRefused`` now if a lookup of the texts would raise it."""
        __traceback_hide__ = True
        if self._doubtful:
            self._other_tokens([], using)

    def _other_tokens(self, placeholders: list[str], using: str) -> list[str]:
        __traceback_hide__ = True
        index, field = self._index, self._index.source
        stored = stored_text(field)
        tags = list(placeholders)
        for part in self._doubtful:
            tags += index.tags_of_part(part, using)
        rows = all_rows(index.model, using).filter(**{f"{index.name}__in": tags})
        rows = rows.exclude(Regex(stored, crypto.EMPTY_PATTERN)).order_by()
        limit = LIMIT + len(self._keys)
        with searched_values():
            candidates = list(rows.values_list("pk", stored, field.name)[: limit + 1])
        if len(candidates) > limit:
            raise SearchRefused(
                f"more than {LIMIT:,} values have the same tag as the value to look up, because"
                ' the normalisers drop its characters. Use the normaliser "identifier", or store'
                ' None instead of a placeholder such as "-".',
                advice=gettext("This value cannot be searched for."),
                place=label_of(index),
            )
        tokens = []
        for pk, token, value in candidates:
            if isinstance(value, Undecryptable):
                raise unreadable_value(value, field, pk)
            if not isinstance(value, Erased) and not self.is_meant(field.index_text(value)):
                tokens.append(token)
        return tokens

    def _key(self, text: str) -> tuple[str, str]:
        __traceback_hide__ = True
        part = self._index.part_of(text)
        return part or "", _distinction(self._index, part, text)


def unreadable_value(value: Undecryptable, field: Any, pk: object) -> SearchRefused:
    """Return the error for a lookup or a search that cannot tell whether this value matches."""
    return SearchRefused(
        f"the value cannot be compared, so the result might be wrong. Reading it failed: {value.reason}",
        advice=gettext("The search is not possible, because a value cannot be decrypted."),
        place=label_of(field),
        pk=pk,
    )


def can_share(index: Any) -> bool:
    """Return whether the index compares whole texts, but drops some of their characters."""
    if index.part.kind != "whole" or not normalisers.drops_characters(index.normalisers):
        return False
    return isinstance(index.source, CharField | TextField)


def _distinction(index: Any, part: str | None, text: str) -> str:
    """Return the form in which to compare a text whose tag is not enough, or else ""."""
    __traceback_hide__ = True
    if part is None or not text:
        return ""
    if not part:
        return text.strip().casefold() or " "
    if normalisers.drops_letters(index.normalisers) and normalisers.has_letters(text):
        return normalisers.identifier(text)
    return ""


# Writing.


def index_dropping_letters(field: Any, value: object) -> Any:
    """Return a blind index of the field that would drop letters of the value, or None."""
    __traceback_hide__ = True
    if not isinstance(value, str):
        return None
    for index in field.blind_indexes.values():
        if normalisers.drops_letters(index.normalisers) and can_share(index):
            return index if normalisers.has_letters(value) else None
    return None


def refuse_new_letters(
    field: Any, value: Any, instance: Model | None, using: str | None = None
) -> None:
    """Raise ``ValidationError`` if a blind index would drop letters of a value that is not stored yet.

    The value must be stored in the row of ``instance``, or without an instance in any row.
    """
    __traceback_hide__ = True
    index = index_dropping_letters(field, value)
    # A history table records whatever its original has.
    if index is None or field.original_model is not None:
        return
    hints = {} if instance is None else {"instance": instance}
    using = using or router.db_for_write(field.model, **hints)
    rows = all_rows(field.model, using).order_by()
    if instance is not None:
        rows = rows.filter(pk=getattr(instance, field.model._meta.pk.attname))
    elif (has_same_tag := index.equal_to(value)) is not None:
        rows = rows.filter(has_same_tag)
    with searched_values():
        if value in rows.values_list(field.name, flat=True).iterator():
            return
    error = ValidationError(gettext("Enter a value without letters."), code="letters")
    error.add_note(
        f'{label_of(index)} has the normaliser "digits", which cannot tell values with different'
        ' letters apart. If the values can have letters, use "identifier" instead.'
    )
    raise error
