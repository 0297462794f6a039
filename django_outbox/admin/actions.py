"""The admin actions that requeue, discard or replay selected messages or all matches of a filter.

A confirmation page counts the messages by topic and asks for a reason. The action is then applied in
steps, as described in bulk.py.

An action on a filter covers the matches on all pages, oldest first. It is limited to those that the
confirmation page counted or, if there were too many, to messages that were enqueued before then.
"""

from __future__ import annotations

import shlex
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from functools import partial
from uuid import uuid4

from django.core.exceptions import BadRequest
from django.db.models import Count, Exists, OuterRef, Q
from django.http import Http404, HttpRequest, HttpResponse, HttpResponseRedirect, QueryDict
from django.utils.functional import Promise
from django.utils.translation import gettext as _
from django.utils.translation import gettext_lazy, ngettext, ngettext_lazy

from django_outbox.admin.audit import audit_rows, audit_selection
from django_outbox.admin.base import MessagesAdmin
from django_outbox.admin.bulk import MessagesBulkAction
from django_outbox.admin.choosing import NAMED, Choice, Preview, ReasonForm, with_skipped
from django_outbox.admin.lists import query_string, selection_in
from django_outbox.databases.clock import DatabaseNow, as_utc
from django_outbox.deliveries.destinations import has_deliveries
from django_outbox.deliveries.lifecycle import is_discardable
from django_outbox.models import (
    AuditEntry,
    Delivery,
    DestinationKind,
    OutboxMessage,
    OutboxMessageQuerySet,
)
from django_outbox.operations.bulk import SELECTION, Step
from django_outbox.operations.messages.changes import (
    CHUNK,
    DISCARD,
    REPLAY,
    REQUEUE,
    Action,
    Changed,
)
from django_outbox.operations.messages.search import Match
from django_outbox.operations.messages.selection import Selection
from django_outbox.operations.messages.states import MessageState, count_overtaken

#: The most messages that a confirmation page counts without being asked to count all of them.
MOST = 100_000
#: Seconds for which a confirmation page searches for messages.
SECONDS = 1.5
#: The maximum number of matching messages that one request of a bulk action reads.
_PER_STEP = 20_000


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
    is_dangerous: bool = False
    """Whether the action cannot be undone, so that its buttons are red."""

    @property
    def name(self) -> str:
        """Return the action's name, which is also the prefix of its permission's name."""
        return self.action.name

    def takes_now(self, selection: Selection | None = None) -> Q:
        """Return a filter for the messages that the action can change and that are not in flight.

        Pass the admin list's filters as ``selection`` if the action applies to all of their
        matches. A replay then skips Celery tasks, incoming webhooks and e-mail, unless the filters
        ask for them explicitly, for example by topic.
        """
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
        if done.forgotten:
            text = ngettext(
                "%d is so old that a consumer may have forgotten handling it. It went only to"
                " consumers that had failed on it or were added later.",
                "%d are so old that a consumer may have forgotten handling them. They went only to"
                " consumers that had failed on them or were added later.",
                done.forgotten,
            )
            parts.append(text % done.forgotten)
        return with_skipped(" ".join(parts), done.others)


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
            is_dangerous=True,
        ),
        MessageAction(
            REPLAY,
            gettext_lazy("Replay"),
            gettext_lazy(
                "Published messages are sent again to every consumer with their original"
                " message ids. A consumer skips a message that it has already handled."
                " Deliveries that have failed run again, even if they were then discarded."
                " A replayed Celery task runs again, so a filter includes Celery tasks only if"
                " it selects them by message id, correlation id or topic. The calls of durable tasks"
                " are skipped."
            ),
            ngettext_lazy("%d message replayed.", "%d messages replayed."),
            frozenset({MessageState.PUBLISHED}),
        ),
    )
}


@dataclass(frozen=True, slots=True)
class Chosen(Choice):
    """The messages that an action applies to: those with ``ids``, or all matches of a filter."""

    selection: Selection | None = None

    @classmethod
    def read(cls, form: QueryDict) -> Chosen:
        """Parse the posted form. Raise ``BadRequest`` for input that no admin page would send."""
        selection = selection_in(form.get("filters", "")) if "filters" in form else None
        if selection is None and "filters" in form:
            raise BadRequest("The submitted filters are not valid.")
        return cls.posted(form, is_whole_list=selection is not None, selection=selection)

    def fields(self) -> Iterator[tuple[str, str]]:
        yield from Choice.fields(self)
        if self.selection is not None:
            yield "filters", query_string(self.selection)

    def last_id(self, among: OutboxMessageQuerySet) -> int:
        """Return the highest row id that the action may change."""
        last = max(self.ids) if self.ids else self.limited(among).last or 0
        before = self.selection.before if self.selection else 0
        return min(last, before - 1) if before else last


def preview(
    action: MessageAction, chosen: Chosen, among: OutboxMessageQuerySet, *, counts_all: bool = False
) -> Preview:
    """Count, by topic, the chosen messages in ``among`` that the action would change now.

    Nothing is changed. For a filter, counting stops after ``MOST`` messages or ``SECONDS`` seconds,
    and ``Preview.has_rest`` is then true. With ``counts_all``, the count takes as long as it needs.
    """
    if chosen.selection is None:
        named = among.filter(pk__in=chosen.ids)
        # Read the leases only once, because a lease can start or expire between two queries.
        in_flight = list(named.in_flight().values_list("pk", flat=True))
        free = named.exclude(pk__in=in_flight)
        topics = Counter(free.filter(action.action.takes).values_list("topic", flat=True))
        return Preview(chosen, topics, len(in_flight), free.count() - topics.total())
    last = chosen.last_id(among)
    conditions = (action.takes_now(chosen.selection), Q(id__lte=last))
    found = chosen.selection.find(*conditions, among=among, most=MOST, seconds=SECONDS)
    # A search that was narrowed to a range of ids may have missed matches outside that range.
    has_rest = found.selection is not chosen.selection or (found.looked_to or last) < last
    if has_rest and counts_all:
        rows = chosen.selection.messages(among).filter(*conditions, id__gt=chosen.selection.after)
        topics = Counter(dict(rows.order_by().values_list("topic").annotate(Count("id"))))
        return Preview(replace(chosen, last=last, total=topics.total()), topics)
    matches = _among(found.matches, chosen.counted)
    topics = Counter(match.topic for match in matches)
    counted = replace(chosen, last=last)
    if not has_rest:
        counted = counted.remembering([it.id for it in matches])
    return Preview(counted, topics, has_rest=has_rest)


def _among(matches: Sequence[Match], counted: Sequence[int]) -> Sequence[Match]:
    """Leave out the matches that the confirmation page did not count, if their ids are known."""
    known = set(counted)
    return [match for match in matches if match.id in known] if known else matches


class BulkOnMessages(MessagesBulkAction):
    """The admin's bulk action that requeues, discards or replays messages.

    It changes the messages in chunks. Each chunk commits together with the record of the action's
    progress.
    """

    subject = "messages"

    def work(self, step: Step) -> bool:
        """Apply the action to the next chunks of matching messages, and return whether it is
        complete.
        """
        among, after = self.admin.get_queryset(self.request), step.plan["after"]
        if after >= step.plan["last"]:
            return True
        if "ids" in step.plan:
            self._change(step, among, step.plan["ids"])
            return True
        selection = Selection.from_json(step.plan[SELECTION])
        rest = replace(selection, after=after, before=step.plan["last"] + 1)
        search = rest.search(ACTIONS[self.name].takes_now(selection), among=among)
        for batch in search.batches(most=_PER_STEP, seconds=step.seconds_left):
            ids = [match.id for match in _among(batch.matches, step.plan.get("counted", ()))]
            if ids and "first" not in step.plan:
                step.record(first=ids[0])
            for start in range(0, len(ids), CHUNK):
                if start and not step.seconds_left:
                    return False
                self._change(step, search.wanted, ids[start : start + CHUNK])
            step.record(after=batch.looked_to or step.plan["last"])
        return bool(step.plan["after"] >= step.plan["last"])

    def _change(self, step: Step, among: OutboxMessageQuerySet, ids: list[int]) -> None:
        def record(done: Changed) -> None:
            step.record(
                done.changed,
                done.in_flight + done.others + done.forgotten,
                after=max(ids),
                in_flight=done.in_flight,
                forgotten=step.plan.get("forgotten", 0) + done.forgotten,
            )

        chunk = among.filter(pk__in=ids)
        ACTIONS[self.name].action.apply(chunk, reason=step.plan["reason"], record=record)

    def report(self, entry: AuditEntry) -> str:
        """Return a text that tells the user how many messages were changed and skipped."""
        in_flight, forgotten = ((entry.plan or {}).get(it, 0) for it in ("in_flight", "forgotten"))
        others = entry.skipped - in_flight - forgotten
        return ACTIONS[self.name].report(Changed(entry.count, in_flight, others, forgotten))

    def origin(self, entry: AuditEntry) -> str:
        """Return the URL path of the message list, from which this action is started."""
        return self.admin.list_address()


def command_for(action: MessageAction, selection: Selection) -> str:
    """Return the ``manage.py`` command line that applies the action to the selection's messages.

    Return an empty string if the selection's state filter is neither "dead" nor "published", or if
    the command has no option for one of its other filters.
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


def action_page(admin: MessagesAdmin, request: HttpRequest, name: str) -> HttpResponse:
    """Show the confirmation page of the action ``name``, or start the action if the POST confirms
    it with a reason.

    ``name`` is ``requeue``, ``discard`` or ``replay``. A GET request is redirected to the message
    list.
    """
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
    seen = preview(action, chosen, among, counts_all="count_all" in request.POST)
    selection = chosen.selection
    context = {
        "title": action.title,
        "action": action,
        "chosen": seen.chosen,
        "parts": [] if selection is None else list(selection.parts()),
        "preview": seen,
        "command": "" if selection is None else command_for(action, selection),
        "key": uuid4(),
        "counts_all": seen.has_rest or "count_all" in request.POST,
        "named": among.filter(pk__in=chosen.ids).order_by("id")[:NAMED] if chosen.ids else [],
        "at_consumers": _at_consumers(among, chosen) if action.action is not REPLAY else [],
        "overtaken": _overtaken(among, chosen)
        if action.action is REQUEUE and not seen.has_rest
        else 0,
        "form": form or ReasonForm(),
        "back": _back(admin, request, chosen),
        "from_page": request.POST.get("from_page", ""),
        "list_query": _list_query(request, chosen),
    }
    return admin.respond(request, "confirm.html", context)


def _overtaken(among: OutboxMessageQuerySet, chosen: Chosen) -> int:
    if chosen.selection is None:
        return count_overtaken(among.filter(pk__in=chosen.ids))
    ids = (chosen.selection.after + 1, chosen.last_id(among))
    return count_overtaken(chosen.selection.messages(among).filter(id__range=ids))


def _at_consumers(among: OutboxMessageQuerySet, chosen: Chosen) -> list[OutboxMessage]:
    """Return some of the selected, published messages that have an unfinished or dead delivery."""
    if not chosen.ids or not has_deliveries(among.db):
        return []
    own = Delivery.objects.filter(is_discardable(), destination__kind__in=DestinationKind.values)
    is_open = Exists(own.filter(message_id=OuterRef("message_id")))
    return list(among.published().filter(is_open, pk__in=chosen.ids).order_by("id")[:NAMED])


def _apply(
    admin: MessagesAdmin, request: HttpRequest, action: MessageAction, reason: str
) -> HttpResponse:
    chosen = _chosen(admin, request, action)
    among = admin.get_queryset(request)
    title, selection = str(action.title), chosen.selection
    plan = replace(chosen, last=chosen.last_id(among)).plan(reason)
    if selection is None:
        named = among.filter(pk__in=chosen.ids).order_by("id")
        selection = Selection(message_ids=tuple(named.values_list("message_id", flat=True)))
        plan["ids"] = list(chosen.ids)
        write = partial(audit_rows, request, list(named.filter(action.takes_now())), title, reason)
    else:
        plan |= {
            SELECTION: selection.as_json(),
            "after": selection.after,
            "counted": chosen.counted,
        }
        which = _("everything that matches: %s") % selection.describe()
        write = partial(audit_selection, request, which, title, reason)
    return BulkOnMessages(admin, request, action.name).start(
        plan,
        selection if selection != Selection() else "no existing message",
        reason=reason,
        back=_back(admin, request, chosen),
        write_admin_log=write,
    )


def _chosen(admin: MessagesAdmin, request: HttpRequest, action: MessageAction) -> Chosen:
    admin.require_permission(request, action.name)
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
