"""Search sealed values in the admin. Importing this module adds ``key_admin`` to the default site."""

from __future__ import annotations

from functools import reduce
from operator import or_
from typing import Any

from django.apps import apps
from django.contrib import admin
from django.db.models import Model, Q, QuerySet

from django_outbox.encryption.key_admin import register
from django_outbox.encryption.normalisers import normalise
from django_outbox.encryption.queries import encrypted_field_at


class BlindSearchMixin:
    """Lets the admin's search box find rows by whole sealed values.

    ``blind_search_fields = ["tax_id"]``, beside ``search_fields``: rows match when one of these
    fields equals what was typed (as its blind index's normalisers see it), or when
    ``search_fields`` match. A field that cannot have such a value is not asked.
    """

    blind_search_fields: tuple[str, ...] | list[str] = ()

    def get_search_fields(self, request: Any) -> Any:
        """Django shows the search box only where something is searched."""
        return super().get_search_fields(request) or self.blind_search_fields  # type: ignore[misc]  # a mixin

    def get_search_results(
        self, request: Any, queryset: QuerySet[Any], search_term: str
    ) -> tuple[QuerySet[Any], bool]:
        """What ``search_fields`` find, and the rows with exactly this sealed value."""
        clear_fields = getattr(self, "search_fields", ())
        found, may_repeat = queryset.none(), False
        if clear_fields:
            found, may_repeat = super().get_search_results(request, queryset, search_term)  # type: ignore[misc]  # a mixin
        if not search_term:
            return (found if clear_fields else queryset), may_repeat
        sealed = [
            Q(**{name: search_term})
            for name in self.blind_search_fields
            if _can_match(queryset.model, name, search_term)
        ]
        if sealed:
            found |= queryset.filter(reduce(or_, sealed))
        return found, may_repeat


def _can_match(model: type[Model], name: str, term: str) -> bool:
    """Whether the term can be a value of the field, and its blind index leaves something of it.

    Nothing is left of a name by ``digits``: it would find the rows whose value is empty.
    """
    __traceback_hide__ = True
    field = encrypted_field_at(model, name)
    if field is None or field.blind_index is None:
        return True  # The query answers, or says what is missing.
    try:
        text = field.index_text(term)
    except (TypeError, ValueError):
        return False
    return normalise(text, field.blind_index.normalisers) != ""


if apps.is_installed("django_outbox.encryption"):
    # The mixin alone needs no app; the keys have a table.
    register(admin.site)
