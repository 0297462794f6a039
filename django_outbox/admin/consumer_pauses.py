"""Pause and resume consumers, tasks and queues from their list and from their pages."""

from __future__ import annotations

from collections.abc import Iterable

from django.contrib import messages
from django.core.exceptions import BadRequest, PermissionDenied
from django.http import Http404, HttpRequest, HttpResponse, HttpResponseRedirect
from django.utils.translation import gettext as _

from django_outbox.admin.base import MessagesAdmin
from django_outbox.admin.deliveries import is_name
from django_outbox.admin.links import Links
from django_outbox.admin.pause_pages import (
    PauseTermsForm,
    ResumeForm,
    create_pause,
    end_shown,
    tell_of_others,
)
from django_outbox.admin.pause_scope import ScopedForm
from django_outbox.admin.steps import KINDS, Step
from django_outbox.exceptions import PauseRefused
from django_outbox.foundation.logs.names import shown_name
from django_outbox.foundation.orm.tenancy import confined_tenant
from django_outbox.models import Pause, PauseKind
from django_outbox.operations.messages.task_names import patterns_of_task, task_of
from django_outbox.operations.monitoring.stats import PauseSeen, Stats
from django_outbox.operations.monitoring.tallies import TASK
from django_outbox.operations.pauses import active_pauses, still_paused_text
from django_outbox.operations.pauses.celery_messages import celery_queue_of
from django_outbox.operations.pauses.status import pause_warnings

#: The maximum number of consumers, tasks and queues that one form pauses or resumes.
_SELECTED = 100


def may_pause(admin: MessagesAdmin, request: HttpRequest) -> bool:
    """Return whether the user has the permission ``operate_pause``, and may use it in this tenant."""
    is_allowed = request.user.has_perm(f"{admin.opts.app_label}.operate_pause")
    return is_allowed and confined_tenant(Pause) is None


def own_pauses[P: (Pause, PauseSeen)](kind: str, name: str, pauses: Iterable[P]) -> list[P]:
    """Return the pauses of exactly this consumer, queue or task, which resuming it ends."""
    if kind == TASK:
        return [it for it in pauses if it.kind == PauseKind.TOPIC and task_of(it.name) == name]
    return [each for each in pauses if (each.kind, each.name) == (kind, name)]


def offer_pauses(steps: Iterable[Step], stats: Stats) -> None:
    """Set ``can_be_paused`` for the steps that obey a pause, or have one that can be ended."""
    for step in steps:
        if step.kind in (PauseKind.CONSUMER, PauseKind.QUEUE, TASK):
            obeys = not celery_queue_of(step.kind, step.name, stats.consumers)
            step.can_be_paused = obeys or bool(own_pauses(step.kind, step.name, stats.pauses))


def selected_page(admin: MessagesAdmin, request: HttpRequest, name: str) -> HttpResponse:
    """Confirm and apply ``pause`` or ``resume`` for the selected consumers, tasks and queues."""
    if name not in ("pause", "resume"):
        raise Http404
    if not may_pause(admin, request):
        raise PermissionDenied
    links, values = Links(admin.admin_site, request), request.POST.getlist("selected")
    selected = [(kind, own) for kind, _colon, own in (each.partition(":") for each in values)]
    is_valid = all(
        is_name(own) if kind == TASK else kind in (PauseKind.CONSUMER, PauseKind.QUEUE)
        for kind, own in selected
    )
    if not is_valid or len(selected) > _SELECTED:
        raise BadRequest(f"Select up to {_SELECTED} consumers, tasks or queues.")
    if not selected:
        return admin.redirect_with_message(
            request, _("Select at least one row."), links.page("consumers")
        )
    back = links.consumer(*selected[0]) if len(selected) == 1 else links.page("consumers")
    form_class = PauseTermsForm if name == "pause" else ResumeForm
    form = form_class(request.POST if "confirmed" in request.POST else None)
    active = active_pauses()
    if form.is_valid():
        if isinstance(form, ResumeForm):
            _resume_selected(admin, request, selected, active, form)
        else:
            _pause_selected(admin, request, selected, form)
        return HttpResponseRedirect(back)
    context = {
        "title": _("Pause") if name == "pause" else _("Resume"),
        "is_pause": name == "pause",
        "selected": [(f"{kind}:{own}", KINDS[kind], shown_name(own)) for kind, own in selected],
        "pauses": [it for each in selected for it in own_pauses(*each, active)],
        "form": form,
        "back": back,
    }
    return admin.respond(request, "confirm_pause.html", context)


def _pause_selected(
    admin: MessagesAdmin,
    request: HttpRequest,
    selected: list[tuple[str, str]],
    form: ScopedForm,
) -> None:
    done: dict[str, Pause] = {}
    terms, accepted = form.cleaned_data, list[tuple[str, str]]()
    for kind, name in selected:
        targets = [(kind, name)]
        if kind == TASK:
            targets = [(PauseKind.TOPIC.value, each) for each in patterns_of_task(name)]
        try:
            for target in targets:
                done.setdefault(f"{kind}:{name}", create_pause(request, *target, terms))
                accepted.append(target)
        except PauseRefused as error:
            admin.message_user(request, str(error), messages.ERROR)
    if done:
        names = ", ".join(shown_name(each.partition(":")[2]) for each in done)
        admin.message_user(request, _("Paused: %s.") % names, messages.SUCCESS)
        for stored in done.values():
            tell_of_others(request, stored)
        form.repeat_elsewhere(
            request, lambda: [create_pause(request, *each, terms) for each in accepted]
        )
    # The warnings about ignored pauses depend only on the kind, and take a while to collect.
    for stored in {each.kind: each for each in done.values()}.values():
        for warning in pause_warnings(stored):
            admin.message_user(request, warning, messages.WARNING)


def _resume_selected(
    admin: MessagesAdmin,
    request: HttpRequest,
    selected: list[tuple[str, str]],
    active: list[Pause],
    form: ResumeForm,
) -> None:
    own = [it for each in selected for it in own_pauses(*each, active)]
    shown_ids = request.POST.get("shown", "").split()
    shown = [each for each in own if str(each.pk) in shown_ids]
    end_shown(request, shown, form)
    # end_shown() has reported the newer pauses of the other targets.
    targets = {(each.kind, each.name) for each in shown}
    if newer := [each for each in own if (each.kind, each.name) not in targets]:
        admin.message_user(request, still_paused_text(newer), messages.WARNING)
    if others := [
        shown_name(name) for kind, name in selected if not own_pauses(kind, name, active)
    ]:
        text = _("These have no pause of their own, so nothing was changed for them: %s.")
        admin.message_user(request, text % ", ".join(others), messages.WARNING)
