"""Patch the audit packages, so that they neither store encrypted values nor lose them.

The names that they store for objects follow the rule of the admin's log: see ``encryption/admin_log.py``.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

from django_outbox.encryption import compat
from django_outbox.encryption.admin_log import to_log
from django_outbox.foundation.orm.tables import all_rows


def _as_text(original: Any, value: Any, *args: Any, **kwargs: Any) -> Any:
    __traceback_hide__ = True
    return original(to_log(value), *args, **kwargs)


def _log_create(original: Any, manager: Any, instance: Any, *args: Any, **kwargs: Any) -> Any:
    kwargs.setdefault("object_repr", str(to_log(instance)))
    return original(manager, instance, *args, **kwargs)


def _log_m2m_changes(
    original: Any, manager: Any, changed_queryset: Any, instance: Any, *args: Any, **kwargs: Any
) -> Any:
    kwargs.setdefault("object_repr", str(to_log(instance)))
    return original(manager, [to_log(row) for row in changed_queryset], instance, *args, **kwargs)


def _log_event(original: Any, event_type: Any, instance: Any, *args: Any, **kwargs: Any) -> Any:
    kwargs.setdefault("object_repr", str(to_log(instance)))
    return original(event_type, instance, *args, **kwargs)


def _revert(original: Any, version: Any) -> Any:
    """Keep the encrypted values that E106 has excluded. The package would reset them to their defaults."""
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


def _patch_reversion(module: Any) -> None:
    compat.wrap(module.Version, "revert", _revert)


def _patch_auditlog(module: Any) -> None:
    compat.wrap(module.LogEntryManager, "log_create", _log_create)
    compat.wrap(module.LogEntryManager, "log_m2m_changes", _log_m2m_changes)


def _patch_function(module: str, name: str, wrapper: Callable[..., Any]) -> None:
    compat.when_imported(module, partial(compat.wrap, name=name, wrapper=wrapper))


def install() -> None:
    """Patch each package when the project imports it."""
    compat.when_imported("auditlog.models", _patch_auditlog)
    _patch_function("auditlog.diff", "smart_str", _as_text)
    _patch_function("easyaudit.signals.crud_flows", "log_event", _log_event)
    _patch_function("easyaudit.utils", "smart_str", _as_text)
    _patch_function("reversion.revisions", "force_str", _as_text)
    compat.when_imported("reversion.models", _patch_reversion)
