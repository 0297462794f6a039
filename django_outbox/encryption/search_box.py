"""How the search boxes of the admin and of REST framework use blind indexes, and describe them."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable
from typing import Any

from django.db.models import Model, Q, QuerySet
from django.db.models.constants import LOOKUP_SEP
from django.utils.translation import gettext as _

from django_outbox.encryption import untagged
from django_outbox.encryption.guards.queries import encrypted_field_at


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
    try:
        if index.is_named:
            can_match = bool(index.parts_searched(term))
        else:
            can_match = bool(index.part_of(index.source.index_text(term)))
    except (TypeError, ValueError):
        can_match = False
    if can_match and index.is_named:
        untagged.count(index, queryset.db)
    return Q(**{path: term}) if can_match else Q()


def help_text(model: type[Model], blind: Iterable[str], decrypted: Iterable[str]) -> str:
    """Return a sentence that says what must be typed to find each encrypted field."""
    any_part = dict.fromkeys(filter(None, (encrypted_field_at(model, path) for path in decrypted)))
    ways = defaultdict[Any, list[str]](list)
    for index in filter(None, (index_at(model, path) for path in blind)):
        if index.source not in any_part:
            ways[index.source].append(_way(index))
    described = [_("%(field)s (any part)") % {"field": field.verbose_name} for field in any_part]
    described += [
        _("%(field)s (only %(ways)s)") % {"field": field.verbose_name, "ways": _(" or ").join(each)}
        for field, each in ways.items()
    ]
    return (
        _("Encrypted fields: %(fields)s.") % {"fields": ", ".join(described)} if described else ""
    )


def _way(index: Any) -> str:
    part = index.part
    is_digits = "digits@1" in index.normalisers
    ways = {
        "whole": _("the whole value"),
        "first": _("the first %(n)d digits") if is_digits else _("the first %(n)d characters"),
        "last": _("the last %(n)d digits") if is_digits else _("the last %(n)d characters"),
        "domain": _("the domain"),
        "year": _("the year"),
    }
    return ways[part.kind] % {"n": part.length} if part.kind in ways else str(index.verbose_name)
