"""The filter backend that lets Django REST framework search encrypted fields."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

from django.db.models import Q, QuerySet
from rest_framework.exceptions import ValidationError
from rest_framework.filters import SearchFilter

from django_outbox.encryption.search_box import AnsweredByIndex, encrypted_matches

__all__ = ["EncryptedSearchFilter"]


class EncryptedSearchFilter(SearchFilter):  # type: ignore[misc]  # the framework has no types
    """A ``SearchFilter`` that also uses the view's ``blind_search_fields`` and ``decrypt_search_fields``.

    The two attributes mean the same as in ``BlindSearchMixin``. List this backend after the other
    filters, so that it decrypts fewer rows. A refused search is answered with the status 400 and the
    code ``search_refused``. If a blind index has a match and the other fields were not decrypted, the
    response has the header ``X-Search-Incomplete: true``.
    """

    def filter_queryset(self, request: Any, queryset: QuerySet[Any], view: Any) -> Any:
        """Return the rows that match the search parameter in one of the view's fields."""
        __traceback_hide__ = True
        blind, decrypted = _encrypted_fields(view)
        found = super().filter_queryset(request, queryset, view)
        if not (self.get_search_terms(request) and (blind or decrypted)):
            return found
        text = request.query_params[self.search_param]
        plain = self.get_search_fields(view, request)

        def plain_search(word: str) -> QuerySet[Any]:
            __traceback_hide__ = True
            lookups = [self.construct_search(str(name), queryset) for name in plain]
            return queryset.filter(Q(**dict.fromkeys(lookups, word), _connector=Q.OR))

        rows, refusals = encrypted_matches(
            queryset, text, blind, decrypted, plain_search if plain else None
        )
        for refusal in refusals:
            if not isinstance(refusal, AnsweredByIndex):
                raise ValidationError({self.search_param: [refusal.advice]}, "search_refused")
            getattr(view, "headers", {})["X-Search-Incomplete"] = "true"
        if self.must_call_distinct(queryset, blind):
            rows = queryset.filter(pk__in=rows.values("pk"))
        return found | rows if plain else rows

    def to_html(self, request: Any, queryset: QuerySet[Any], view: Any) -> Any:
        """Return the search form of the browsable API, even if only encrypted fields are searched."""
        if any(_encrypted_fields(view)):
            view = SimpleNamespace(search_fields=True)
        return super().to_html(request, queryset, view)


def _encrypted_fields(view: Any) -> tuple[Any, Any]:
    return getattr(view, "blind_search_fields", ()), getattr(view, "decrypt_search_fields", ())
