"""The read-only admin for the audit log, which shows what operators have done."""

from __future__ import annotations

from typing import Any

from django.contrib import admin
from django.db.models import QuerySet
from django.http import HttpRequest
from django.utils.html import format_html
from django.utils.translation import gettext_lazy as _

from django_outbox.admin.base import ReadOnlyAdmin
from django_outbox.foundation.logs.text import shortened
from django_outbox.models import AuditEntry, AuditOutcome


class ActionFilter(admin.SimpleListFilter):
    """A list filter for the audit log by kind of action. Listing its choices needs no query."""

    title = _("action")
    parameter_name = "what"

    def lookups(self, request: HttpRequest, model_admin: Any) -> list[tuple[str, str]]:
        """Return each action's code and name."""
        from django_outbox.operations.audit import ACTION_LABELS

        return [(code, str(label)) for code, label in ACTION_LABELS.items()]

    def queryset(self, request: HttpRequest, queryset: QuerySet[Any]) -> QuerySet[Any]:
        """Return the audit log entries of the selected action, or all entries if none is selected."""
        if self.value() is None:
            return queryset
        from django_outbox.operations.audit import ACTION_LABELS

        is_known = self.value() in ACTION_LABELS
        return queryset.filter(action=self.value()) if is_known else queryset.none()


class AuditEntryAdmin(ReadOnlyAdmin[AuditEntry]):
    """The admin that lists the actions of all operators, newest first."""

    list_display = ("started_at", "who", "summary", "count", "result")
    list_filter = ("outcome", "origin", ActionFilter)
    lookups = frozenset({"outcome__exact", "origin__exact", "what"})
    ordering = ("-id",)
    fields = (
        *("what", "selection", "reason", "who", "user_id", "tenant", "started_at", "updated_at"),
        *("count", "skipped", "result", "details"),
    )
    readonly_fields = ("who", "what", "result")
    filters_by_tenant = True

    def get_queryset(self, request: HttpRequest) -> QuerySet[AuditEntry]:
        """Return the entries that the active tenant may see."""
        from django_outbox.operations.audit import entries

        return entries()

    def has_view_permission(self, request: HttpRequest, obj: AuditEntry | None = None) -> bool:
        """Return whether the user may view either the audit log or the outbox's messages."""
        return self.may(request, "view") or request.user.has_perm(
            "django_outbox.view_outboxmessage"
        )

    @admin.display(description=_("who"))
    def who(self, row: AuditEntry) -> str:
        """Return HTML with the operator's name and the action's origin, such as the admin or a
        command.
        """
        html = '{} <span class="outbox-note">({})</span>'
        return format_html(html, row.actor, row.get_origin_display())

    @admin.display(description=_("action"))
    def what(self, row: AuditEntry) -> str:
        """Return the translated name of the action."""
        from django_outbox.operations.audit import ACTION_LABELS

        return str(ACTION_LABELS.get(row.action, row.action))

    @admin.display(description=_("action"))
    def summary(self, row: AuditEntry) -> str:
        """Return HTML for one table cell that shows the action, what it was applied to, and the
        reason.
        """
        html = "<strong>{}</strong><div>{}</div><em>{}</em>"
        return format_html(html, self.what(row), shortened(row.selection, 200), row.reason)

    @admin.display(description=_("outcome"))
    def result(self, row: AuditEntry) -> str:
        """Return the outcome as a badge, with a link to the progress of an unfinished bulk action."""
        html = '<span class="outbox-state outbox-outcome-{}">{}</span>'
        badge = format_html(html, row.outcome, row.get_outcome_display())
        if row.outcome != AuditOutcome.UNFINISHED or not row.plan:
            return badge
        return format_html('{} <a href="{}">{}</a>', badge, row.plan["page"], _("Show progress"))
