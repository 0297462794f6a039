"""The admin pages that list the schedules, and that run, pause or resume one."""

from __future__ import annotations

from uuid import uuid4

from django import forms
from django.contrib import messages
from django.http import Http404, HttpRequest, HttpResponse, HttpResponseRedirect
from django.utils.translation import gettext as _
from django.utils.translation import gettext_lazy, ngettext

from django_outbox.admin.audit import audit_selection
from django_outbox.admin.pause_pages import OptionalReasonForm
from django_outbox.admin.pauses import ScheduleAdmin
from django_outbox.databases import outbox_alias
from django_outbox.operations.audit import Actor
from django_outbox.schedules.actions import ExtraRun, pause, resume, run_now
from django_outbox.schedules.registry import schedule_named
from django_outbox.schedules.status import schedules_seen
from django_outbox.schedules.store import store_for

_TITLES = {
    "run": gettext_lazy("Run now"),
    "pause": gettext_lazy("Pause"),
    "resume": gettext_lazy("Resume"),
}


class ConfirmationForm(OptionalReasonForm):
    """The form that confirms an action on a schedule, and asks for an optional reason."""

    key = forms.UUIDField(widget=forms.HiddenInput, initial=uuid4)


def list_page(site: ScheduleAdmin, request: HttpRequest) -> HttpResponse:
    """Render the list of the schedules that this process declares."""
    context = {"title": _("Schedules"), "schedules": schedules_seen(outbox_alias())}
    return site.respond(request, "list.html", context)


def action_page(site: ScheduleAdmin, request: HttpRequest, name: str, action: str) -> HttpResponse:
    """Show a confirmation form, and run, pause or resume the schedule on POST."""
    site.require_permission(request, "operate")
    seen = next((each for each in schedules_seen(outbox_alias()) if each.name == name), None)
    if seen is None or action not in _TITLES:
        raise Http404
    form = ConfirmationForm(request.POST if request.method == "POST" else None)
    declared, by = schedule_named(name), Actor.of_request(request)
    shown = seen.paused_at.isoformat() if seen.paused_at else ""
    if not form.is_valid():
        with store_for(outbox_alias()) as store:
            is_for_tenants = store.recipients(declared) != [None]
        context: dict[str, object] = {
            "title": _TITLES[action],
            "subtitle": name,
            "form": form,
            "action": action,
        }
        context |= {"is_for_tenants": is_for_tenants, "schedule": seen, "shown": shown}
        return site.respond(request, "confirm.html", context)
    if action == "resume" and request.POST.get("shown", "") != shown:
        return site.redirect_with_message(request, _("This pause has ended or was replaced."))
    reason = form.cleaned_data["reason"]
    audit_selection(request, f"schedule {name}", str(_TITLES[action]), reason)
    if action == "run":
        _tell(site, request, run_now(declared, form.cleaned_data["key"], by=by, reason=reason))
    elif action == "pause":
        pause(declared, by=by, reason=reason)
        site.message_user(request, _("'%s' is paused.") % name, messages.SUCCESS)
    else:
        resume(declared, by=by, reason=reason)
        site.message_user(request, _("'%s' is resumed.") % name, messages.SUCCESS)
    return HttpResponseRedirect(site.list_address())


def _tell(site: ScheduleAdmin, request: HttpRequest, done: ExtraRun | None) -> None:
    if done is None:
        site.message_user(request, _("This form was already sent."), messages.WARNING)
        return
    if done.enqueued or not done.failures:
        text = ngettext("%d message was enqueued.", "%d messages were enqueued.", done.enqueued)
        level = messages.SUCCESS if done.enqueued else messages.WARNING
        site.message_user(request, text % done.enqueued, level)
    if done.failures:
        text = ngettext(
            "%(number)d message could not be enqueued. %(error)s",
            "%(number)d messages could not be enqueued. %(error)s",
            len(done.failures),
        )
        words = {"number": len(done.failures), "error": done.failures[0]}
        site.message_user(request, text % words, messages.ERROR)
