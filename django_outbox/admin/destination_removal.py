"""The page that removes a consumer or publisher which the code no longer declares."""

from __future__ import annotations

from time import monotonic
from typing import Any

from django import forms
from django.contrib import messages
from django.http import Http404, HttpRequest, HttpResponse
from django.utils.translation import gettext as _
from django.utils.translation import gettext_lazy

from django_outbox.admin.audit import audit_selection
from django_outbox.admin.choosing import ReasonForm
from django_outbox.admin.destinations import DestinationAdmin
from django_outbox.models import AuditOutcome
from django_outbox.operations.audit import Actor, audited
from django_outbox.operations.dead_letters.deliveries import queue_of
from django_outbox.operations.stored_consumers import (
    RemovalRefused,
    Stored,
    check_removal,
    compared,
    kept_text,
    remove,
    remove_patterns,
)

#: A removal starts no further chunk of deliveries after this many seconds.
_SECONDS = 5.0


class RemovalForm(ReasonForm):
    """The form that confirms the removal of a consumer or publisher from the ``Destination`` table.

    It asks for a reason, and whether unfinished and dead deliveries may be deleted too.
    """

    with_deliveries = forms.BooleanField(
        required=False,
        label=gettext_lazy("Also delete its open and dead deliveries"),
        help_text=gettext_lazy(
            "They will never be handled. This also deletes all discarded deliveries, so a replay can run"
            " their messages."
        ),
    )


class _OutOfTime(Exception):
    """Raised to interrupt the removal of a consumer when the request has used up its time."""


def removal_page(site: DestinationAdmin, request: HttpRequest, pk: int) -> HttpResponse:
    """Show the form for removing a consumer or publisher from the ``Destination`` table, and remove
    it on a valid POST.

    If the project still uses it, only the topic patterns that the code no longer declares are
    removed. If there are none, an error is shown.
    """
    site.require_permission(request, "delete")
    destination = site.get_queryset(request).filter(pk=pk).first()
    if destination is None:
        raise Http404
    stored = compared(destination)
    form_class = ReasonForm if stored.is_in_use else RemovalForm
    form = form_class(request.POST if request.method == "POST" else None)
    if form.is_valid():
        try:
            _remove(request, stored, form.cleaned_data)
        except RemovalRefused as error:
            site.message_user(request, str(error), messages.ERROR)
        except _OutOfTime:
            text = _("Not all deliveries have been deleted yet. Submit the form again.")
            site.message_user(request, text, messages.WARNING)
        else:
            if kept := _kept(stored):
                return site.redirect_with_message(request, kept)
            return site.redirect_with_message(request, _("Removed."), level=messages.SUCCESS)
    context = {
        "title": _("Remove patterns") if stored.is_in_use else _("Remove"),
        "subtitle": queue_of(destination),
        "stored": stored,
        "open": stored.deliveries.open().count(),
        "dead": stored.deliveries.dead().count(),
        "kept": _kept(stored),
        "form": form,
    }
    return site.respond(request, "remove.html", context)


def _kept(stored: Stored) -> str:
    number = 0 if stored.is_in_use else stored.standing_discards().count()
    return kept_text(number) if number else ""


def _remove(request: HttpRequest, stored: Stored, given: dict[str, Any]) -> None:
    name, patterns = queue_of(stored.destination), stored.undeclared_patterns
    by, reason = Actor.of_request(request), given["reason"]
    if stored.is_in_use and patterns:
        which = f"{name}: {', '.join(patterns)}"
        with audited("consumers.remove_patterns", which, by=by, reason=reason) as entry:
            audit_selection(request, which, _("Patterns removed"), given["reason"])
            remove_patterns(stored, patterns)
            entry.count = len(patterns)
        return
    with_deliveries, ends = given.get("with_deliveries", False), monotonic() + _SECONDS

    def stop_in_time(deleted: int) -> None:
        entry.count = deleted
        if monotonic() > ends:
            entry.outcome = AuditOutcome.PARTIAL
            raise _OutOfTime

    check_removal(stored, with_deliveries=with_deliveries)
    with audited("consumers.remove", name, by=by, reason=reason) as entry:
        audit_selection(request, name, _("Removed"), given["reason"])
        entry.count = remove(stored, with_deliveries=with_deliveries, progress=stop_in_time)
