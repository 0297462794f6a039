"""The admin page that shows the same report as ``outbox_keys status``."""

from __future__ import annotations

from collections import Counter
from typing import Any

from django.contrib import admin
from django.core.exceptions import PermissionDenied
from django.http import HttpRequest, HttpResponse
from django.template.response import TemplateResponse

from django_outbox.encryption.models import KeyFingerprint
from django_outbox.foundation.orm.tenancy import confined_tenant


class KeyFingerprintAdmin(admin.ModelAdmin):  # type: ignore[type-arg]  # generic in the stubs only
    """An admin page that reports on the keys. It never shows a key or a stored value.

    It requires the permission ``view_keyfingerprint``. Counting the values of each key reads every
    encrypted value, so the page counts only in response to a POST request.
    """

    def get_urls(self) -> list[Any]:
        """Return only the report's URL, because fingerprints have no detail or edit pages."""
        name = f"{self.opts.app_label}_{self.opts.model_name}_changelist"
        path, *_ = [each for each in super().get_urls() if each.name == name]
        return [path]

    def changelist_view(
        self, request: HttpRequest, extra_context: dict[str, Any] | None = None
    ) -> HttpResponse:
        """Render the key report. For a POST request, also count the values of each key."""
        # Every process imports this module, but only the page needs the report.
        from django_outbox.encryption.keys.report import key_report
        from django_outbox.encryption.scanning.inventory import in_this_project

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
            "pending_erasures": sorted(
                Counter(kid for each in report.pending_erasures for kid in each.waits_for).items()
            ),
            "problems": report.problems,
            "not_counted": in_this_project(report.not_counted),
            "is_counted": is_counted,
            **(extra_context or {}),
        }
        template = "admin/django_outbox_encryption/keyfingerprint/change_list.html"
        return TemplateResponse(request, template, context)

    def has_add_permission(self, request: HttpRequest) -> bool:
        """Return False, because a fingerprint is recorded automatically when a key is
        first used.
        """
        return False

    def has_change_permission(self, request: HttpRequest, obj: Any = None) -> bool:
        """Return False, because fingerprints must never change."""
        return False

    def has_delete_permission(self, request: HttpRequest, obj: Any = None) -> bool:
        """Return False, because deleting a fingerprint would let another key reuse its id."""
        return False

    def has_view_permission(self, request: HttpRequest, obj: Any = None) -> bool:
        """Return whether the user has the permission ``view_keyfingerprint``.

        The report covers all tenants, so it is refused to the users of a tenant, even to superusers.
        """
        if confined_tenant() is not None:
            return False
        return request.user.has_perm(f"{self.opts.app_label}.view_{self.opts.model_name}")


def register(site: admin.AdminSite) -> None:
    """Register the key status page on a custom admin site. The default site already has it.

    :param site: The admin site.
    """
    site.register(KeyFingerprint, KeyFingerprintAdmin)
