"""The admin pages for external calls, which are the requests made with ``once_outside``.

If the outcome of a call is unknown, an operator can record whether the call took effect.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, cast

from django import forms
from django.contrib import admin, messages
from django.core.exceptions import PermissionDenied
from django.db.models import QuerySet
from django.http import HttpRequest, HttpResponse, HttpResponseRedirect
from django.urls import NoReverseMatch, reverse
from django.utils.html import format_html
from django.utils.safestring import SafeString
from django.utils.translation import gettext, ngettext
from django.utils.translation import gettext_lazy as _

from django_outbox.admin.actions import ReasonForm, chosen_ids
from django_outbox.admin.audit import audit_rows, audit_selection
from django_outbox.admin.inbox import ByMessageId
from django_outbox.encryption.tenancy import confined_tenant
from django_outbox.exceptions import OutboxError
from django_outbox.idempotency.calls import idempotency_key, resolve
from django_outbox.models import CallState, ExternalCall, ExternalCallQuerySet
from django_outbox.operations.audit import Actor, audited
from django_outbox.operations.dead_letters.actions import shortfall
from django_outbox.operations.dead_letters.calls import requeue_for, resolution
from django_outbox.operations.messages.selection import every_message

if TYPE_CHECKING:
    from django.urls import URLPattern


#: The maximum number of external requests whose outcome an operator can record at once.
MOST = 500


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


class OutcomeField(forms.JSONField):
    """A form field for the JSON result of an external request. It may be left empty."""

    def prepare_value(self, value: Any) -> Any:
        """Display a missing value as an empty field instead of ``null``."""
        return "" if value is None else super().prepare_value(value)


class ResolveForm(ReasonForm):
    """A form that asks whether the external calls took effect and what value they returned."""

    field_order = ("effect", "outcome", "requeue", "reason")

    effect = forms.ChoiceField(
        label=_("Did the call take effect?"),
        choices=[
            ("yes", _("It took effect. The call will not be repeated.")),
            (
                "no",
                _(
                    "It had no effect. The call will be repeated when its message is delivered"
                    " again."
                ),
            ),
        ],
        widget=forms.RadioSelect,
    )
    outcome = OutcomeField(
        label=_("Outcome, if it took effect"),
        required=False,
        help_text=_(
            "The value that the call would have returned, as JSON, for example"
            ' {"id": "ch_17"}. The consumer receives this value when the message is'
            " delivered again. If you leave the field empty, the consumer receives None."
        ),
        widget=forms.Textarea(attrs={"rows": 3, "class": "vLargeTextField"}),
    )
    requeue = forms.BooleanField(
        label=_("Requeue the dead letter"),
        required=False,
        help_text=_(
            "If the consumer has dead-lettered the call's message, deliver it again so that the"
            " consumer can finish processing it."
        ),
    )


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

    def get_queryset(self, request: HttpRequest) -> QuerySet[ExternalCall]:
        """Return the external calls without loading their stored outcomes."""
        return super().get_queryset(request).defer("outcome")

    def get_ordering(self, request: HttpRequest) -> tuple[str, ...]:
        """Order by last update, newest first, or by descending id if the state filter is "all"."""
        return ("-id",) if request.GET.get("state") == "all" else ("-updated_at",)

    def get_urls(self) -> list[URLPattern]:
        """Return Django's URL patterns, preceded by the one for the page that resolves calls."""
        return [self.extra_path("resolve/", resolve_page, "resolve"), *super().get_urls()]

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
        found = (
            every_message().filter(message_id=call.message_id).values_list("pk", "topic").first()
        )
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
        return idempotency_key(call.message_id, call.name)

    @admin.action(description=_("Record the outcome of selected calls…"), permissions=["resolve"])
    def resolve_selected(self, request: HttpRequest, queryset: Any) -> HttpResponse:
        """Show the page for recording the outcome of the selected external calls."""
        return resolve_page(self, request, queryset)


def resolve_page(
    admin: ExternalCallAdmin, request: HttpRequest, chosen: ExternalCallQuerySet | None = None
) -> HttpResponse:
    """Show the form on which an operator records whether external calls took effect, or save it if
    it is valid.

    ``chosen`` is the selected calls. By default, their ids are read from the POST data. Only the
    first ``MOST`` calls whose outcome is unknown are resolved. A GET request is redirected to the
    list.
    """
    if request.method != "POST":
        return HttpResponseRedirect(admin.list_address())
    if not admin.has_resolve_permission(request):
        raise PermissionDenied
    if chosen is None:
        rows = cast("ExternalCallQuerySet", admin.get_queryset(request))
        chosen = rows.filter(pk__in=chosen_ids(request.POST))
    found = list(chosen.unresolved().order_by("pk")[: MOST + 1])
    calls = found[:MOST]
    if not calls:
        words = gettext("None of the selected calls has an unknown outcome.")
        admin.message_user(request, words, messages.WARNING)
        return HttpResponseRedirect(admin.list_address())
    form = ResolveForm(request.POST if "confirmed" in request.POST else None)
    if len(calls) > 1:
        del form.fields["outcome"]  # each has its own
    if not request.user.has_perm("django_outbox.requeue_outboxmessage"):
        del form.fields["requeue"]
    if not form.is_valid():
        keys = [(call, idempotency_key(call.message_id, call.name)) for call in calls]
        context = {"title": gettext("Did the call take effect?"), "calls": keys, "form": form}
        return admin.respond(request, "resolve.html", context | {"has_rest": len(found) > MOST})
    took_effect = form.cleaned_data["effect"] == "yes"
    reason, outcome = form.cleaned_data["reason"], form.cleaned_data.get("outcome")
    what = gettext("It took effect") if took_effect else gettext("It had no effect")
    logged = chosen.filter(pk__in=[call.pk for call in calls])
    which = ", ".join(f"{call.consumer}: {call.message_id}" for call in calls)
    with audited("calls.resolve", which, by=Actor.of_request(request), reason=reason) as entry:
        audit_rows(request, calls, what, reason)
        entry.count = number = resolve(
            logged, took_effect=took_effect, outcome=outcome, reason=reason
        )
        requeued = (
            _requeue(admin, request, calls, reason) if form.cleaned_data.get("requeue") else 0
        )
        entry.details = resolution(took_effect, requeued)
    words = ngettext(
        "%d call resolved. Now replay its message so that the consumer can finish processing it.",
        "%d calls resolved. Now replay their messages so that the consumers can finish"
        " processing them.",
        number,
    )
    if requeued:
        words = ngettext("%d call resolved.", "%d calls resolved.", number)
    admin.message_user(request, words % number, messages.SUCCESS)
    back = admin.page_address(calls[0].pk) if len(calls) == 1 else admin.list_address()
    return HttpResponseRedirect(back)


def _requeue(
    admin: ExternalCallAdmin, request: HttpRequest, calls: list[ExternalCall], reason: str
) -> int:
    """Requeue the dead-lettered messages of these external requests, and return how many were
    requeued.

    The user is told the result through Django's messages. After an ``OutboxError``, return 0.
    """
    which = ", ".join(f"{call.consumer}: {call.message_id}" for call in calls)
    audit_selection(request, which, gettext("Requeue"), reason)
    try:
        visits = requeue_for(calls, with_brokers=confined_tenant() is None)
    except OutboxError as error:
        admin.message_user(request, str(error), messages.ERROR)
        return 0
    for queue, visit in visits.items():
        if problem := shortfall(queue, visit):
            admin.message_user(request, problem, messages.ERROR)
        elif visit.seen < visit.total:
            words = gettext("Only the first %(number)d dead letters in %(queue)s were searched.")
            values = {"number": visit.seen, "queue": queue}
            admin.message_user(request, words % values, messages.WARNING)
    number = sum(visit.requeued for visit in visits.values())
    words = ngettext("%d dead letter requeued.", "%d dead letters requeued.", number)
    admin.message_user(request, words % number, messages.SUCCESS if number else messages.WARNING)
    return number
