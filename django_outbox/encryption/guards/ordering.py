"""Ignore a client's request to sort by an encrypted field.

``order_by()`` raises ``FieldError`` for an encrypted field, which tells a developer about a mistake.
If the name comes from a query string, that would be a server error that any client can cause. The
admin, Django REST framework and django-filter therefore skip the field and apply the other terms.

Those classes are patched, because a model field cannot declare that it is not sortable.
"""

from __future__ import annotations

from typing import Any

from django.core.exceptions import FieldError
from django.core.validators import EMPTY_VALUES
from django.db.models import F
from django.db.models.expressions import Col
from django.db.models.sql import Query

from django_outbox.encryption import compat
from django_outbox.encryption.guards.queries import ciphertext_of, encrypted_field_at


def orders_by_encrypted(queryset: Any, term: Any) -> bool:
    """Return whether ``queryset.order_by(term)`` would sort by an encrypted field."""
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
            return encrypted_field_at(query.model, name) is not None
        node = query.annotations[name]
    elif not isinstance(node, Col | Query):
        return False
    try:
        return ciphertext_of(node) is not None
    except FieldError:
        return True


def install() -> None:
    """Make the admin, DRF and django-filter ignore a request to sort by an encrypted field.

    Each of them is patched when the project imports it.
    """
    compat.when_imported(
        "django.contrib.admin.views.main",
        lambda module: compat.wrap(module.ChangeList, "get_ordering_field", _admin_ordering_field),
    )
    compat.when_imported(
        "rest_framework.filters",
        lambda module: compat.wrap(module.OrderingFilter, "get_valid_fields", _valid_fields),
    )
    compat.when_imported(
        "django_filters.filters",
        lambda module: compat.wrap(module.OrderingFilter, "filter", _filter),
    )


def _admin_ordering_field(original: Any, changelist: Any, field_name: Any) -> Any:
    term = original(changelist, field_name)
    return None if term and orders_by_encrypted(changelist.root_queryset, term) else term


def _valid_fields(original: Any, backend: Any, queryset: Any, *args: Any, **kwargs: Any) -> Any:
    fields = original(backend, queryset, *args, **kwargs)
    return [field for field in fields if not orders_by_encrypted(queryset, field[0])]


def _filter(original: Any, ordering_filter: Any, qs: Any, value: Any) -> Any:
    if value not in EMPTY_VALUES:
        value = [
            term
            for term in value
            if term not in EMPTY_VALUES
            and not orders_by_encrypted(qs, ordering_filter.get_ordering_value(term))
        ]
    return original(ordering_filter, qs, value)
