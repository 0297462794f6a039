"""Keep the encrypted values that a version of django-reversion lacks when a row is reverted to it.

The check E106 makes projects exclude these fields, and the package would reset them to their defaults.
"""

from __future__ import annotations

from typing import Any

from django_outbox.encryption import compat
from django_outbox.foundation.orm.tables import all_rows


def install() -> None:
    """Patch ``Version.revert()`` when the project imports it."""
    compat.when_imported("reversion.models", _patch)


def _patch(module: Any) -> None:
    compat.wrap(module.Version, "revert", _revert)


def _revert(original: Any, version: Any) -> Any:
    __traceback_hide__ = True
    row = compat.row_of_version(version)
    versioned = compat.versioned_fields(type(row))
    fields = [each for each in row._meta.local_concrete_fields if hasattr(each, "is_encrypted")]
    if missing := [each.attname for each in fields if each.name not in versioned]:
        current = all_rows(type(row), version.db).filter(pk=row.pk).first()
        if current is not None:
            for name in missing:
                setattr(row, name, getattr(current, name))
    return original(version)
