"""Refuse a client's request to sort by an encrypted field, or by the hashes of its blind index.

``order_by()`` raises ``FieldError`` for an encrypted field, which tells a developer about a mistake.
If the name comes from a query string, that would be a server error that any client can cause. The
admin, Django REST framework and django-filter therefore treat it as a bad request.

Those classes are patched, because a model field cannot declare that it is not sortable.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from django.core.exceptions import BadRequest, FieldError
from django.core.validators import EMPTY_VALUES
from django.db.models import F
from django.db.models.expressions import Col
from django.db.models.sql import Query
from django.utils.translation import gettext

from django_outbox.encryption import compat
from django_outbox.encryption.blind_index import BlindIndexField
from django_outbox.encryption.guards.queries import ciphertext_of


def orders_by_encrypted(queryset: Any, term: Any) -> bool:
    """Return whether ``queryset.order_by(term)`` would sort by an encrypted field or a blind index."""
    query = getattr(queryset, "query", None)
    if not isinstance(query, Query):
        return False
    if isinstance(term, str):
        term = F(term.lstrip("-+"))
    nodes = term.flatten() if hasattr(term, "flatten") else [term]
    return any(_is_encrypted(query, node) for node in nodes)


def _is_encrypted(query: Query, node: Any) -> bool:
    if isinstance(node, F):
        name = node.name  # type: ignore[attr-defined]  # missing in the stubs
        if name not in query.annotations:
            field = query.model and compat.field_at(query.model, name)
            return hasattr(field, "is_encrypted") or isinstance(field, BlindIndexField)
        node = query.annotations[name]
    elif not isinstance(node, Col | Query):
        return False
    if isinstance(node, Col) and isinstance(node.target, BlindIndexField):
        return True
    try:
        return ciphertext_of(node) is not None
    except FieldError:
        return True


def install() -> None:
    """Make the admin, DRF and django-filter refuse a request to sort by an encrypted field.

    Each of them is patched when the project imports it.
    """
    compat.when_imported("django.contrib.admin.views.main", _extend_admin)
    compat.when_imported("rest_framework.filters", _extend_rest_framework)
    compat.when_imported(
        "django_filters.filters",
        lambda module: compat.wrap(module.OrderingFilter, "filter", _filter),
    )


def _extend_admin(module: Any) -> None:
    def without_sorting_links(original: Any, changelist: Any, *args: Any, **kwargs: Any) -> None:
        original(changelist, *args, **kwargs)
        columns = changelist.list_display
        terms = map(changelist.get_ordering_field, columns)
        encrypted = [
            column
            for column, term in zip(columns, terms, strict=True)
            if orders_by_encrypted(changelist.root_queryset, term)
        ]
        if encrypted:
            sortable = columns if changelist.sortable_by is None else changelist.sortable_by
            changelist.sortable_by = [each for each in sortable if each not in encrypted]

    def get_ordering(original: Any, changelist: Any, request: Any, queryset: Any) -> Any:
        terms = original(changelist, request, queryset)
        if changelist.params.get(module.ORDER_VAR) and _has_encrypted(queryset, terms):
            raise module.IncorrectLookupParameters(_refusal())
        return terms

    compat.wrap(module.ChangeList, "__init__", without_sorting_links)
    compat.wrap(module.ChangeList, "get_ordering", get_ordering)


def _extend_rest_framework(module: Any) -> None:
    compat.wrap(module.OrderingFilter, "get_ordering", _api_ordering)
    compat.wrap(module.OrderingFilter, "get_template_context", _api_options)


def _api_ordering(original: Any, backend: Any, request: Any, queryset: Any, view: Any) -> Any:
    terms = original(backend, request, queryset, view)
    if request.query_params.get(backend.ordering_param) and _has_encrypted(queryset, terms or ()):
        raise _api_error(backend.ordering_param)
    return terms


def _api_options(original: Any, backend: Any, request: Any, queryset: Any, view: Any) -> Any:
    context = original(backend, request, queryset, view)
    context["options"] = [
        option for option in context["options"] if not orders_by_encrypted(queryset, option[0])
    ]
    return context


def _filter(original: Any, ordering_filter: Any, qs: Any, value: Any) -> Any:
    parameters = [each for each in value or () if each not in EMPTY_VALUES]
    if not _has_encrypted(qs, map(ordering_filter.get_ordering_value, parameters)):
        return original(ordering_filter, qs, value)
    request = getattr(getattr(ordering_filter, "parent", None), "request", None)
    if hasattr(request, "query_params"):
        raise _api_error(ordering_filter.field_name)
    raise BadRequest(_refusal())


def _has_encrypted(queryset: Any, terms: Iterable[Any]) -> bool:
    return any(orders_by_encrypted(queryset, term) for term in terms)


def _api_error(parameter: str) -> Exception:
    from rest_framework.exceptions import ValidationError  # The framework is optional.

    error: Exception = ValidationError({parameter: [_refusal()]}, code="encrypted")
    return error


def _refusal() -> str:
    return gettext("The list cannot be sorted by an encrypted field.")
