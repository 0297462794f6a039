"""The admin actions that requeue, discard or replay selected messages or all matches of a filter.

An action takes two POST requests. The first shows a confirmation page, which counts the messages by
topic and asks for a reason. The second applies the action in chunks.

An action on a filter covers the matches on all pages, oldest first, except messages that were
enqueued after the confirmation page was shown. If there are too many matches for one request, the
page says so, and the action redirects to a list of the remaining messages.
"""

from __future__ import annotations

import shlex
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, replace

from django import forms
from django.contrib import messages
from django.contrib.admin.helpers import ACTION_CHECKBOX_NAME
from django.core.exceptions import BadRequest, PermissionDenied
from django.db.models import Max, Q
from django.http import Http404, HttpRequest, HttpResponse, HttpResponseRedirect, QueryDict
from django.utils.functional import Promise
from django.utils.translation import gettext as _
from django.utils.translation import gettext_lazy, ngettext, ngettext_lazy

from django_outbox.admin.audit import audit_rows, audit_selection
from django_outbox.admin.base import MessagesAdmin
from django_outbox.admin.lists import query_string, selection_in
from django_outbox.databases.clock import DatabaseNow, as_utc
from django_outbox.exceptions import OutboxError
from django_outbox.models import OutboxMessageQuerySet
from django_outbox.operations.changes import DISCARD, REPLAY, REQUEUE, Action, Changed, Messages
from django_outbox.operations.selection import Selection
from django_outbox.operations.states import MessageState

#: The maximum number of rows that can be selected with checkboxes.
CHOSEN = 1_000
#: The most messages that one action on a filter changes.
MOST = 100_000
#: Seconds for which a confirmation page searches for messages.
SECONDS = 10.0
#: The maximum numbers of topics and messages that a confirmation page lists.
_TOPICS, _NAMED = 10, 20


@dataclass(frozen=True, slots=True)
class MessageAction:
    """An operation on messages, together with the texts that the admin shows for it."""

    action: Action
    title: Promise
    effect: Promise
    done: Promise
    """The success message, with a placeholder for the number of changed messages."""
    offered_on: frozenset[MessageState]
    """The states for which a message's page and the list offer the action."""

    @property
    def name(self) -> str:
        """Return the action's name, which is also the prefix of its permission's name."""
        return self.action.name

    def takes_now(self, selection: Selection | None = None) -> Q:
        """Return the condition for messages that the action can change and no relay has leased."""
        free = Q(lease_expires_at=None) | Q(lease_expires_at__lte=DatabaseNow())
        return (
            self.action.takes if selection is None else self.action.takes_from(selection)
        ) & free

    def report(self, done: Changed) -> str:
        """Return the message that tells the user how many messages were changed and skipped."""
        parts = [str(self.done % done.changed)]
        if done.in_flight:
            text = ngettext(
                "%d is in flight and was skipped.",
                "%d are in flight and were skipped.",
                done.in_flight,
            )
            parts.append(text % done.in_flight)
        if done.others:
            text = ngettext(
                "%d is in another state and was skipped.",
                "%d are in other states and were skipped.",
                done.others,
            )
            parts.append(text % done.others)
        return " ".join(parts)


ACTIONS = {
    each.name: each
    for each in (
        MessageAction(
            REQUEUE,
            gettext_lazy("Requeue"),
            gettext_lazy(
                "Dead messages become pending again, and their attempt count is reset. Messages"
                " that are waiting for a retry are retried now. Fix the cause first, or the"
                " messages will fail again."
            ),
            ngettext_lazy("%d message requeued.", "%d messages requeued."),
            frozenset({MessageState.DEAD, MessageState.RETRYING}),
        ),
        MessageAction(
            DISCARD,
            gettext_lazy("Discard"),
            gettext_lazy(
                "These messages will not be sent, and they cannot be requeued later. Messages"
                " that they were blocking will be sent. The reason is stored with each message."
            ),
            ngettext_lazy("%d message discarded.", "%d messages discarded."),
            frozenset(
                {
                    MessageState.DEAD,
                    MessageState.READY,
                    MessageState.SCHEDULED,
                    MessageState.RETRYING,
                    MessageState.BLOCKED,
                    MessageState.PAUSED,
                }
            ),
        ),
        MessageAction(
            REPLAY,
            gettext_lazy("Replay"),
            gettext_lazy(
                "Published messages are sent again to every consumer with their original"
                " message ids. A consumer skips a message that is still recorded in its inbox."
                " A replayed Celery task runs again, so a filter includes Celery tasks only if"
                " it selects them by message id, correlation id or topic."
            ),
            ngettext_lazy("%d message replayed.", "%d messages replayed."),
            frozenset({MessageState.PUBLISHED}),
        ),
    )
}


class ReasonForm(forms.Form):
    """A form that asks for the reason for an action. The reason is stored in the admin log."""

    reason = forms.CharField(
        label=gettext_lazy("Reason"),
        max_length=500,
        help_text=gettext_lazy(
            "The reason is stored in the admin log. Do not include personal data."
        ),
        widget=forms.TextInput(attrs={"class": "vTextField", "autocomplete": "off"}),
    )


@dataclass(frozen=True, slots=True)
class Chosen:
    """The messages that an action applies to: either a list of ids or all matches of a filter."""

    ids: tuple[int, ...] = ()
    selection: Selection | None = None
    up_to: int | None = None
    """The highest row id that the action may change, or None if it is not determined yet.

    Rows with higher ids were enqueued after the confirmation page or are left for the next run.
    """
    has_rest: bool = False
    """Whether rows above ``up_to`` existed already and may match too."""

    @classmethod
    def read(cls, form: QueryDict) -> Chosen:
        """Parse the posted form. Raise ``BadRequest`` for input that no admin page would send."""
        if "filters" in form:
            selection = selection_in(form.get("filters", ""))
            if selection is None:
                raise BadRequest("The submitted filters are not valid.")
            up_to = form.get("up_to")
            return cls((), selection, _number(up_to) if up_to else None, bool(form.get("has_rest")))
        return cls(chosen_ids(form))

    def fields(self) -> Iterator[tuple[str, str]]:
        """Yield the hidden inputs (name, value) from which ``read()`` restores this object."""
        if self.selection is None:
            yield from ((ACTION_CHECKBOX_NAME, str(each)) for each in self.ids)
            return
        yield "filters", query_string(self.selection)
        yield "up_to", str(self.up_to or "")
        if self.has_rest:
            yield "has_rest", "1"

    @property
    def rest(self) -> str:
        """Return the query string that selects the remaining matches, whose ids are above
        ``up_to``.
        """
        selection, end = self.selection or Selection(), self.up_to or 0
        before = selection.before if selection.before > end + 1 else None
        return query_string(selection, after=end, before=before)

    def messages(self, action: MessageAction, among: OutboxMessageQuerySet) -> Messages:
        """Return the messages to apply the action to."""
        if self.selection is None:
            return among.filter(pk__in=self.ids).order_by("id")
        end = self.selection.before if self.up_to is None else self.up_to + 1
        return replace(self.selection, before=end).search(
            action.takes_now(self.selection), among=among
        )


@dataclass(frozen=True, slots=True)
class Preview:
    """The number of messages that an action would change, grouped by topic."""

    chosen: Chosen
    """The previewed messages, which the confirmation form posts back."""
    by_topic: Counter[str]
    in_flight: int = 0
    others: int = 0
    """The number of individually selected messages whose status the action does not apply to."""

    @property
    def number(self) -> int:
        """Return the number of messages that the action would change."""
        return self.by_topic.total()

    @property
    def topics(self) -> list[tuple[str, int]]:
        """Return the topics that have the most messages, each with its count."""
        return self.by_topic.most_common(_TOPICS)

    @property
    def other_topics(self) -> int:
        """Return the number of topics that are not listed in ``topics``."""
        return max(len(self.by_topic) - _TOPICS, 0)


def preview(action: MessageAction, chosen: Chosen, among: OutboxMessageQuerySet) -> Preview:
    """Count the messages that the action would change now, without changing them."""
    if chosen.selection is None:
        named = among.filter(pk__in=chosen.ids)
        # Read the leases only once, because a lease can start or expire between two queries.
        in_flight = list(named.in_flight().values_list("pk", flat=True))
        free = named.exclude(pk__in=in_flight)
        topics = Counter(free.filter(action.action.takes).values_list("topic", flat=True))
        return Preview(chosen, topics, len(in_flight), free.count() - topics.total())
    last = chosen.up_to
    if last is None:
        last = among.aggregate(last=Max("id"))["last"] or 0
    conditions = (action.takes_now(chosen.selection), Q(id__lte=last))
    found = chosen.selection.find(*conditions, among=among, most=MOST, seconds=SECONDS)
    end = found.looked_to or min(last, (found.selection.before or last + 1) - 1)
    chosen = Chosen((), found.selection, end, chosen.has_rest or end < last)
    return Preview(chosen, Counter(match.topic for match in found.matches))


def command_for(action: MessageAction, selection: Selection) -> str:
    """Return the management command that applies the action to all matches of the selection.

    Return an empty string if the command's options cannot express the selection.
    """
    if selection.state not in (MessageState.DEAD, MessageState.PUBLISHED):
        return ""
    if selection.index_tags or selection.after or selection.before:
        return ""
    if selection.aggregate_id and not selection.aggregate_type:
        return ""
    options = {
        "topic": "".join(selection.topics),
        "error": selection.error,
        "since": selection.since and as_utc(selection.since).isoformat(),
        "until": selection.until and as_utc(selection.until).isoformat(),
        "aggregate": ":".join(filter(None, (selection.aggregate_type, selection.aggregate_id))),
        "correlation-id": selection.correlation_id,
    }
    given = [part for name, value in options.items() if value for part in (f"--{name}", value)]
    return shlex.join(["python", "manage.py", f"outbox_{action.name}", *(given or ["--all"])])


def chosen_ids(form: QueryDict) -> tuple[int, ...]:
    """Return the ids of the selected rows. Raise ``BadRequest`` if there are none or too many."""
    ids = tuple(map(_number, form.getlist(ACTION_CHECKBOX_NAME)))
    if not 0 < len(ids) <= CHOSEN:
        raise BadRequest(f"Select between 1 and {CHOSEN} rows.")
    return ids


def _number(text: object) -> int:
    try:
        number = int(str(text))
    except ValueError:
        raise BadRequest("The row id is not a number.") from None
    if not 0 <= number < 2**63:
        raise BadRequest("The row id is out of range.")
    return number


def action_page(admin: MessagesAdmin, request: HttpRequest, name: str) -> HttpResponse:
    """Show the confirmation page, or apply the action if the POST confirms it with a reason."""
    if name not in ACTIONS:
        raise Http404
    if request.method != "POST":
        # A redirect to the login page loses the POST data. Return to the list, so that the user can
        # start the action again.
        return HttpResponseRedirect(admin.list_address())
    form = ReasonForm(request.POST) if "confirmed" in request.POST else None
    if form is None or not form.is_valid():
        return confirmation_page(admin, request, ACTIONS[name], form)
    return _apply(admin, request, ACTIONS[name], form.cleaned_data["reason"])


def confirmation_page(
    admin: MessagesAdmin,
    request: HttpRequest,
    action: MessageAction,
    form: ReasonForm | None = None,
) -> HttpResponse:
    """Render the page that counts the selected messages by topic and asks for a reason."""
    chosen = _chosen(admin, request, action)
    among = admin.get_queryset(request)
    seen = preview(action, chosen, among)
    selection = chosen.selection
    context = {
        "title": action.title,
        "action": action,
        "chosen": seen.chosen,
        "parts": [] if selection is None else list(selection.parts()),
        "preview": seen,
        "command": "" if selection is None else command_for(action, selection),
        "rest": admin.list_address(seen.chosen.rest),
        "named": among.filter(pk__in=chosen.ids).order_by("id")[:_NAMED] if chosen.ids else [],
        "form": form or ReasonForm(),
        "back": _back(admin, request, chosen),
        "from_page": request.POST.get("from_page", ""),
        "list_query": _list_query(request, chosen),
    }
    return admin.respond(request, "confirm.html", context)


def _apply(
    admin: MessagesAdmin, request: HttpRequest, action: MessageAction, reason: str
) -> HttpResponse:
    chosen = _chosen(admin, request, action)
    among = admin.get_queryset(request)
    if chosen.selection is None:
        taken = among.filter(action.takes_now(), pk__in=chosen.ids).order_by("id")
        audit_rows(request, list(taken), str(action.title), reason)
    else:
        which = _("everything that matches: %s") % chosen.selection.describe()
        audit_selection(request, which, str(action.title), reason)
    back = _back(admin, request, chosen)
    try:
        done = action.action.apply(chosen.messages(action, among), reason=reason)
    except OutboxError as error:
        # The error is safe to show: it says how to fix the problem and contains no message data.
        admin.message_user(request, str(error), messages.ERROR)
        return HttpResponseRedirect(back)
    level = messages.SUCCESS if done.changed else messages.WARNING
    admin.message_user(request, action.report(done), level)
    if chosen.has_rest:
        rest = _(
            "More messages may match the filter. The remaining ones are listed below."
            " Repeat the action for them."
        )
        admin.message_user(request, rest, messages.WARNING)
        back = admin.list_address(chosen.rest)
    return HttpResponseRedirect(back)


def _chosen(admin: MessagesAdmin, request: HttpRequest, action: MessageAction) -> Chosen:
    if not admin.may(request, action.name):
        raise PermissionDenied
    if request.POST.get("select_across") == "1" and "filters" not in request.POST:
        # Django's "select all" link was used, so take the filters from the list's URL.
        chosen = Chosen(selection=selection_in(request.GET.urlencode()) or Selection())
    else:
        chosen = Chosen.read(request.POST)
    if chosen.selection is not None and chosen.selection.state not in action.offered_on:
        # No admin page posts this, and no index serves a search for two states at once.
        raise BadRequest(f"The action {action.name!r} is not available for messages in this state.")
    return chosen


def _back(admin: MessagesAdmin, request: HttpRequest, chosen: Chosen) -> str:
    if request.POST.get("from_page") and len(chosen.ids) == 1:
        return admin.page_address(chosen.ids[0])
    selection = selection_in(_list_query(request, chosen))
    return admin.list_address("" if selection is None else query_string(selection))


def _list_query(request: HttpRequest, chosen: Chosen) -> str:
    """Return the query string of the list from which the action was started."""
    if "list_query" in request.POST:
        return request.POST["list_query"]
    return query_string(chosen.selection) if chosen.selection else request.GET.urlencode()
