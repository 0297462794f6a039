"""Searching sealed values in the admin, and the page of the keys."""

from __future__ import annotations

from functools import reduce
from operator import or_
from typing import Any

from django.apps import apps
from django.contrib import admin
from django.core.exceptions import PermissionDenied
from django.db.models import Model, Q, QuerySet
from django.http import HttpRequest, HttpResponse
from django.template.response import TemplateResponse

from django_outbox.encryption.key_report import key_report
from django_outbox.encryption.models import KeyFingerprint
from django_outbox.encryption.normalisers import normalise
from django_outbox.encryption.queries import encrypted_field_at


class BlindSearchMixin:
    """Lets the admin's search box find rows by whole sealed values.

    ``blind_search_fields = ["tax_id"]``, beside ``search_fields``: rows match when one of these
    fields equals what was typed (as its blind index's normalisers see it), or when
    ``search_fields`` match. A field that cannot have such a value is not asked.
    """

    blind_search_fields: tuple[str, ...] | list[str] = ()

    def get_search_fields(self, request: Any) -> Any:
        """Django shows the search box only where something is searched."""
        return super().get_search_fields(request) or self.blind_search_fields  # type: ignore[misc]  # a mixin

    def get_search_results(
        self, request: Any, queryset: QuerySet[Any], search_term: str
    ) -> tuple[QuerySet[Any], bool]:
        """What ``search_fields`` find, and the rows with exactly this sealed value."""
        clear_fields = getattr(self, "search_fields", ())
        found, may_repeat = queryset.none(), False
        if clear_fields:
            found, may_repeat = super().get_search_results(request, queryset, search_term)  # type: ignore[misc]  # a mixin
        if not search_term:
            return (found if clear_fields else queryset), may_repeat
        sealed = [
            Q(**{name: search_term})
            for name in self.blind_search_fields
            if _can_match(queryset.model, name, search_term)
        ]
        if sealed:
            found |= queryset.filter(reduce(or_, sealed))
        return found, may_repeat


def _can_match(model: type[Model], name: str, term: str) -> bool:
    """Whether the term can be a value of the field, and its blind index leaves something of it.

    Nothing is left of a name by ``digits``: it would find the rows whose value is empty.
    """
    __traceback_hide__ = True
    field = encrypted_field_at(model, name)
    if field is None or field.blind_index is None:
        return True  # The query answers, or says what is missing.
    try:
        text = field.index_text(term)
    except (TypeError, ValueError):
        return False
    return normalise(text, field.blind_index.normalisers) != ""


class KeyFingerprintAdmin(admin.ModelAdmin):  # type: ignore[type-arg]  # generic in the stubs only
    """A report instead of a list. Permission: ``view_keyfingerprint``; no key and no value is shown.

    Counting reads every sealed value of every source, so it happens by a POST alone.
    """

    def get_urls(self) -> list[Any]:
        """The report, and nothing else: rows of this table are not for people."""
        name = f"{self.opts.app_label}_{self.opts.model_name}_changelist"
        path, *_ = [each for each in super().get_urls() if each.name == name]
        return [path]

    def changelist_view(
        self, request: HttpRequest, extra_context: dict[str, Any] | None = None
    ) -> HttpResponse:
        """What ``outbox_keys status`` tells; the counts where they were asked for."""
        if not self.has_view_permission(request):
            raise PermissionDenied
        is_counted = request.method == "POST"
        report = key_report(count=is_counted)
        request.current_app = self.admin_site.name
        context = {
            **self.admin_site.each_context(request),
            "opts": self.opts,
            "title": self.opts.verbose_name_plural,
            "rings": [(name, list(keys.items())) for name, keys in report.keys.items()],
            "values": [
                (source, using, counted)
                for source, by_database in report.values.items()
                for using, counted in by_database.items()
            ],
            "topic_keys": report.topic_keys,
            "exports": report.exports,
            "problems": report.problems,
            "is_counted": is_counted,
            **(extra_context or {}),
        }
        template = "admin/django_outbox_encryption/keyfingerprint/change_list.html"
        return TemplateResponse(request, template, context)

    def has_add_permission(self, request: HttpRequest) -> bool:
        """Fingerprints are recorded when a key is first used."""
        return False

    def has_change_permission(self, request: HttpRequest, obj: Any = None) -> bool:
        """Fingerprints never change."""
        return False

    def has_delete_permission(self, request: HttpRequest, obj: Any = None) -> bool:
        """Without its fingerprint a known key id could be reused for another key."""
        return False

    def has_view_permission(self, request: HttpRequest, obj: Any = None) -> bool:
        """Whoever has ``view_keyfingerprint``."""
        return request.user.has_perm(f"{self.opts.app_label}.view_{self.opts.model_name}")


def register(site: admin.AdminSite) -> None:
    """Register the page of the keys on a custom admin site. The default site has it already."""
    site.register(KeyFingerprint, KeyFingerprintAdmin)


if apps.is_installed("django_outbox.encryption"):
    # The mixin alone needs no app; the keys have a table.
    register(admin.site)
