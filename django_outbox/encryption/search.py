"""Search encrypted fields for words and parts of words, by decrypting their values.

The text is compared in Python, so the database sees only the primary keys of the matches. A search
returns all matches or raises ``SearchRefused``.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from contextlib import closing
from functools import cache
from itertools import islice
from typing import Any

from django.core.exceptions import FieldError
from django.db.models import DateField, DecimalField, Model, QuerySet
from django.db.models.constants import LOOKUP_SEP
from django.utils.translation import gettext

from django_outbox.encryption.conf import encryption_settings
from django_outbox.encryption.exceptions import SearchRefused
from django_outbox.encryption.guards.queries import encrypted_field_at, label_of
from django_outbox.encryption.masking import Undecryptable, searched_values
from django_outbox.encryption.shared_tags import unreadable_value
from django_outbox.encryption.spelling import BETWEEN_VALUES, Word, fold, words_of
from django_outbox.encryption.untagged import log_unreadable

#: The number of rows whose plaintext is in memory at one time.
_BATCH = 2000
#: A row's primary key, its text, that text folded, and its dates and decimals.
_Row = tuple[Any, str, str, str]


class TooManyRows(SearchRefused):
    """More rows would have to be decrypted than the limit allows. A filter may help."""


class TooManyMatches(SearchRefused):
    """More rows match than the limit allows. A longer text may succeed."""


def search_encrypted[Rows: "QuerySet[Any, Any]"](
    queryset: Rows,
    fields: Sequence[str],
    text: str,
    *,
    max_rows: int | None = None,
    max_matches: int | None = None,
) -> Rows:
    """Return the rows in which every word of the text occurs in one of the encrypted fields.

    The search runs at once. It ignores case, accents, invisible characters and the separators in
    names and numbers. It skips erased values.

    These spellings find each other: ``Łukasz`` and ``Lukasz``, ``Strauß`` and ``Strauss``,
    ``O'Brien`` and ``OBrien``, ``Anne-Marie`` and ``Anne Marie``, Arabic and Persian forms, and
    hiragana and katakana. ``Annemarie`` does not find ``Anne Marie``, and ``+49 30`` does not find
    ``030``. The text is never logged or sent to the database.

    It does not transliterate ``Петр`` to ``Petr``. Punctuation counts in a word with ``@``, and in date
    and decimal fields.

    :param queryset: The rows to search. Apply your other filters first.
    :param fields: The names of encrypted fields, also across relations, such as ``customer__name``.
    :param text: The words, or parts of words, to find, separated by spaces or commas. Double quotes
        keep several words together. A blank text matches every row.
    :param max_rows: The most rows to decrypt. The default is the setting ``SEARCH_MAX_ROWS``.
    :param max_matches: The most rows to return. The default is the setting ``SEARCH_MAX_MATCHES``.
    :returns: The queryset, filtered by the primary keys of the matches.
    :raises SearchRefused: If there are more rows or more matches than the limits allow, or if a value
        cannot be decrypted. With ``"ON_ERROR": "sentinel"``, such a value is logged and skipped.
    :raises FieldError: If a name is not an encrypted field that can be searched.
    :raises TypeError: If the queryset is sliced, or combined as by ``union()``.
    """
    __traceback_hide__ = True
    return search_beside(queryset, fields, text, None, max_rows=max_rows, max_matches=max_matches)


def search_beside[Rows: "QuerySet[Any, Any]"](
    queryset: Rows,
    fields: Sequence[str],
    text: str,
    plain_search: Callable[[str], QuerySet[Any]] | None,
    *,
    max_rows: int | None = None,
    max_matches: int | None = None,
) -> Rows:
    """Search like ``search_encrypted()``, but let other fields match some of the words.

    ``plain_search`` returns the rows whose unencrypted fields or blind indexes match one word.
    """
    __traceback_hide__ = True
    if isinstance(queryset, type):
        raise TypeError(f"Pass a queryset, such as {queryset.__name__}.objects.all(), not a model.")
    if queryset.query.is_sliced or queryset.query.combinator:
        raise TypeError(
            "Cannot search a queryset that is sliced, or combined by union(), intersection() or"
            " difference(). Search first, and then slice or combine the results."
        )
    encrypted = searched_fields(queryset.model, fields)
    settings = encryption_settings()
    max_rows = _limit("max_rows", max_rows, settings.search_max_rows)
    max_matches = _limit("max_matches", max_matches, settings.search_max_matches)
    if not isinstance(text, str):
        raise TypeError(f"The text to search for must be a string, not {type(text).__name__}.")
    if not text.strip():
        return queryset.all()
    words = list(map(Word, words_of(text)))
    if not words:
        return queryset.none()
    place = ", ".join(map(label_of, encrypted))
    rows = queryset.order_by().prefetch_related(None).values_list("pk", *fields)
    if rows[max_rows:].exists():
        raise _too_many_rows(max_rows, place)

    @cache
    def plain_matches(word: str) -> set[Any]:
        __traceback_hide__ = True
        # With one word, the caller's own search already returns these rows.
        if plain_search is None or len(words) == 1:
            return set()
        return set(plain_search(word).order_by().values_list("pk", flat=True))

    matches, unreadable = set[Any](), Counter[Any]()
    stream: Any = rows.iterator(chunk_size=_BATCH)
    with searched_values(), closing(stream):
        while batch := list(islice(stream, _BATCH)):
            matches |= _matches(_texts(batch, encrypted, unreadable), words, plain_matches)
            if len(matches) > max_matches:
                raise _too_many_matches(max_matches, place)
    for field, number in unreadable.items():
        log_unreadable(field, number)
    return queryset.filter(pk__in=list(matches))


def searched_fields(model: type[Model], names: Sequence[str]) -> list[Any]:
    """Return the encrypted fields with these names, or raise ``FieldError`` if one is unsuitable."""
    if isinstance(names, str) or not names:
        raise FieldError(
            'The encrypted fields to search must be a list of names, such as ["name"].'
        )
    found = []
    for name in names:
        field = encrypted_field_at(model, name) if isinstance(name, str) else None
        if field is None or name.rpartition(LOOKUP_SEP)[2] != field.name:
            raise FieldError(
                f"{name!r} is not an encrypted field of {model._meta.label}. Name the field without"
                " a prefix or a lookup, and search unencrypted fields in the database."
            )
        if not field.can_be_indexed:
            raise FieldError(
                f"{label_of(field)} cannot be searched. Name only text, number and date fields."
            )
        found.append(field)
    return found


def _texts(batch: list[Any], fields: list[Any], unreadable: Counter[Any]) -> list[_Row]:
    """Return what is searched in each row, and count the unreadable values, if they may be skipped."""
    __traceback_hide__ = True
    pks, *columns = zip(*batch, strict=True)
    texts: list[Iterable[str]] = []
    figures: list[Iterable[str]] = []
    for field, column in zip(fields, columns, strict=True):
        kinds = set(map(type, column))
        if Undecryptable in kinds:
            places = [n for n, each in enumerate(column) if isinstance(each, Undecryptable)]
            if encryption_settings().on_error != "sentinel":
                raise unreadable_value(column[places[0]], field, pks[places[0]])
            unreadable[field] += len(places)
        # Their separators have a meaning: 2001 is not in 2020-01-05, and 1250 is not 12.50.
        group = figures if isinstance(field, DateField | DecimalField) else texts
        group.append(column if kinds == {str} else map(_as_text, column))
    joined = _joined(texts, len(pks))
    return list(zip(pks, joined, map(fold, joined), _joined(figures, len(pks)), strict=True))


def _joined(columns: list[Iterable[str]], length: int) -> list[str]:
    __traceback_hide__ = True
    return list(map(BETWEEN_VALUES.join, zip(*columns, strict=True))) or [""] * length


def _as_text(value: object) -> str:
    __traceback_hide__ = True
    return "" if value is None or isinstance(value, Undecryptable) else str(value)


def _matches(
    rows: list[_Row], words: list[Word], plain_matches: Callable[[str], set[Any]]
) -> set[Any]:
    __traceback_hide__ = True
    decrypted = set[_Row]()
    for word in words:
        found = {row for row in rows if word.is_in(row[1], row[2]) or word.folded in row[3]}
        decrypted |= found
        if others := plain_matches(word.typed):
            found.update(row for row in rows if row[0] in others)
        rows = list(found)
        if not rows:
            break
    # Rows that only their other fields match do not count towards the limit.
    return {row[0] for row in decrypted.intersection(rows)}


def _limit(name: str, given: int | None, default: int) -> int:
    if given is not None and not (type(given) is int and given > 0):
        raise ValueError(f"{name} must be a positive integer, or None to use the setting.")
    return given or default


def _too_many_rows(limit: int, place: str) -> SearchRefused:
    advice = gettext(
        "There are more than %(limit)s rows, too many to search for a part of an encrypted value."
        " Apply a filter first."
    ) % {"limit": f"{limit:,}"}
    hint = 'Developers can use a blind index, or raise OUTBOX_ENCRYPTION["SEARCH_MAX_ROWS"].'
    return TooManyRows(f"{advice} {hint}", advice=advice, place=place)


def _too_many_matches(limit: int, place: str) -> SearchRefused:
    advice = gettext(
        "More than %(limit)s rows match. Search for a longer text, or apply a filter first."
    ) % {"limit": f"{limit:,}"}
    hint = 'Developers can raise OUTBOX_ENCRYPTION["SEARCH_MAX_MATCHES"].'
    return TooManyMatches(f"{advice} {hint}", advice=advice, place=place)
