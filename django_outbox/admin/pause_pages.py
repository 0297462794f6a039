"""The admin pages that list pauses, and that pause or resume a topic, a consumer or a queue."""

from __future__ import annotations

from datetime import timedelta
from typing import Any

from django import forms
from django.contrib import messages
from django.http import HttpRequest, HttpResponse, HttpResponseRedirect
from django.utils.translation import gettext as _
from django.utils.translation import gettext_lazy

from django_outbox.admin.audit import audit_selection
from django_outbox.admin.links import Links
from django_outbox.admin.pauses import PauseAdmin
from django_outbox.consumers.registry import all_consumers
from django_outbox.databases import outbox_alias
from django_outbox.databases.outboxes import listed_aliases
from django_outbox.exceptions import PauseRefused
from django_outbox.models import Pause, PauseKind
from django_outbox.operations.audit import Actor
from django_outbox.operations.messages.task_names import task_of
from django_outbox.operations.pauses import NAME_LENGTH, TEXT_LENGTH, active_pauses, pause, resume
from django_outbox.operations.pauses.status import other_pauses, pause_warnings
from django_outbox.operations.pauses.targets import queue_names

_TEXT = {"class": "vTextField", "autocomplete": "off"}


def _reason_field(*, required: bool) -> forms.CharField:
    return forms.CharField(
        label=gettext_lazy("Reason"),
        required=required,
        max_length=TEXT_LENGTH,
        help_text=gettext_lazy("Other operators see the reason. Do not include personal data."),
        widget=forms.TextInput(attrs=_TEXT),
    )


class OptionalReasonForm(forms.Form):
    """The form for an action that needs no reason, such as resuming."""

    reason = _reason_field(required=False)


class PauseTermsForm(forms.Form):
    """The form that asks why to pause, and for how long."""

    reason = _reason_field(required=True)
    minutes = forms.IntegerField(
        label=gettext_lazy("Minutes"),
        required=False,
        min_value=1,
        max_value=365 * 24 * 60,
        help_text=gettext_lazy("Leave this empty to pause until somebody resumes."),
    )


class PauseForm(PauseTermsForm):
    """The form that also asks which topic, consumer or queue to pause."""

    field_order = ("kind", "name")
    kind = forms.ChoiceField(label=gettext_lazy("What"), choices=PauseKind.choices)
    name = forms.CharField(
        label=gettext_lazy("Name"),
        max_length=NAME_LENGTH,
        help_text=gettext_lazy("A topic, a pattern such as invoice.#, a consumer or a queue."),
        widget=forms.TextInput(attrs={**_TEXT, "list": "outbox-names"}),
    )


def list_page(site: PauseAdmin, request: HttpRequest) -> HttpResponse:
    """Render the list of active pauses, including what other apps have paused, such as webhook
    endpoints.
    """
    links = Links(site.admin_site, request)
    context = {
        "title": _("Pauses"),
        "pauses": [
            (each, task_of(each.name) if each.kind == PauseKind.TOPIC else "")
            for each in active_pauses()
        ],
        "others": [(each, links.button(each.button)) for each in other_pauses()],
        "can_operate": site.may(request, "operate"),
    }
    return site.respond(request, "list.html", context)


def pause_page(site: PauseAdmin, request: HttpRequest) -> HttpResponse:
    """Show the form for pausing a topic, a consumer or a queue, and create the pause on POST."""
    site.require_permission(request, "operate")
    form = PauseForm(request.POST if request.method == "POST" else None, initial=request.GET.dict())
    if form.is_valid():
        given = form.cleaned_data
        try:
            stored = create_pause(request, given["kind"], given["name"], given)
        except PauseRefused as error:
            form.add_error("name", forms.ValidationError(str(error), code=error.code))
        else:
            text = with_scope(_("'%s' is paused.") % stored.name, "outbox_pause")
            site.message_user(request, text, messages.SUCCESS)
            for warning in pause_warnings(stored):
                site.message_user(request, warning, messages.WARNING)
            return HttpResponseRedirect(site.list_address())
    names = {each.name for each in all_consumers()} | queue_names()
    context = {"title": _("Pause"), "form": form, "names": sorted(names)}
    return site.respond(request, "form.html", context)


def resume_page(site: PauseAdmin, request: HttpRequest, pk: int) -> HttpResponse:
    """Show a pause with a confirmation form, and end the pause on POST."""
    site.require_permission(request, "operate")
    stored = next((each for each in active_pauses() if each.pk == pk), None)
    if stored is None:
        return site.redirect_with_message(request, _("This pause has ended or was replaced."))
    form = OptionalReasonForm(request.POST if request.method == "POST" else None)
    if form.is_valid():
        end_pause(request, stored, form.cleaned_data["reason"])
        text = with_scope(_("'%s' is resumed.") % stored.name, "outbox_resume")
        return site.redirect_with_message(request, text, level=messages.SUCCESS)
    context = {"title": _("Resume"), "subtitle": stored.name, "form": form, "pause": stored}
    return site.respond(request, "form.html", context)


def with_scope(text: str, command: str) -> str:
    """Add to the confirmation of a pause or its end which outboxes were not changed, if there are any."""
    alias = outbox_alias()
    others = ", ".join(repr(each) for each in listed_aliases() if each != alias)
    scope = _(
        "This applies only to the database %(alias)r, and not to %(others)s. Repeat it there, or"
        " run manage.py %(command)s, which covers all databases."
    ) % {"alias": alias, "others": others, "command": command}
    return f"{text} {scope}" if others else text


def create_pause(request: HttpRequest, kind: str, name: str, terms: dict[str, Any]) -> Pause:
    """Pause the target in the user's name. ``terms`` is the data of a valid ``PauseTermsForm``."""
    target: dict[str, Any] = {kind: name}
    until = terms["minutes"] and timedelta(minutes=terms["minutes"])
    stored = pause(**target, by=Actor.of_request(request), reason=terms["reason"], until=until)
    audit_selection(request, str(stored), _("Paused"), stored.reason)
    return stored


def end_pause(request: HttpRequest, stored: Pause, reason: str) -> None:
    """End the pause in the user's name."""
    target: dict[str, Any] = {stored.kind: stored.name}
    audit_selection(request, str(stored), _("Resumed"), reason)
    resume(**target, by=Actor.of_request(request), reason=reason)
