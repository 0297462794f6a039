"""The admin pages for external calls, which are the requests made with ``once_outside``.

If the outcome of a call is unknown, an operator can record whether the call took effect. That page
is in idempotency/admin.py. The list is here, because every project registers it at start-up.
"""

from __future__ import annotations

from typing import Any, cast

from django.contrib import admin
from django.db.models import QuerySet
from django.http import HttpRequest, HttpResponse
from django.urls import NoReverseMatch, URLPattern, reverse
from django.utils.html import format_html
from django.utils.safestring import SafeString
from django.utils.translation import gettext_lazy as _

from django_outbox.admin.inbox import ByMessageId
from django_outbox.foundation.startup.lazy import on_use
from django_outbox.models import CallState, ExternalCall, ExternalCallQuerySet
lazy from django_outbox.idempotency.calls import idempotency_key, outcome_in

_resolve_page = on_use("idempotency.admin.resolve_page")


def keys_of(call: ExternalCall) -> list[str]:
    """Return the call's idempotency keys, oldest first. Each repeat by a forced replay has a new one."""
    return [idempotency_key(call.message_id, call.name, n) for n in range(call.repeats + 1)]


def outcome_of(call: ExternalCall) -> Any:
    """Return the call's decrypted outcome, or raise ``EncryptionError``. It may contain personal data."""
    __traceback_hide__ = True
    return outcome_in(call)


class CallStateFilter(admin.SimpleListFilter):
    """A filter by the state of an external call.

    By default it shows the calls whose outcome is unknown, because they need attention.
    """

    title = _("state")
    parameter_name = "state"

    def lookups(self, request: HttpRequest, model_admin: Any) -> list[tuple[str, Any]]:
        """Return a choice for each call state, and one for all calls."""
        return [*CallState.choices, ("all", _("all"))]

    def choices(self, changelist: Any) -> Any:
        """Return the filter's choices, with Django's default choice relabelled as "unresolved"."""
        first, *others = super().choices(changelist)
        return [{**first, "display": _("unresolved")}, *others]

    def queryset(self, request: HttpRequest, queryset: QuerySet[Any]) -> QuerySet[Any]:
        """Return the external calls in the selected state, by default those whose outcome is
        unknown.

        During a search, or if "all" is selected, the state is ignored.
        """
        if self.value() == "all" or request.GET.get("q"):
            return queryset
        if self.value() in CallState.values:
            return queryset.filter(state=self.value())
        return cast("ExternalCallQuerySet", queryset).unresolved()


class ExternalCallAdmin(ByMessageId[ExternalCall]):
    """The admin for calls to other systems.

    The values that the calls returned are not shown, because they may contain personal data.
    Viewing calls requires the ``view_externalcall`` permission, and recording an outcome requires
    ``resolve_externalcall``.
    """

    list_display = ("message_id", "consumer", "name", "state", "updated_at", "last_error")
    list_filter = (CallStateFilter,)
    lookups = frozenset({"state"})
    fields = (
        *("consumer", "name", "message", "idempotency_key", "state", "attempts", "last_error"),
        *("created_at", "updated_at", "lease_expires_at"),
    )
    readonly_fields = ("message", "idempotency_key")
    actions = ("resolve_selected",)
    change_form_template = "admin/django_outbox/externalcall/call.html"

    def get_urls(self) -> list[URLPattern]:
        """Return the URL of the page for recording outcomes, and then Django's."""
        return [self.extra_path("resolve/", _resolve_page, "resolve"), *super().get_urls()]

    def get_queryset(self, request: HttpRequest) -> QuerySet[ExternalCall]:
        """Return the external calls without loading their stored outcomes."""
        return super().get_queryset(request).defer("outcome")

    def get_ordering(self, request: HttpRequest) -> tuple[str, ...]:
        """Order by last update, newest first, or by descending id if the state filter is "all"."""
        return ("-id",) if request.GET.get("state") == "all" else ("-updated_at",)

    def change_view(
        self,
        request: HttpRequest,
        object_id: str,
        form_url: str = "",
        extra_context: dict[str, Any] | None = None,
    ) -> HttpResponse:
        """Show one call, with a button to record its outcome if the outcome is unknown."""
        calls = cast("ExternalCallQuerySet", self.get_queryset(request)).unresolved()
        is_unresolved = object_id.isdecimal() and calls.filter(pk=object_id).exists()
        context = {
            "is_unresolved": is_unresolved,
            "can_resolve": self.has_resolve_permission(request),
            **(extra_context or {}),
        }
        return super().change_view(request, object_id, form_url, context)

    def has_resolve_permission(self, request: HttpRequest) -> bool:
        """Return whether the user may record the outcome of an external call."""
        return self.may(request, "resolve")

    @admin.display(description=_("message"))
    def message(self, call: ExternalCall) -> SafeString | str:
        """Return the message id, as a link to the message if it is stored in this outbox."""
        from django_outbox.operations.messages.selection import every_message

        own = every_message().filter(message_id=call.original_id or call.message_id)
        found = own.values_list("pk", "topic").first()
        try:
            name = "admin:django_outbox_outboxmessage_change"
            address = found and reverse(name, args=found[:1], current_app=self.admin_site.name)
        except NoReverseMatch:  # a site without messages
            address = None
        if not found or not address:
            return str(call.message_id)
        return format_html('<a href="{}">{} {}</a>', address, found[1], call.message_id)

    @admin.display(description="Idempotency-Key")
    def idempotency_key(self, call: ExternalCall) -> str:
        """Return the idempotency key that identifies the call in the other system."""
        return keys_of(call)[-1]

    @admin.action(description=_("Record the outcome of selected calls…"), permissions=["resolve"])
    def resolve_selected(self, request: HttpRequest, queryset: Any) -> HttpResponse:
        """Show the page for recording the outcome of the selected external calls."""
        page: HttpResponse = _resolve_page(self, request, queryset)
        return page
