"""Keep this package's tables, and related models' plaintext, out of django-cacheops and django-cachalot.

A cached row would hide a pause, due work or an erasure. This module is here because the encryption app
also needs it when it is installed alone.
"""

from __future__ import annotations

from typing import Any

from django.conf import settings

from django_outbox.foundation.migrating import APPS


def exclude_from_query_caches() -> None:
    """Add this package's apps to the exclusions in the caches' settings.

    Call this before any app is ready, because the caches then read their settings.
    """
    if profiles := getattr(settings, "CACHEOPS", None):
        kept = {name: each for name, each in profiles.items() if name.split(".")[0] not in APPS}
        settings.CACHEOPS = kept | {f"{label}.*": None for label in APPS}
    if any(name.split(".")[0] == "cachalot" for name in settings.INSTALLED_APPS):
        excluded = getattr(settings, "CACHALOT_UNCACHABLE_APPS", ())
        settings.CACHALOT_UNCACHABLE_APPS = sorted({*excluded, *APPS})


def install() -> None:
    """Patch django-cacheops for encrypted fields, if and when the project imports it."""
    from django_outbox.encryption import compat  # A project without encryption does not load it.

    compat.when_imported("cacheops.query", _patch_cacheops)


def _patch_cacheops(module: Any) -> None:
    from django_outbox.encryption.other_packages.cached_queries import patch

    patch(module)
