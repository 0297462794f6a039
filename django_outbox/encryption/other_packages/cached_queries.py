"""Keep django-cacheops from storing the encrypted fields that a query loads from related models.

It stores results after they are decrypted. The check E110 sees only which models are cached.
"""

from __future__ import annotations

from typing import Any

from django.db.models import Model, QuerySet

from django_outbox.encryption import compat
from django_outbox.encryption.guards.queries import ciphertext_of


def patch(module: Any) -> None:
    """Patch the module ``cacheops.query``."""
    # When its app is ready, it copies the methods of the mixin to QuerySet.
    owner = QuerySet if hasattr(QuerySet, "_should_cache") else module.QuerySetMixin
    compat.wrap(owner, "_should_cache", _should_cache)
    compat.wrap(owner, "_cache_results", _cache_results)


def _cache_results(original: Any, queryset: Any, key: str, results: Any) -> None:
    # With cache_on_save, a saved instance is pickled together with the relatives that it has loaded.
    rows = [each for each in results if isinstance(each, Model)]
    if not _hold_plaintext([it for row in rows for it in compat.loaded_relatives(row)]):
        original(queryset, key, results)


def _should_cache(original: Any, queryset: Any, operation: str) -> bool:
    if not original(queryset, operation):
        return False
    return operation not in ("get", "fetch") or not _loads_related_plaintext(queryset)


def _loads_related_plaintext(queryset: Any) -> bool:
    # A reverse manager gives each row its parent, which is pickled with it.
    if _hold_plaintext(compat.known_parents(queryset)):
        return True
    query = queryset.query
    if not (query.select_related or query.select or query.annotation_select):
        return False
    compiler = query.clone().get_compiler(queryset.db)
    compiler.setup_query()
    loaded = (ciphertext_of(expression) for expression, _sql, _alias in compiler.select)
    return any(each and each not in queryset.model._meta.concrete_fields for each in loaded)


def _hold_plaintext(instances: list[Any]) -> bool:
    """Return whether one of these instances, or one of their relatives, has loaded an encrypted field."""
    seen = set()
    while instances:
        instance = instances.pop()
        if isinstance(instance, Model) and id(instance) not in seen:
            seen.add(id(instance))
            fields = instance._meta.concrete_fields
            encrypted = {field.attname for field in fields if hasattr(field, "is_encrypted")}
            if encrypted and encrypted - instance.get_deferred_fields():
                return True
            instances += compat.loaded_relatives(instance)
    return False
