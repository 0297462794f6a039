"""The admin page that stops a running task or consumer."""

from __future__ import annotations

from django.contrib import messages
from django.http import Http404, HttpRequest, HttpResponse, HttpResponseRedirect
from django.utils.translation import gettext as _

from django_outbox.admin.audit import audit_rows
from django_outbox.admin.base import MessagesAdmin
from django_outbox.admin.choosing import ReasonForm
from django_outbox.databases import outbox_alias
from django_outbox.deliveries.destinations import has_deliveries
from django_outbox.exceptions import StopRefused
from django_outbox.models import Delivery, DestinationKind
from django_outbox.operations.audit import Actor
from django_outbox.operations.messages.task_names import task_of
from django_outbox.operations.stopping import StopOutcome, stop


def page(admin: MessagesAdmin, request: HttpRequest, pk: int) -> HttpResponse:
    """Ask for a reason, then stop the handler of the delivery ``pk`` and report the outcome."""
    admin.require_permission(request, "stop")
    rows = Delivery.objects.using(outbox_alias()).select_related("destination")
    rows = rows.filter(pk=pk, destination__kind=DestinationKind.CONSUMER)
    delivery = rows.first() if has_deliveries(rows.db) else None
    visible = admin.get_queryset(request)
    message = visible.filter(message_id=delivery.message_id).first() if delivery else None
    if delivery is None or message is None:
        raise Http404
    consumer, back = delivery.destination.name, admin.page_address(message.pk)
    name = task_of(delivery.topic) or consumer
    form = ReasonForm(request.POST if request.method == "POST" else None)
    if not form.is_valid():
        title = _("Stop %(name)s") % {"name": name}
        context = {"title": title, "delivery": delivery, "form": form, "back": back}
        return admin.respond(request, "confirm_stop.html", context)
    reason, by = form.cleaned_data["reason"], Actor.of_request(request)
    try:
        outcome = stop(message.message_id, by=by, reason=reason, consumer=consumer)
    except StopRefused as error:
        return admin.redirect_with_message(request, str(error), back, level=messages.ERROR)
    audit_rows(request, [message], f"{_('Stop')} ({name})", reason)
    is_clean = outcome in (StopOutcome.ROLLED_BACK, StopOutcome.NOT_STARTED)
    level = messages.SUCCESS if is_clean else messages.WARNING
    admin.message_user(request, outcome.meaning, level)
    return HttpResponseRedirect(back)
