"""Search encrypted fields and erase persons in the admin.

Importing this module also registers the key status page on the default admin site.
"""

from __future__ import annotations

from functools import reduce
from operator import or_
from typing import Any

from django.apps import apps
from django.contrib import admin
from django.db.models import Model, Q, QuerySet

from django_outbox.encryption.erasure.admin import EraseMixin
from django_outbox.encryption.guards.queries import encrypted_field_at
from django_outbox.encryption.keys.admin import register
from django_outbox.encryption.normalisers import normalise

__all__ = ["BlindSearchMixin", "EraseMixin", "register"]


class _NoPlaintextFields(tuple[str, ...]):
    """An empty ``search_fields`` that is true, as Django's check of ``autocomplete_fields`` demands."""

    def __bool__(self) -> bool:
        return True


class BlindSearchMixin:
    """A ``ModelAdmin`` mixin that lets the search box find exact values of encrypted fields.

    List the fields in ``blind_search_fields``, for example ``["tax_id"]``. A row matches if one of
    these fields equals the search term after normalising, or if ``search_fields`` match. A field is
    skipped if the search term is not a possible value for it.

    Other admins can name the model in ``autocomplete_fields`` even if it has no ``search_fields``.
    """

    blind_search_fields: tuple[str, ...] | list[str] = ()

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        if self.blind_search_fields and not getattr(self, "search_fields", ()):
            vars(self)["search_fields"] = _NoPlaintextFields()

    def get_search_fields(self, request: Any) -> Any:
        """Return the searched fields. Django hides the search box if there are none."""
        fields = super().get_search_fields(request)  # type: ignore[misc]  # a mixin
        is_empty = not fields or isinstance(fields, _NoPlaintextFields)
        return self.blind_search_fields if is_empty else fields

    def get_search_results(
        self, request: Any, queryset: QuerySet[Any], search_term: str
    ) -> tuple[QuerySet[Any], bool]:
        """Return the rows that match ``search_fields`` or have exactly this encrypted value."""
        clear_fields = list(getattr(self, "search_fields", None) or ())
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
    """Return whether it makes sense to search this encrypted field for the admin's search term.

    It does not if the term is not a valid value for the field, or is empty after normalising.

    For example, the ``digits`` normaliser turns a person's name into an empty string, which would
    match every row whose value is empty.
    """
    __traceback_hide__ = True
    field = encrypted_field_at(model, name)
    if field is None or field.blind_index is None:
        return True  # The query raises an error that explains the misconfiguration.
    try:
        text = field.index_text(term)
    except (TypeError, ValueError):
        return False
    return normalise(text, field.blind_index.normalisers) != ""


if apps.is_installed("django_outbox.encryption"):
    # The mixin works without the app, but the key status page needs the app's table.
    register(admin.site)
