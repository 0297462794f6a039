"""The page on which an operator dismisses the report that events are missing."""

from __future__ import annotations

from django.contrib import messages
from django.core.exceptions import PermissionDenied
from django.http import HttpRequest, HttpResponse
from django.utils.translation import gettext as _

from django_outbox.admin.base import MessagesAdmin
from django_outbox.admin.links import Links
from django_outbox.databases import outbox_alias
from django_outbox.foundation.orm.tenancy import confined_tenant
from django_outbox.models import ReceivedSeries
from django_outbox.operations.audit import Actor
from django_outbox.operations.missing_events import advice_for, dismiss, missing_events, summary_of


def may_dismiss(admin: MessagesAdmin, request: HttpRequest) -> bool:
    """Return whether the user may discard messages, and the reports cannot concern other tenants."""
    return admin.may(request, "discard") and confined_tenant(ReceivedSeries) is None


def dismiss_page(admin: MessagesAdmin, request: HttpRequest) -> HttpResponse:
    """Ask for a confirmation, and on a POST dismiss the reports if they are still those that the user saw."""
    if not may_dismiss(admin, request):
        raise PermissionDenied
    queue = request.GET.get("queue", "")
    back = Links(admin.admin_site, request).page("dashboard")
    losses = missing_events(outbox_alias(), queue)
    total = str(sum(loss.missing_count for loss in losses))
    if losses and request.POST.get("total") != total:
        reports = [f"{summary_of(loss)} {advice_for(loss)}" for loss in losses]
        context = {"title": _("Dismiss"), "reports": reports, "total": total, "back": back}
        return admin.respond(request, "confirm_dismiss.html", context)
    if losses:
        dismiss(queue, outbox_alias(), Actor.of_request(request))
    text = _("Nothing is reported missing in that queue now.")
    return admin.redirect_with_message(request, text, back, level=messages.SUCCESS)
