"""How the search boxes of the admin and of REST framework use blind indexes, and describe them."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from functools import reduce
from operator import and_, or_
from typing import Any, Final

from django.db import connections
from django.db.models import Model, Q, QuerySet
from django.db.models.constants import LOOKUP_SEP
from django.utils.translation import gettext as _

from django_outbox.encryption import shared_tags, untagged
from django_outbox.encryption.conf import encryption_settings
from django_outbox.encryption.exceptions import SearchRefused
from django_outbox.encryption.guards.queries import encrypted_field_at
from django_outbox.encryption.indexing.state import state_of
from django_outbox.encryption.search import TooManyRows, search_beside
from django_outbox.encryption.spelling import trim, words_of
from django_outbox.foundation.orm.databases import uses_sql

#: The most rows that are still decrypted after a blind index has found an identifier.
_FEW_ROWS: Final = 1000


class AnsweredByIndex(SearchRefused):
    """A blind index has found the text, and there are too many rows to decrypt other fields too."""


def encrypted_matches(
    queryset: QuerySet[Any],
    text: str,
    blind: Sequence[str],
    decrypted: Sequence[str],
    plain_search: Callable[[str], QuerySet[Any]] | None,
) -> tuple[QuerySet[Any], list[SearchRefused]]:
    """Return the rows that the encrypted fields help to find, and the refusals of other fields.

    A row matches if a blind index matches the whole text, or if each word matches some field.
    ``plain_search`` returns the rows whose unencrypted fields match one word. The caller adds the
    rows that match in those fields alone. ``AnsweredByIndex`` is only a notice for the user.
    """
    __traceback_hide__ = True
    words, refusals = words_of(text), []
    indexed = dict.fromkeys([text, trim(text), *words], Q())
    whole_texts = {text, trim(text), *(words if len(words) == 1 else ())}
    in_index, is_identifier = Q(), Q()
    for path in blind:
        try:
            of_path = {term: blind_condition(queryset, path, term) for term in indexed}
        except SearchRefused as error:
            refusals.append(error)
            continue
        indexed = {term: q | of_path[term] for term, q in indexed.items()}
        for term in whole_texts:
            in_index |= of_path[term]
            if _may_identify(index_at(queryset.model, path), term):
                is_identifier |= of_path[term]

    def word_search(word: str) -> QuerySet[Any]:
        __traceback_hide__ = True
        rows = queryset.filter(indexed[word]) if indexed[word] else queryset.none()
        return rows | plain_search(word) if plain_search else rows

    found = [queryset.filter(indexed[each]) for each in {text, trim(text)} if indexed[each]]
    conditions = [indexed[word] for word in words]
    if words != [text] and any(conditions):
        if plain_search is None:
            found += [queryset.filter(*conditions)] if all(conditions) else []
        elif uses_sql(connections[queryset.db]):
            # The operator & would repeat the queryset's joins, and so change its aggregates.
            either = [indexed[w] | Q(pk__in=plain_search(w).values("pk")) for w in words]
            found.append(queryset.filter(*either))
        else:  # Subqueries are slow on MongoDB.
            found.append(reduce(and_, map(word_search, words)))
    if decrypted:
        is_identified = _has_match(queryset, is_identifier)
        limit = min(_FEW_ROWS, encryption_settings().search_max_rows) if is_identified else None
        try:
            found.append(search_beside(queryset, decrypted, text, word_search, max_rows=limit))
        except TooManyRows as error:
            is_answered = is_identified or _has_match(queryset, in_index)
            refusals.append(
                _answered_by_index(queryset, decrypted, error) if is_answered else error
            )
        except SearchRefused as error:
            refusals.append(error)
    return reduce(or_, found, queryset.none()), refusals


def _may_identify(index: Any, term: str) -> bool:
    """Return whether a match would be a whole number or address, and not a word that a name may contain."""
    __traceback_hide__ = True
    is_whole = index is not None and index.part.kind == "whole"
    return is_whole and ("@" in term or any(map(str.isdigit, term)))


def _has_match(queryset: QuerySet[Any], condition: Q) -> bool:
    __traceback_hide__ = True
    return bool(condition) and queryset.filter(condition).exists()


def _answered_by_index(
    queryset: QuerySet[Any], decrypted: Sequence[str], error: TooManyRows
) -> AnsweredByIndex:
    names = (str(encrypted_field_at(queryset.model, path).verbose_name) for path in decrypted)
    advice = _(
        "The search has an exact match, so it skipped these fields: %(fields)s. To search them too,"
        " apply a filter."
    ) % {"fields": ", ".join(names)}
    return AnsweredByIndex(advice, advice=advice, place=error.place)


def index_at(model: type[Model], path: str) -> Any:
    """Return the blind index that answers a path such as ``tax_id`` or ``tax_id__last4``, or None."""
    field = encrypted_field_at(model, path)
    if field is None:
        return None
    path = LOOKUP_SEP + path.removesuffix("__exact").removesuffix("__iexact")
    for name, index in field.blind_indexes.items():
        if index.is_named and path.endswith(f"__{field.name}__{name}"):
            return index
    return field.blind_index if path.endswith(f"__{field.name}") else None


def blind_condition(queryset: QuerySet[Any], path: str, term: str) -> Q:
    """Return the filter that finds the term through the blind index at ``path``.

    The filter is empty if the term is not a possible value, or is empty after normalising. For
    example, the ``digits`` normaliser turns a person's name into an empty string, which would match
    every row whose value is empty.

    Raise ``SearchRefused`` now if the lookup would raise it when the query runs.
    """
    __traceback_hide__ = True
    index = index_at(queryset.model, path)
    if index is None:
        return Q(**{path: term})  # The query raises an error that explains the misconfiguration.
    term = index.typed(term)
    try:
        if index.is_named:
            can_match = bool(index.parts_searched(term))
        else:
            can_match = bool(index.part_of(index.source.index_text(term)))
    except TypeError, ValueError:
        can_match = False
    if can_match:
        state = state_of(index.source, queryset.db)
        state.verify(index)
        untagged.count(index, queryset.db, may_be_null=state.may_lack_tags(index))
        if shared_tags.can_share(index):
            shared_tags.Searched(index, [term]).verify(queryset.db)
    return Q(**{path: term}) if can_match else Q()


def help_text(model: type[Model], blind: Iterable[str], decrypted: Iterable[str]) -> str:
    """Return a sentence that says what must be typed to find each encrypted field."""
    any_part = dict.fromkeys(filter(None, (encrypted_field_at(model, path) for path in decrypted)))
    ways = defaultdict[Any, list[str]](list)
    for index in filter(None, (index_at(model, path) for path in blind)):
        if index.source not in any_part:
            ways[index.source].append(index.describe_part())
    described = [_("%(field)s (any part)") % {"field": field.verbose_name} for field in any_part]
    described += [
        _("%(field)s (only %(ways)s)") % {"field": field.verbose_name, "ways": _(" or ").join(each)}
        for field, each in ways.items()
    ]
    return (
        _("Encrypted fields: %(fields)s.") % {"fields": ", ".join(described)} if described else ""
    )
