"""Keep encrypted values out of the admin's log and notices, which have the ``str()`` of each edited object.

If that text depends on an encrypted field, also through a method or a relation, they get Django's
default name instead, such as ``Patient object (7)``. A notice waits in a cookie or the session, and
neither is encrypted. The admin's pages still show the real name.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from contextlib import suppress
from copy import copy
from typing import Any

from django.db.models import ForeignKey, Model
from django.utils.html import escape
from django.utils.safestring import SafeData, mark_safe

from django_outbox.encryption import compat
from django_outbox.encryption.fields import EncryptedField
from django_outbox.encryption.masking import StoredValue, hidden_values


def name_without_values(row: Model) -> str:
    """Return ``str(row)``, or raise ``ValueHidden`` if it reads an encrypted field."""
    __traceback_hide__ = True
    masked = _without_values(row)
    with hidden_values():
        return str(masked)


def _without_values(row: Model) -> Model:
    """Return a new instance, because the row may have cached a text or a decrypted related object."""
    __traceback_hide__ = True
    values = {}
    for field in row._meta.concrete_fields:
        if isinstance(field, EncryptedField):
            values[field.attname] = StoredValue("", field.seal_context)
        elif field.attname in vars(row):
            values[field.attname] = vars(row)[field.attname]
    masked = type(row).from_db(row._state.db, list(values), list(values.values()))
    for relation in row._meta.concrete_fields:
        # This saves a query, and the related row may have been deleted with this one.
        if isinstance(relation, ForeignKey) and (related := relation.get_cached_value(row, None)):
            relation.set_cached_value(masked, _without_values(related))
    return masked


def default_name(model: type[Model], pk: object = None) -> str:
    """Return the name that Django gives to an object whose model has no ``__str__``."""
    name = f"{model.__name__} object"
    return name if pk is None else f"{name} ({pk})"


class _Renamed:
    """Takes the place of a row in a log's functions, which read only its model, key and name."""

    def __init__(self, row: Model) -> None:
        self._meta = row._meta
        self.pk = row.pk

    def __str__(self) -> str:
        return default_name(self._meta.model, self.pk)


def to_log(row: Any) -> Any:
    """Return the row if its name is known to contain no encrypted value, and otherwise a ``_Renamed``."""
    __traceback_hide__ = True
    if not isinstance(row, Model):
        return row
    with suppress(Exception):  # Its name may also need an annotation, which may be decrypted.
        if name_without_values(row) == str(row):
            return row
    return _Renamed(row)


def _log_actions(
    original: Any, manager: Any, user_id: Any, queryset: Iterable[Any], *args: Any, **kwargs: Any
) -> Any:
    return original(manager, user_id, [to_log(row) for row in queryset], *args, **kwargs)


def _change_message(
    original: Any, admin: Any, request: Any, form: Any, formsets: Any, *args: Any, **kwargs: Any
) -> Any:
    if formsets is not None:  # The notice of a change list names no row.
        _hide_from_notices(request, getattr(form, "instance", None))
    copies = [copy(formset) for formset in formsets or ()]
    for each in copies:
        each.new_objects = [to_log(row) for row in each.new_objects]
        each.changed_objects = [(to_log(row), fields) for row, fields in each.changed_objects]
        each.deleted_objects = [to_log(row) for row in each.deleted_objects]
    return original(admin, request, form, copies, *args, **kwargs)


def _log_deletions(original: Any, admin: Any, request: Any, queryset: Any) -> Any:
    if isinstance(queryset, list) and len(queryset) == 1:  # The notice of an action names no row.
        _hide_from_notices(request, queryset[0])
    return original(admin, request, queryset)


def _hide_from_notices(request: Any, row: Any) -> None:
    """Remember the row's name if it is personal. Django builds the notice later, when the row may be gone."""
    __traceback_hide__ = True
    renamed = to_log(row)
    if request is not None and renamed is not row and str(row).strip():
        request.outbox_hidden_name = (str(row), str(renamed))


def _message_user(
    original: Any, admin: Any, request: Any, message: Any, *args: Any, **kwargs: Any
) -> Any:
    __traceback_hide__ = True
    if names := getattr(request, "outbox_hidden_name", None):
        message = _renamed_in(message, *names)
    return original(admin, request, message, *args, **kwargs)


def _renamed_in(message: Any, name: str, default: str) -> str:
    __traceback_hide__ = True
    is_html = isinstance(message, SafeData)
    if is_html:
        default = escape(default)
    spellings = {name, escape(name)}
    either = "|".join(map(re.escape, sorted(spellings, key=len, reverse=True)))
    # A short name may also occur in the address of its link.
    text, links = re.subn(rf"(?<=>)(?:{either})(?=</a>)", lambda _: default, str(message))
    if not links:
        text = re.sub(rf"(?<![A-Za-z0-9])(?:{either})(?![A-Za-z0-9])", lambda _: default, text)
    return mark_safe(text) if is_html else text  # noqa: S308 - it was safe, and the new name is escaped


def _patch_model_admin(module: Any) -> None:
    compat.wrap(module.ModelAdmin, "construct_change_message", _change_message)
    compat.wrap(module.ModelAdmin, "log_deletions", _log_deletions)
    compat.wrap(module.ModelAdmin, "message_user", _message_user)


def install() -> None:
    """Patch the places where the admin names objects for its log and notices, when the project imports them."""
    compat.when_imported(
        "django.contrib.admin.models",
        lambda module: compat.wrap(module.LogEntryManager, "log_actions", _log_actions),
    )
    compat.when_imported("django.contrib.admin.options", _patch_model_admin)
