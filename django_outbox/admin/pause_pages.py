"""The admin pages that list pauses, and that pause or resume a topic, a consumer or a queue."""

from __future__ import annotations

from collections.abc import Sequence
from datetime import timedelta
from functools import partial
from typing import Any

from django import forms
from django.contrib import messages
from django.http import HttpRequest, HttpResponse, HttpResponseRedirect
from django.utils.translation import gettext as _
from django.utils.translation import gettext_lazy

from django_outbox.admin.audit import audit_selection
from django_outbox.admin.links import Links
from django_outbox.admin.pause_scope import ScopedForm
from django_outbox.admin.pauses import PauseAdmin
from django_outbox.consumers.registry import all_consumers
from django_outbox.exceptions import PauseRefused
from django_outbox.foundation.logs.names import shown_name
from django_outbox.models import Pause, PauseKind
from django_outbox.operations.audit import Actor
from django_outbox.operations.messages.task_names import task_of
from django_outbox.operations.pauses import (
    NAME_LENGTH,
    TEXT_LENGTH,
    active_pauses,
    end_pause,
    pause,
    pauses_of,
    still_paused_text,
)
from django_outbox.operations.pauses.status import other_pauses, pause_warnings
from django_outbox.operations.pauses.targets import caveat_of, queue_names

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


class ResumeForm(ScopedForm, OptionalReasonForm):
    """The form that confirms the end of a pause."""


class PauseTermsForm(ScopedForm):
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
            (each, task_of(each.name) if each.kind == PauseKind.TOPIC else "", caveat_of(each))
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
        create = partial(create_pause, request, given["kind"], given["name"], given)
        try:
            stored = create()
        except PauseRefused as error:
            form.add_error("name", forms.ValidationError(str(error), code=error.code))
        else:
            site.message_user(
                request, _("'%s' is paused.") % shown_name(stored.name), messages.SUCCESS
            )
            tell_of_others(request, stored)
            form.repeat_elsewhere(request, create)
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
    form = ResumeForm(request.POST if request.method == "POST" else None)
    if form.is_valid():
        end_shown(request, [stored], form)
        return HttpResponseRedirect(site.list_address())
    context = {
        "title": _("Resume"),
        "subtitle": shown_name(stored.name),
        "form": form,
        "pause": stored,
    }
    return site.respond(request, "form.html", context)


def create_pause(request: HttpRequest, kind: str, name: str, terms: dict[str, Any]) -> Pause:
    """Pause the target in the user's name. ``terms`` is the data of a valid ``PauseTermsForm``."""
    target: dict[str, Any] = {kind: name}
    until = terms["minutes"] and timedelta(minutes=terms["minutes"])
    stored = pause(**target, by=Actor.of_request(request), reason=terms["reason"], until=until)
    audit_selection(request, str(stored), _("Paused"), stored.reason)
    return stored


def tell_of_others(request: HttpRequest, own: Pause) -> None:
    """Tell the user if other pauses of the same target are in force."""
    if others := [each for each in pauses_of(own.kind, own.name) if each != own]:
        messages.warning(request, still_paused_text(others))


def end_shown(request: HttpRequest, shown: Sequence[Pause], form: ResumeForm) -> None:
    """End the pauses that the form has shown, and their copies in other outboxes if the user wants that."""
    reason = form.cleaned_data["reason"]
    targets = dict.fromkeys((each.kind, each.name) for each in shown)
    terms = {(each.kind, each.name, each.paused_by, each.reason) for each in shown}

    def end(pauses: Sequence[Pause]) -> list[Pause]:
        ended = [it for it in pauses if end_pause(it, by=Actor.of_request(request), reason=reason)]
        for each in ended:
            audit_selection(request, str(each), _("Resumed"), reason)
        return ended

    def remaining() -> list[Pause]:
        return [each for each in active_pauses() if (each.kind, each.name) in targets]

    def end_copies() -> list[Pause]:
        ended = end(
            [it for it in remaining() if (it.kind, it.name, it.paused_by, it.reason) in terms]
        )
        if others := remaining():
            raise PauseRefused("other_operator", still_paused_text(others))
        return ended

    end(shown)
    others = remaining()
    resumed = targets.keys() - {(each.kind, each.name) for each in others}
    if names := sorted({shown_name(task_of(name) or name) for _kind, name in resumed}):
        messages.success(request, _("Resumed: %s.") % ", ".join(names))
    if others:
        messages.warning(request, still_paused_text(others))
    form.repeat_elsewhere(request, end_copies)
