"""Search encrypted fields and erase persons in the admin.

Importing this module also registers the key status page on the default admin site. Django imports it
in every process, so the code behind each mixin is imported only if a project uses the mixin.
"""

from __future__ import annotations

from typing import Any

from django.apps import apps
from django.contrib import admin, messages
from django.contrib.admin.utils import lookup_spawns_duplicates
from django.core.exceptions import BadRequest
from django.db.models import QuerySet
from django.utils.translation import gettext as _

from django_outbox.encryption.exceptions import SearchRefused
from django_outbox.encryption.keys.admin import register
lazy from django_outbox.encryption.erasure.admin import EraseMixin

__all__ = ["BlindSearchMixin", "EraseMixin", "register"]


class _NoPlaintextFields(tuple[str, ...]):
    """An empty ``search_fields`` that is true, as Django's check of ``autocomplete_fields`` demands."""

    def __bool__(self) -> bool:
        return True


class BlindSearchMixin:
    """A ``ModelAdmin`` mixin that lets the search box find values of encrypted fields.

    A row is found if each word matches one of ``search_fields``, ``blind_search_fields`` and
    ``decrypt_search_fields``, or if the whole search term matches one of ``blind_search_fields``.
    Unless you set ``search_help_text``, a text below the box says what matches each encrypted field.

    Other admins can name the model in ``autocomplete_fields`` even if it has no ``search_fields``.
    Define ``get_autocomplete_label(self, obj)`` to give their widgets another text than ``str(obj)``.
    That text is not written to the admin's log, so it may include encrypted fields.

    Double quotes keep a value with spaces together. The list's filters are applied first, so
    choosing one can make a refused search possible. Facet counts repeat the search for each filter,
    and leave out its matches if it is refused.
    """

    #: The blind indexes to search, such as ``["tax_id", "tax_id__last4"]``. A word or the whole
    #: term must equal the value or its part. An index is skipped if that is not a possible value.
    blind_search_fields: tuple[str, ...] | list[str] = ()
    #: The encrypted fields that are decrypted to find words and parts of words, such as ``["name"]``.
    decrypt_search_fields: tuple[str, ...] | list[str] = ()

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        from django_outbox.encryption import autocomplete

        super().__init__(*args, **kwargs)
        autocomplete.install()
        if self._encrypted_search_fields() and not getattr(self, "search_fields", ()):
            vars(self)["search_fields"] = _NoPlaintextFields()

    def _encrypted_search_fields(self) -> list[str]:
        return [*self.blind_search_fields, *self.decrypt_search_fields]

    def get_search_fields(self, request: Any) -> Any:
        """Return the searched fields. Django hides the search box if there are none."""
        fields = super().get_search_fields(request)  # type: ignore[misc]  # a mixin
        is_empty = not fields or isinstance(fields, _NoPlaintextFields)
        return self._encrypted_search_fields() if is_empty else fields

    def get_changelist_instance(self, request: Any) -> Any:
        """Return the change list, with a help text that says how encrypted fields are matched."""
        from django_outbox.encryption.search_box import help_text

        changelist = super().get_changelist_instance(request)  # type: ignore[misc]  # a mixin
        if changelist.search_help_text is None:
            changelist.search_help_text = help_text(
                changelist.model, self.blind_search_fields, self.decrypt_search_fields
            )
        return changelist

    def get_search_results(
        self, request: Any, queryset: QuerySet[Any], search_term: str
    ) -> tuple[QuerySet[Any], bool]:
        """Return the rows that match the search term, and warn if a field could not be searched."""
        __traceback_hide__ = True
        from django_outbox.encryption.search_box import encrypted_matches

        search = super().get_search_results  # type: ignore[misc]  # a mixin
        has_plain = bool(list(getattr(self, "search_fields", None) or ()))
        found, may_repeat = queryset.none(), False
        if has_plain:
            found, may_repeat = search(request, queryset, search_term)
        if not search_term:
            return (found if has_plain else queryset), may_repeat

        def plain_search(word: str) -> Any:
            __traceback_hide__ = True
            return search(request, queryset, f'"{word}"' if " " in word else word)[0]

        blind, decrypted = self.blind_search_fields, self.decrypt_search_fields
        rows, refusals = encrypted_matches(
            queryset, search_term, blind, decrypted, plain_search if has_plain else None
        )
        found |= rows
        may_repeat |= any(lookup_spawns_duplicates(queryset.model._meta, path) for path in blind)
        _report(request, refusals)
        return found, may_repeat


def _report(request: Any, refusals: list[SearchRefused]) -> None:
    """Tell the user which fields were not searched."""
    from django_outbox.encryption.search_box import AnsweredByIndex

    if hasattr(request, "outbox_refusals"):  # Django's autocomplete view lists them as notices.
        request.outbox_refusals.extend(refusals)
        return
    if (
        refusals
        and getattr(getattr(request, "resolver_match", None), "url_name", None) == "autocomplete"
    ):
        for each in refusals:
            if not isinstance(each, AnsweredByIndex):
                raise BadRequest(str(each))  # A project's own view would not show a warning.
        return
    # Facet counts repeat the search without one filter, after the page has shown its messages.
    if request is not None and not getattr(request, "outbox_has_searched", False):
        request.outbox_has_searched = True
        for each in refusals:
            if isinstance(each, AnsweredByIndex):
                messages.info(request, each.advice, fail_silently=True)
            else:
                messages.warning(request, _("The results are incomplete. Not searched: %s") % each)


if apps.is_installed("django_outbox.encryption"):
    # The mixin works without the app, but the key status page needs the app's table.
    register(admin.site)
