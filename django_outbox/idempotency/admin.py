"""The page on which an operator records whether external calls took effect."""

from __future__ import annotations

from typing import Any, cast

from django import forms
from django.contrib import messages
from django.core.exceptions import PermissionDenied
from django.http import HttpRequest, HttpResponse, HttpResponseRedirect
from django.utils.translation import gettext, ngettext
from django.utils.translation import gettext_lazy as _

from django_outbox.admin.audit import audit_rows, audit_selection
from django_outbox.admin.calls import ExternalCallAdmin
from django_outbox.admin.choosing import ReasonForm, chosen_ids
from django_outbox.exceptions import OutboxError
from django_outbox.foundation.orm.tenancy import confined_tenant
from django_outbox.idempotency.calls import idempotency_key, resolve
from django_outbox.idempotency.requeuing import requeue_for, resolution
from django_outbox.models import ExternalCall, ExternalCallQuerySet
from django_outbox.operations.audit import Actor, audited
from django_outbox.operations.dead_letters.actions import shortfall

#: The maximum number of external requests whose outcome an operator can record at once.
MOST = 500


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
        return admin.redirect_with_message(request, words)
    form = ResolveForm(request.POST if "confirmed" in request.POST else None)
    if len(calls) > 1:
        del form.fields["outcome"]  # each has its own
    if not request.user.has_perm("django_outbox.requeue_outboxmessage"):
        del form.fields["requeue"]
    if not form.is_valid():
        keys = [(call, idempotency_key(call.message_id, call.name, call.repeats)) for call in calls]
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
