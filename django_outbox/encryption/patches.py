"""Patch Django and other packages, but only for the features that the project uses.

docs/reference/patches.md lists the patches, and docs/decisions/encryption.md says why no
public hook can replace them.
"""

from __future__ import annotations

from functools import cache
from importlib import import_module
from typing import Final, Literal

Feature = Literal["fields", "blind indexes", "events with a subject"]

#: The modules of this app whose ``install()`` each feature needs.
_MODULES: Final[dict[Feature, tuple[str, ...]]] = {
    "fields": (
        "admin_log",
        "autodetector",
        "guards.statements",
        "guards.overwrites",
        "guards.upserts",
        "guards.ordering",
        "xml_serializer",
        "rest_framework",
        "other_packages.audits",
        "other_packages.field_maps",
        "query_caches",
    ),
    "blind indexes": ("guards.uniqueness", "indexing.writing", "column_comments"),
    # A serializer may be given an erased value.
    "events with a subject": ("rest_framework", "erased"),
}

_used: set[Feature] = set()
_is_app_ready = False


def use(feature: Feature) -> None:
    """Install the feature's patches now, or as soon as the app is ready.

    A feature can also appear later, for example in an old migration.
    """
    _used.add(feature)
    if _is_app_ready:
        for module in _MODULES[feature]:
            _install(module)


def install_used() -> None:
    """Install the patches of the features that the models have used. The app calls this once."""
    global _is_app_ready
    _is_app_ready = True
    for feature in sorted(_used):
        use(feature)


@cache
def _install(module: str) -> None:
    import_module(f"django_outbox.encryption.{module}").install()
