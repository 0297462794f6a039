"""Show labels and refused searches in the admin's autocomplete widgets.

The view belongs to the admin site and each widget to another model's admin, so ``BlindSearchMixin``
cannot override either. The patches change nothing for models whose admin lacks the mixin.
"""

from __future__ import annotations

import json
from typing import Any

from django.contrib.admin.options import BaseModelAdmin
from django.contrib.admin.views.autocomplete import AutocompleteJsonView
from django.contrib.admin.widgets import AutocompleteMixin
from django.utils.translation import gettext as _

from django_outbox.encryption import compat
from django_outbox.encryption.exceptions import SearchRefused
from django_outbox.encryption.search import TooManyMatches


def install() -> None:
    """Patch the autocomplete view and the admin's form fields. Calling this again does nothing."""
    compat.wrap(AutocompleteJsonView, "get", _get)
    compat.wrap(AutocompleteJsonView, "serialize_result", _serialize_result)
    compat.wrap(BaseModelAdmin, "formfield_for_foreignkey", _formfield)
    compat.wrap(BaseModelAdmin, "formfield_for_manytomany", _formfield)


def _get(original: Any, view: Any, request: Any, *args: Any, **kwargs: Any) -> Any:
    __traceback_hide__ = True
    refusals: list[SearchRefused] = []
    request.outbox_refusals = refusals  # BlindSearchMixin adds to this list.
    response = original(view, request, *args, **kwargs)
    if refusals and request.GET.get("page", "1") == "1":
        data = json.loads(response.content)
        # A notice has no id, because Select2 hides an entry whose id is empty.
        data["results"][:0] = [{"text": _notice(each), "disabled": True} for each in refusals]
        response.content = json.dumps(data)
    return response


def _notice(refusal: SearchRefused) -> str:
    if isinstance(refusal, TooManyMatches):
        return _("Too many matches. Keep typing.")
    return _("The results are incomplete. Not searched: %s") % refusal.place


def _serialize_result(original: Any, view: Any, obj: Any, to_field_name: str) -> Any:
    __traceback_hide__ = True
    result = original(view, obj, to_field_name)
    if label := _label_method(getattr(view, "model_admin", None)):
        result["text"] = str(label(obj))
    return result


def _formfield(original: Any, admin: Any, db_field: Any, request: Any, **kwargs: Any) -> Any:
    """Label the rows that are already selected, if the user could also find them in the widget."""
    field = original(admin, db_field, request, **kwargs)
    widget = getattr(field, "widget", None)
    model = db_field.related_model
    if isinstance(widget, AutocompleteMixin) and admin.admin_site.is_registered(model):
        related = admin.admin_site.get_model_admin(model)
        label = _label_method(related)
        if label and related.has_view_permission(request):
            field.label_from_instance = label
    return field


def _label_method(admin: Any) -> Any:
    has_mixin = hasattr(admin, "decrypt_search_fields")
    return getattr(admin, "get_autocomplete_label", None) if has_mixin else None
