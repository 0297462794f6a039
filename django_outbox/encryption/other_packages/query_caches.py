"""System checks for query caches, whose entries an erasure does not remove."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from django.apps import apps
from django.conf import settings
from django.core.checks import CheckMessage

from django_outbox.encryption import compat
from django_outbox.encryption.checks import finding
from django_outbox.encryption.fields import EncryptedField

_THEN = "Then clear the cache. See docs/howto/other-packages.md."


def check_query_caches(app_configs: Any = None, **kwargs: Any) -> list[CheckMessage]:
    """Report the decrypted values and keys that the installed query caches would keep."""
    found: list[CheckMessage] = []
    if apps.is_installed("cacheops") and getattr(settings, "CACHEOPS_ENABLED", True):
        found += _check_cacheops()
    if apps.is_installed("cachalot") and getattr(settings, "CACHALOT_ENABLED", True):
        found += _check_cachalot()
    return found


def _check_cacheops() -> Iterator[CheckMessage]:
    for model in filter(compat.is_cached_by_cacheops, apps.get_models()):
        meta = model._meta
        advice = f'Add "{meta.label_lower}": None to CACHEOPS.'
        names = [each.name for each in meta.concrete_fields if isinstance(each, EncryptedField)]
        if names:
            text = (
                f"django-cacheops stores these fields of {meta.label} in Redis in plaintext, and"
                f" still returns them after an erasure: {', '.join(names)}."
            )
            yield finding("E110", text, f"{advice} {_THEN}", model)


def _check_cachalot() -> Iterator[CheckMessage]:
    # It caches rows before they are decrypted. But a value is selected with its person's key.
    for model in filter(compat.is_cached_by_cachalot, apps.get_models()):
        fields = [each for each in model._meta.concrete_fields if isinstance(each, EncryptedField)]
        if any(each.subject and each.model is model for each in fields):
            advice = (
                f'Add "{model._meta.db_table}" to CACHALOT_UNCACHABLE_TABLES, which must also'
                ' contain "django_migrations".'
            )
            text = (
                f"django-cachalot stores the keys of persons with the rows of {model._meta.label}."
                " A copy that stays in the cache or in its snapshots can decrypt an erased person's"
                " values."
            )
            yield finding("E111", text, f"{advice} {_THEN}", model)
