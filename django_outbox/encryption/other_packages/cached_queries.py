"""Keep django-cacheops from storing the encrypted fields that a query loads from related models.

It stores results after they are decrypted. The check E110 sees only which models are cached.
"""

from __future__ import annotations

from typing import Any

from django.db.models import QuerySet

from django_outbox.encryption import compat
from django_outbox.encryption.guards.queries import ciphertext_of


def patch(module: Any) -> None:
    """Patch the module ``cacheops.query``."""
    # When its app is ready, it copies the methods of the mixin to QuerySet.
    owner = QuerySet if hasattr(QuerySet, "_should_cache") else module.QuerySetMixin
    compat.wrap(owner, "_should_cache", _should_cache)


def _should_cache(original: Any, queryset: Any, operation: str) -> bool:
    if not original(queryset, operation):
        return False
    return operation not in ("get", "fetch") or not _loads_related_plaintext(queryset)


def _loads_related_plaintext(queryset: Any) -> bool:
    query = queryset.query
    if not (query.select_related or query.select or query.annotation_select):
        return False
    compiler = query.clone().get_compiler(queryset.db)
    compiler.setup_query()
    loaded = (ciphertext_of(expression) for expression, _sql, _alias in compiler.select)
    return any(each and each not in queryset.model._meta.concrete_fields for each in loaded)
