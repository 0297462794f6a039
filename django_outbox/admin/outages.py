"""The page on which an operator ends the pause of a consumer that waits for a service."""

from __future__ import annotations

from django.contrib import messages
from django.http import Http404, HttpRequest, HttpResponse
from django.utils.translation import gettext as _

from django_outbox.admin.base import MessagesAdmin
from django_outbox.admin.deliveries import visible
from django_outbox.admin.links import Links
from django_outbox.databases import outbox_alias
from django_outbox.deliveries.destinations import has_deliveries
from django_outbox.deliveries.vendors import store_for
from django_outbox.models import Outage
from django_outbox.operations.audit import Actor, audited
from django_outbox.operations.messages.task_names import task_of
from django_outbox.operations.monitoring.outages import waiting_for


def try_now_page(admin: MessagesAdmin, request: HttpRequest, pk: int) -> HttpResponse:
    """Ask for a confirmation, and on a POST make the consumer's next probe due."""
    admin.require_permission(request, "requeue")
    alias, back = outbox_alias(), Links(admin.admin_site, request).page("dashboard")
    outage = Outage.objects.using(alias).filter(pk=pk).first() if has_deliveries(alias) else None
    if outage is None:
        raise Http404
    name = task_of(outage.topic) or outage.destination.name
    rows = visible(admin, request, waiting_for(outage, alias))
    first = rows.order_by("is_paused", "available_at").first() if outage.since else None
    if first is None:
        return admin.redirect_with_message(request, _("No message waits for the service."), back)
    if request.method != "POST":
        context = {"title": _("Try now"), "subtitle": name, "error": outage.error, "back": back}
        return admin.respond(request, "confirm_try_now.html", context)
    with audited("deliveries.requeue", f"{name}: one probe", by=Actor.of_request(request)) as entry:
        entry.count = store_for(alias).retry_now(rows.filter(pk=first.pk))
    text = _("One message is tried now. If it succeeds, the others follow.")
    return admin.redirect_with_message(request, text, back, level=messages.SUCCESS)
