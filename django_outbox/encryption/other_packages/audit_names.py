"""Keep encrypted values out of the names that audit packages store for objects and their relations.

The rule is that of the admin's log: see ``encryption/admin_log.py``.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

from django_outbox.encryption import compat
from django_outbox.encryption.admin_log import to_log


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


def _patch_auditlog(module: Any) -> None:
    compat.wrap(module.LogEntryManager, "log_create", _log_create)
    compat.wrap(module.LogEntryManager, "log_m2m_changes", _log_m2m_changes)


def _patch_function(module: str, name: str, wrapper: Callable[..., Any]) -> None:
    compat.when_imported(module, partial(compat.wrap, name=name, wrapper=wrapper))


def install() -> None:
    """Patch the places where the packages name an object, when the project imports them."""
    compat.when_imported("auditlog.models", _patch_auditlog)
    _patch_function("auditlog.diff", "smart_str", _as_text)
    _patch_function("easyaudit.signals.crud_flows", "log_event", _log_event)
    _patch_function("easyaudit.utils", "smart_str", _as_text)
    _patch_function("reversion.revisions", "force_str", _as_text)
