"""The admin page that lists, requeues and discards the dead letters of one broker's queue.

On a broker, only the queues named in the settings are accessible, because it may also have the queues
of other services.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from functools import partial
from typing import Any
from urllib.parse import urlencode
from uuid import UUID

from django.contrib.admin.helpers import ACTION_CHECKBOX_NAME
from django.core.exceptions import BadRequest, PermissionDenied
from django.http import Http404, HttpRequest, HttpResponse
from django.utils.translation import gettext as _
from django.utils.translation import gettext_lazy

from django_outbox.admin import rows
from django_outbox.admin.arguments import (
    WITH_ARGUMENTS,
    arguments_html,
    has_arguments,
    may_reveal_arguments,
)
from django_outbox.admin.audit import audit_selection
from django_outbox.admin.base import MessagesAdmin
from django_outbox.admin.confirming import (
    ACTIONS,
    AdminAction,
    Confirmation,
    Flow,
    Start,
    consent_in,
    gone_text,
    parts_of,
)
from django_outbox.admin.deliveries import events_of
from django_outbox.admin.links import Links
from django_outbox.admin.lists import LetterForm
from django_outbox.admin.payload import masked_html, revealed_html
from django_outbox.admin.story import failures_of_letters
from django_outbox.databases import outbox_alias
from django_outbox.databases.clock import read_clock
from django_outbox.encryption.masking import MASK
from django_outbox.exceptions import DeadLettersUnavailable, MalformedMessage, OutboxError
from django_outbox.foundation.orm.tenancy import confined_tenant
from django_outbox.messages import Message
from django_outbox.models import AuditEntry
from django_outbox.operations.advice import advice_for
from django_outbox.operations.audit import Actor, audited, described
from django_outbox.operations.bulk import SELECTION, Step
from django_outbox.operations.dead_letters.actions import (
    FoundLetters,
    Group,
    SearchableStore,
    shortfall,
)
from django_outbox.operations.dead_letters.queues import ON_BROKER
from django_outbox.operations.dead_letters.reading import content, read
from django_outbox.operations.dead_letters.stores import AllDeadLetters
from django_outbox.operations.messages.changes import Changed
from django_outbox.operations.messages.forgotten import Include
from django_outbox.operations.messages.selection import Selection
from django_outbox.operations.selected.audience import Audience
from django_outbox.operations.selected.base import Consent
from django_outbox.operations.selected.letters import SelectedLetters

_ACTIONS = {
    "requeue": replace(
        ACTIONS["requeue"],
        effect=gettext_lazy(
            "These dead letters go back to the end of their queue, so they are handled after later"
            " events of their aggregate. Fix the cause first, or they will fail again."
        ),
    ),
    "discard": replace(
        ACTIONS["discard"],
        effect=gettext_lazy(
            "These dead letters will not be handled, and you cannot requeue them later."
        ),
    ),
}
#: The name of the permission and button that decrypt personal fields. Revealing changes nothing, so
#: it does not ask for a reason.
_REVEAL = "reveal"
#: The maximum number of groups above the list, which they must not push far down the page.
_GROUPS_SHOWN = 5
#: The fields of the list's form that the confirmation page posts again.
_CARRIED = (
    "action",
    ACTION_CHECKBOX_NAME,
    "everything",
    "whole_queue",
    "shown",
    "shown_at",
    "moved_until",
)


def stores(with_brokers: bool = True) -> AllDeadLetters:
    """Return the dead letters that the active tenant may use. A broker has those of all tenants."""
    with_brokers &= confined_tenant() is None
    return AllDeadLetters(needs_database=True, is_bounded=True, with_brokers=with_brokers)


@dataclass(frozen=True, slots=True)
class Chosen:
    """The dead letters of one queue that the list's form has posted."""

    store: SearchableStore
    queue: str
    filters: Selection
    selection: Selection
    is_whole_list: bool
    posted: dict[str, list[str]]

    def fields(self) -> Iterator[tuple[str, str]]:
        """Yield the hidden inputs (name, value) with which the confirmation posts them again."""
        for name, values in self.posted.items():
            yield from ((name, each) for each in values)


class LetterFlow(Flow[Chosen]):
    """Requeues or discards the dead letters of one queue, on a broker or in the database."""

    subject = "dead_letters"

    def preview(self, action: AdminAction, chosen: Chosen, audience: Audience) -> Confirmation:
        """Count the chosen dead letters. A broker can count a whole queue, but read only its start."""
        now = read_clock(outbox_alias())
        selected = SelectedLetters(
            action.action, chosen.store, chosen.queue, chosen.selection, Consent()
        )
        preview = selected.preview(audience)
        counts = preview.counts
        is_cut = chosen.is_whole_list and preview.unread > 0
        if is_cut:
            if chosen.filters != Selection():
                raise BadRequest(
                    "A broker cannot count the matches of a filter. Remove the filter."
                )
            length = chosen.store.count([chosen.queue])[chosen.queue] or preview.unread
            counts = replace(counts, changed=length - counts.forgotten - counts.handled)
            chosen = replace(chosen, posted=chosen.posted | {"shown_at": [now.isoformat()]})
        seen = Confirmation(chosen, counts, Counter() if is_cut else preview.by_topic(), audience)
        seen.has_unread = is_cut and not action.is_dangerous
        seen.parts = [(_("Queue"), chosen.queue), *parts_of(chosen.filters)]
        seen.context["parent"] = (self.request.get_full_path(), _("Dead letters"))
        return seen

    def prepare(self, action: AdminAction, chosen: Chosen, reason: str, consent: Consent) -> Start:
        """Store the queue and the selection."""
        selection = chosen.selection
        named = ", ".join(map(str, selection.message_ids))
        which = f"{chosen.queue}: {named or described(selection)}"
        logged = f"{chosen.queue}: {described(selection)}"
        if consent.forgotten is Include.ALL:
            logged += ", including forgotten ones"
        write = partial(audit_selection, self.request, which, str(action.title), reason)
        return Start({"queue": chosen.queue, SELECTION: selection.as_json()}, logged, write)

    def work(self, step: Step) -> bool:
        """Requeue or discard the next dead letters, and return whether the action is complete."""
        plan = step.plan
        queue = plan["queue"]
        known = stores()
        if queue not in known.queues():
            return True  # A queue that is not in the settings is listed only while it has dead letters.
        selection = replace(Selection.from_json(plan[SELECTION]), after=plan["after"])
        selected = SelectedLetters(
            self.action_in(plan).action, known.store_of(queue), queue, selection, consent_in(plan)
        )
        visit = selected.visit(plan["reason"], seconds=step.seconds_left)
        changed, problem = visit.requeued + visit.discarded, shortfall(queue, visit)
        if visit.interruption:
            step.record(changed)
            raise DeadLettersUnavailable(problem)
        # A table continues after the last row. A broker's queue is read from its start in each step, so
        # it is finished when a step changes nothing, and only that step counts what was refused.
        done, named = (
            plan.get("done", 0) + changed,
            len(selection.letter_keys or selection.message_ids),
        )
        has_rest = visit.seen < visit.total and not 0 < named <= done
        goes_on = has_rest and bool(visit.last or changed or visit.handled)
        if has_rest and not goes_on:
            text = _(
                "Only the first %d dead letters were read. Use outbox_dead_letters for the rest."
            )
            problem = f"{problem} {text % visit.seen}".strip()
        elif not goes_on and done < named and self.action_in(plan).is_dangerous:
            problem = f"{problem} {gone_text(named - done)}".strip()
        counts = Changed(changed, handled=visit.handled)
        if visit.last or not goes_on:
            counts += Changed(forgotten=visit.forgotten, refused=visit.refused.total())
        self.record(
            step,
            counts,
            after=visit.last,
            done=done,
            note=problem or plan.get("note", ""),
            total=done + visit.total - visit.seen,
        )
        return not goes_on

    def origin(self, entry: AuditEntry) -> str:
        """Return the path of the page of dead letters."""
        return Links(self.admin.admin_site, self.request).page("dead_letters")


def page(admin: MessagesAdmin, request: HttpRequest) -> HttpResponse:
    """List the first dead letters of the queue that the URL names, or show one of them.

    On POST, requeue or discard the selected dead letters, or reveal the personal data of one.
    """
    form = LetterForm(request.GET)
    selection = form.selection()
    revealed = request.POST.get("action") == _REVEAL
    context: dict[str, Any] = {
        "title": _("Dead letters"),
        "form": form,
        "is_revealed": revealed,
        "actions": [
            (name, action.title) for name, action in _ACTIONS.items() if admin.may(request, name)
        ],
    }
    try:
        known = stores()
        queues = known.of_brokers()
        if selection is not None and queues:
            queue = form.cleaned_data["queue"] or known.first_with_letters() or queues[0]
            letter_id = form.cleaned_data["id"]
            if queue not in queues:
                raise Http404
            store = known.store_of(queue)
            if revealed:
                _audit_reveal(admin, request, queue, letter_id)
            elif request.method == "POST":
                return _apply(admin, request, store, queue, selection)
            if letter_id:
                selection = replace(selection, message_ids=(letter_id,))
            context["queue"] = queue
            context["waits_for_move"] = queue.endswith(ON_BROKER)
            # Read the time before counting, so that "all matching" includes no later dead letter.
            context["now"] = now = read_clock(outbox_alias())
            context["shown_at"] = now.isoformat()
            context["found"] = found = store.find(queue, selection, with_bodies=bool(letter_id))
            context["shown"] = ",".join(letter.key for letter in found.letters)
            events = events_of(admin, request, (each.id for each in found.letters))
            context["lines"] = [
                (each, events.get(each.id), link)
                for each, link in zip(found.letters, _id_links(queue, found), strict=True)
            ]
            context["event"] = events.get(letter_id)
            # A broker can count a whole queue, but not the matches of a filter.
            context["can_take_queue"] = found.is_cut and selection == Selection()
            context["is_later_page"] = bool(selection.after)
            context["groups"] = [] if selection.after else _frequent(found)
            if letter_id:
                pages = [(each, content(each, _masked)) for each in found.letters]
                context["has_personal"] = any(MASK in text for _letter, text in pages)
                context["failures"] = failures = failures_of_letters(
                    found.letters, revealed=revealed
                )
                is_hidden = context["has_personal"] or any(each.row.traceback for each in failures)
                context |= _arguments(admin, request, found, revealed=revealed)
                is_hidden = is_hidden or context.get("can_reveal_arguments")
                context["can_reveal"] = is_hidden and admin.may(request, _REVEAL)
                if revealed:
                    pages = [(each, content(each, _revealed)) for each in found.letters]
                context["pages"] = [(each, text, advice_for(each.cause)) for each, text in pages]
    except OutboxError as error:
        # The error is safe to show: it names queues, hosts and settings, but no message data.
        context["problem"] = str(error)
    return admin.respond(request, "letter_queue.html", context, is_personal=revealed)


def _id_links(queue: str, found: FoundLetters) -> list[str]:
    short = rows.short_ids(each.id for each in found.letters)
    return [
        rows.id_link(each.id, short[each.id], f"?{urlencode({'queue': queue, 'id': each.id})}")
        for each in found.letters
    ]


def _arguments(
    admin: MessagesAdmin, request: HttpRequest, found: FoundLetters, *, revealed: bool
) -> dict[str, Any]:
    """Return the template context for the arguments, if the dead letter is a call of a task."""
    for letter in found.letters:
        with suppress(MalformedMessage, ValueError, RecursionError):
            if has_arguments((message := read(letter)).topic):
                is_allowed = may_reveal_arguments(admin, request)
                return {
                    "has_arguments": True,
                    "can_reveal_arguments": is_allowed,
                    "arguments": arguments_html(message) if revealed and is_allowed else "",
                }
    return {}


def _frequent(found: FoundLetters) -> list[Group]:
    """Return the largest groups of dead letters with the same topic and reason, for a summary.

    The list is empty if all matching dead letters fit on one page. Groups of one are left out, and
    so are groups without a reason, because no filter selects them.
    """
    groups = [each for each in found.groups if each.number > 1 and each.reason]
    return groups[:_GROUPS_SHOWN] if found.is_paged else []


def _masked(message: Message) -> str:
    return masked_html(message.topic, message.payload)


def _revealed(message: Message) -> str:
    __traceback_hide__ = True
    return revealed_html(message.topic, message.payload, message.canonical_event_id)


def _audit_reveal(
    admin: MessagesAdmin, request: HttpRequest, queue: str, letter_id: UUID | None
) -> None:
    """Check the permission to reveal a dead letter's personal fields, and write the audit log."""
    admin.require_permission(request, _REVEAL)
    if letter_id is None:
        raise BadRequest("The id of the dead letter is missing.")
    with audited(
        "dead_letters.reveal", f"{queue}: {letter_id}", by=Actor.of_request(request)
    ) as entry:
        audit_selection(request, f"{queue}: {letter_id}", _("Personal data revealed"))
        entry.count = 1
        if may_reveal_arguments(admin, request):
            entry.details = WITH_ARGUMENTS


def _apply(
    admin: MessagesAdmin,
    request: HttpRequest,
    store: SearchableStore,
    queue: str,
    filters: Selection,
) -> HttpResponse:
    """Show the confirmation page for the selected dead letters, or start the action once it is confirmed."""
    name = request.POST.get("action", "")
    if name not in _ACTIONS or not admin.may(request, name):
        raise PermissionDenied
    keys = request.POST.getlist(ACTION_CHECKBOX_NAME)
    if "everything" in request.POST:  # that was shown, and nothing that came later
        keys = request.POST.get("shown", "").split(",")
    is_paged = "everything" in request.POST and "shown" not in request.POST
    takes_all = "shown_at" in request.POST and (is_paged or "whole_queue" in request.POST)
    if not (keys or takes_all):
        text = _("Select at least one dead letter.")
        return admin.redirect_with_message(request, text, request.get_full_path())
    selection = _as_counted(filters, request) if takes_all else _by_keys(keys)
    posted = {each: request.POST.getlist(each) for each in _CARRIED}
    chosen = Chosen(store, queue, filters, selection, takes_all, posted)
    query = request.GET.copy()
    if "confirmed" in request.POST:  # The page that was open may be empty afterwards.
        query.pop("id", None)
        query.pop("after", None)
    back = f"{request.path}?{query.urlencode()}"
    return LetterFlow(admin, request, name).respond(_ACTIONS[name], chosen, back)


def _by_keys(chosen: list[str]) -> Selection:
    try:
        parts = [(UUID(text), rest) for text, _, rest in (each.partition(":") for each in chosen)]
    except ValueError:
        raise BadRequest("The id of the dead letter is not a valid UUID.") from None
    keys = tuple(f"{message_id}:{rest}".removesuffix(":") for message_id, rest in parts)
    return Selection(
        message_ids=tuple(dict.fromkeys(message_id for message_id, _ in parts)),
        letter_keys=keys if any(rest for _, rest in parts) else (),
    )


def _as_counted(filters: Selection, request: HttpRequest) -> Selection:
    """Return a selection of the dead letters that matched ``filters`` when the page was shown.

    The POST parameters ``shown_at`` and ``moved_until`` exclude those that were dead-lettered, or
    moved to the database, later. Raise ``BadRequest`` if either is not a valid timestamp.
    """
    shown_at = request.POST["shown_at"]
    try:
        until = datetime.fromisoformat(shown_at).astimezone(UTC)
        # A message can reach the table long after it was dead-lettered.
        moved = datetime.fromisoformat(request.POST.get("moved_until") or shown_at).astimezone(UTC)
    except ValueError, OverflowError:
        raise BadRequest("The time at which the page was shown is not valid.") from None
    return Selection(
        topics=filters.topics,
        error=filters.error,
        cause=filters.cause,
        since=filters.since,
        until=min(until, filters.until.astimezone(UTC)) if filters.until else until,
        moved_until=moved,
    )
