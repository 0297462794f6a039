"""The actions of the list of messages, on ticked messages or on all matches of a filter.

An action on a filter covers the matches on all pages, oldest first. It is limited to those that the
confirmation page counted or, if there were too many, to messages that were enqueued before then.
"""

from __future__ import annotations

import shlex
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import partial

from django.contrib.admin.helpers import ACTION_CHECKBOX_NAME
from django.core.exceptions import BadRequest
from django.db.models import OuterRef, Q, QuerySet
from django.http import Http404, HttpRequest, HttpResponse, HttpResponseRedirect, QueryDict
from django.utils.translation import gettext as _

from django_outbox.admin.audit import audit_rows, audit_selection
from django_outbox.admin.base import MessagesAdmin
from django_outbox.admin.choosing import NAMED, Choice
from django_outbox.admin.confirming import (
    ACTIONS,
    AdminAction,
    Confirmation,
    Flow,
    Start,
    consent_in,
    parts_of,
)
from django_outbox.admin.links import Links
from django_outbox.admin.lists import query_string, selection_in
from django_outbox.databases import database_for
from django_outbox.databases.bounded import has_none
from django_outbox.databases.clock import DatabaseNow
from django_outbox.databases.rows import chunks
from django_outbox.deliveries.lifecycle import State
from django_outbox.messages.routing import fitting_topic
from django_outbox.models import AuditEntry, Delivery, OutboxMessageQuerySet, Status
from django_outbox.operations.bulk import SELECTION, Step
from django_outbox.operations.messages.changes import (
    CHUNK,
    DISCARD,
    REPLAY,
    REQUEUE,
    RESTORE,
    Action,
    Changed,
    count_reasons,
)
from django_outbox.operations.messages.deliveries import applies_to
from django_outbox.operations.messages.failed import failures_among
from django_outbox.operations.messages.forgotten import Include, ageing_warning, is_ageing
from django_outbox.operations.messages.outcomes import (
    MessageOutcome,
    dead_letters,
    deciding_deliveries,
    has_delivery,
    has_outcomes,
    is_message_of_letter,
)
from django_outbox.operations.messages.replay_order import passed_text
from django_outbox.operations.messages.search import Match
from django_outbox.operations.messages.selection import Selection, every_message
from django_outbox.operations.messages.states import MessageState
from django_outbox.operations.monitoring.tallies import TASK
from django_outbox.operations.selected.base import Consent, Preview
from django_outbox.operations.selected.deliveries import SelectedDeliveries
from django_outbox.operations.selected.outbox import preview_of

#: The most messages that a confirmation page counts without being asked to count all of them.
MOST = 100_000
#: Seconds for which a confirmation page searches for messages.
SECONDS = 1.5
#: The maximum number of matching messages that one request of a bulk action reads.
_PER_STEP = 20_000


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

    def messages(self, among: OutboxMessageQuerySet) -> OutboxMessageQuerySet:
        """Return the chosen messages, whatever an action can do with them."""
        if self.selection is None:
            return among.filter(pk__in=self.ids)
        ids = (self.selection.after + 1, self.last_id(among))
        return self.selection.messages(among).filter(id__range=ids)


@dataclass(frozen=True, slots=True)
class _Reach:
    """How an action follows listed messages to their deliveries. Ticked ones have no ``selection``."""

    action: Action
    selection: Selection | None

    @property
    def has_deliveries(self) -> bool:
        if self.selection is not None and not self.selection.outcome:
            return False
        return self.action is not REPLAY and has_outcomes()

    def takes_now(self, selection: Selection) -> Q:
        """Return a filter for the matches that the action can change and that are not in flight."""
        free = Q(lease_expires_at=None) | Q(lease_expires_at__lte=DatabaseNow())
        takes = self.action.takes_from(selection)
        if self.has_deliveries:
            takes |= Q(has_delivery(self._takes_delivery()), status=Status.PUBLISHED)
        return takes & free

    def changeable(self, ticked: OutboxMessageQuerySet) -> OutboxMessageQuerySet:
        """Return the ticked messages whose row or deliveries the action applies to."""
        takes = self.action.takes
        if self.has_deliveries:
            ids = self.deliveries(ticked).values_list("message_id", flat=True)
            takes |= Q(message_id__in=list(ids))
        return ticked.filter(takes)

    def deliveries(self, messages: OutboxMessageQuerySet) -> QuerySet[Delivery]:
        """Return the deliveries that the action applies to, for at most one chunk of messages."""
        outcome = MessageOutcome.DISCARDED if self.action is RESTORE else None
        if self.selection is not None:
            outcome = self.selection.outcome
        return deciding_deliveries(messages, outcome).filter(self._takes_delivery())

    def all_deliveries(self, messages: OutboxMessageQuerySet) -> QuerySet[Delivery]:
        """Return ``deliveries()`` for all chosen messages, however many a filter matches."""
        if self.selection is None:
            return self.deliveries(messages)
        rows = self.selection.outcome.candidates() if self.selection.outcome else None
        if rows is None:
            return Delivery.objects.using(messages.db).none()
        own = messages.filter(message_id=OuterRef("message_id"))
        return rows.using(messages.db).filter(self._takes_delivery(), ~has_none(own))

    def _takes_delivery(self) -> Q:
        found = applies_to(self.action)
        if self.action is REQUEUE:  # A countdown is not a failure.
            found &= ~Q(State.POSTPONED.condition, last_cause="")
        if self.selection is not None and self.selection.error:
            found &= self.selection.has_error()
        return found


def _among(matches: Sequence[Match], counted: Sequence[int]) -> Sequence[Match]:
    """Leave out the matches that the confirmation page did not count, if their ids are known."""
    known = set(counted)
    return [match for match in matches if match.id in known] if known else matches


class MessageFlow(Flow[Chosen]):
    """Changes listed messages and the deliveries that give them their state. Both count as messages."""

    subject = "messages"

    def preview(self, action: AdminAction, chosen: Chosen) -> Confirmation:
        """Count the chosen messages by topic.

        For a filter, counting stops after ``MOST`` messages or ``SECONDS`` seconds, unless the operator
        has asked to count all of them.
        """
        among = self.admin.get_queryset(self.request)
        reach = _Reach(action.action, chosen.selection)
        messages = chosen.messages(among)
        if chosen.selection is None:
            seen = self._count_ticked(reach, chosen, messages)
        else:
            seen = self._count_matches(reach, chosen, chosen.selection, among)
            seen.parts = parts_of(chosen.selection)
            seen.context["command"] = command_for(action, chosen.selection)
        if action.name == REQUEUE.name and not seen.has_rest:
            with database_for(among.db).reading_many():
                _add_risks(seen, reach, messages)
        if action.action in (REQUEUE, DISCARD):
            seen.context["failed_elsewhere"] = _count_failed_elsewhere(chosen, among)
        posted = self.request.POST
        seen.context["url"] = Links(self.admin.admin_site, self.request).page("act", action.slug)
        seen.context["carried"] = {
            "count_all": "1" if seen.has_rest or "count_all" in posted else "",
            "list_query": _list_query(self.request, chosen),
            "from_task": _task_of_origin(self.request),
            "from_page": "1" if posted.get("from_page") else "",
        }
        return seen

    def _count_ticked(
        self, reach: _Reach, chosen: Chosen, ticked: OutboxMessageQuerySet
    ) -> Confirmation:
        # Read the leases only once, because a lease can start or expire between two queries.
        in_flight = list(ticked.in_flight().values_list("pk", flat=True))
        free = ticked.exclude(pk__in=in_flight)
        rows = reach.changeable(free).values_list("id", "status", "topic")
        matches = [Match(*row, error="", is_in_flight=False) for row in rows]
        seen = _counted(reach.action, chosen, [matches])
        seen.counts += Changed(in_flight=len(in_flight), others=free.count() - len(matches))
        seen.named = [
            ("", f"{each.topic} {each.message_id}", self.admin.page_address(each.pk))
            for each in ticked.order_by("id")[:NAMED]
        ]
        return seen

    def _count_matches(
        self, reach: _Reach, chosen: Chosen, selection: Selection, among: OutboxMessageQuerySet
    ) -> Confirmation:
        last = chosen.last_id(among)
        chosen = replace(chosen, last=last)
        conditions = (reach.takes_now(selection), Q(id__lte=last))
        found = selection.find(*conditions, among=among, most=MOST, seconds=SECONDS)
        # A search that was narrowed to a range of ids may have missed matches outside that range.
        if found.selection is selection and (found.looked_to or last) >= last:
            matches = _among(found.matches, chosen.counted)
            return _counted(reach.action, chosen.remembering([it.id for it in matches]), [matches])
        if "count_all" not in self.request.POST:
            return Confirmation(chosen, Changed(len(found.matches)), Counter(), has_rest=True)
        batches = selection.search(*conditions, among=among).batches()
        seen = _counted(reach.action, chosen, (each.matches for each in batches))
        seen.chosen = replace(chosen, total=seen.number + seen.counts.skipped)
        return seen

    def prepare(self, action: AdminAction, chosen: Chosen, reason: str, consent: Consent) -> Start:
        """Store the ticked ids, or the filters and what the confirmation page has counted."""
        request = self.request
        among = self.admin.get_queryset(request)
        title = str(action.title)
        plan = replace(chosen, last=chosen.last_id(among)).plan()
        plan |= {"action": action.slug, "from_task": _task_of_origin(request)}
        if selection := chosen.selection:
            plan[SELECTION] = selection.as_json()
            plan |= {"after": selection.after, "counted": chosen.counted}
            which = _("everything that matches: %s") % selection.describe()
            return Start(plan, selection, partial(audit_selection, request, which, title, reason))
        plan["ids"] = list(chosen.ids)
        named = chosen.messages(among).order_by("id")
        ids = tuple(named.values_list("message_id", flat=True))
        reach = _Reach(action.action, None)
        rows = list(reach.changeable(_accepted(reach, named, consent).not_leased()))
        logged = Selection(message_ids=ids) if ids else "no existing message"
        return Start(plan, logged, partial(audit_rows, request, rows, title, reason))

    def work(self, step: Step) -> bool:
        """Change the next chunks of messages, and return whether the action is complete."""
        among = self.admin.get_queryset(self.request)
        action = self.action_in(step.plan).action
        if step.plan["after"] >= step.plan["last"]:
            return True
        if "ids" in step.plan:
            self._change(step, _Reach(action, None), among, step.plan["ids"])
            return True
        selection = Selection.from_json(step.plan[SELECTION])
        reach = _Reach(action, selection)
        rest = replace(selection, after=step.plan["after"], before=step.plan["last"] + 1)
        search = rest.search(reach.takes_now(selection), among=among)
        for batch in search.batches(most=_PER_STEP, seconds=step.seconds_left):
            ids = [match.id for match in _among(batch.matches, step.plan.get("counted", ()))]
            if ids and "first" not in step.plan:
                step.record(first=ids[0])
            for start in range(0, len(ids), CHUNK):
                if start and not step.seconds_left:
                    return False
                self._change(step, reach, search.wanted, ids[start : start + CHUNK])
            step.record(after=batch.looked_to or step.plan["last"])
        return bool(step.plan["after"] >= step.plan["last"])

    def _change(
        self, step: Step, reach: _Reach, among: OutboxMessageQuerySet, ids: list[int]
    ) -> None:
        """Change one chunk. Each transaction commits together with the record of its progress."""
        reason = step.plan["reason"]
        consent = consent_in(step.plan)
        apply = partial(reach.action.apply, reason=reason, include=consent.forgotten)
        record = partial(self.record, step, after=max(ids))
        chunk = among.filter(pk__in=ids)
        if not reach.has_deliveries:
            apply(chunk, record=record)
            return
        with database_for(chunk.db).reading_many():
            matching = list(_accepted(reach, chunk, consent).values_list("pk", flat=True))
        # The outbox comes first, so that a message which gets its delivery meanwhile is not missed.
        rows = self.admin.get_queryset(self.request).filter(pk__in=matching)
        first = apply(rows, record=lambda done: step.record(done.changed))
        deliveries = SelectedDeliveries(reach.action, reach.deliveries(rows), consent)
        message_ids = dict(deliveries.changeable().values_list("id", "message_id"))
        forgotten = len(set(deliveries.forgotten().values_list("message_id", flat=True)))

        def record_as_messages(done: Changed) -> None:
            changed = min(done.changed, len(set(message_ids.values())))
            others = max(first.others - changed - forgotten, 0)
            record(Changed(changed, first.in_flight, others, first.forgotten + forgotten))

        deliveries.change(list(message_ids), reason, record_as_messages)

    def origin(self, entry: AuditEntry) -> str:
        """Return the URL path of the task or the message list from which this action was started."""
        if task := (entry.plan or {}).get("from_task"):
            return Links(self.admin.admin_site, self.request).consumer(TASK, task)
        return self.admin.list_address()


def _accepted(
    reach: _Reach, messages: OutboxMessageQuerySet, consent: Consent
) -> OutboxMessageQuerySet:
    """Leave out the interrupted and revoked calls that the operator has not asked for."""
    if reach.action is DISCARD or not reach.has_deliveries:
        return messages
    return messages.filter(~has_delivery(consent.leaves_out(reach.action.verb)))


def _counted(action: Action, chosen: Chosen, batches: Iterable[Sequence[Match]]) -> Confirmation:
    """Preview the action on the outbox rows that were found."""
    preview = Preview()
    ageing = set[str]()
    for matches in batches:
        preview += preview_of(matches, lambda rows: action.skips(rows, Include.NONE))
        for ids in chunks([each.id for each in matches]) if action is REPLAY else ():
            ageing.update(
                every_message().filter(is_ageing(), id__in=ids).values_list("topic", flat=True)
            )
    warnings = list(filter(None, [ageing_warning(ageing)]))
    if preview.counts.passed:
        warnings.append(passed_text(preview.counts.passed))
    return Confirmation(chosen, preview.counts, preview.by_topic(), warnings=warnings)


def _add_risks(seen: Confirmation, reach: _Reach, messages: OutboxMessageQuerySet) -> None:
    """Add the warnings and the questions of a requeue or a restore, and the discards that it undoes."""
    action = reach.action
    rows: QuerySet[Delivery] = Delivery.objects.using(messages.db).none()
    if reach.has_deliveries:
        rows = reach.all_deliveries(messages)
    deliveries = SelectedDeliveries(action, rows, Consent())
    forgotten = set(deliveries.forgotten().values_list("message_id", flat=True))
    untouched = deliveries.untouched()
    seen.counts += Changed(-untouched.total(), forgotten=len(forgotten))
    seen.by_topic -= untouched
    seen.add_risks(messages, deliveries)
    if action is RESTORE and reach.selection is not None:
        reasons = count_reasons(messages.filter(RESTORE.takes), rows)
        seen.context["discards"] = [
            (line, number, query_string(reach.selection, error=line, undo=1))
            for line, number in reasons.most_common(NAMED)
        ]


def _count_failed_elsewhere(chosen: Chosen, among: OutboxMessageQuerySet) -> int:
    if chosen.selection is None:
        return sum(map(len, failures_among(among.filter(pk__in=chosen.ids)).values()))
    if chosen.selection.outcome is not MessageOutcome.DEAD:
        return 0
    own = chosen.selection.messages(among).filter(is_message_of_letter())
    with database_for(among.db).reading_many():
        return dead_letters().using(among.db).filter(~has_none(own)).count()


def command_for(action: AdminAction, selection: Selection) -> str:
    """Return the ``manage.py`` command line that does the same, or "" if no command selects the same."""
    if selection.state not in (MessageState.DEAD, MessageState.PUBLISHED):
        return ""
    if selection.index_tags or selection.after or selection.before:
        return ""
    if selection.source or selection.event_id:
        return ""
    if selection.aggregate_id and not selection.aggregate_type:
        return ""
    if selection.task and selection.topics:  # They narrow the list, but add up in a command.
        return ""
    return shlex.join(["python", "manage.py", f"outbox_{action.name}", *selection.as_options()])


def action_page(admin: MessagesAdmin, request: HttpRequest, name: str) -> HttpResponse:
    """Show the confirmation page of the action ``name``, or start the action if the POST confirms
    it with a reason.

    ``name`` is ``requeue``, ``discard``, ``restore`` or ``replay``. A GET request is redirected to the message
    list.
    """
    if name not in ACTIONS:
        raise Http404
    if request.method != "POST":
        # A redirect to the login page loses the POST data. Return to the list, so that the user can
        # start the action again.
        return HttpResponseRedirect(admin.list_address())
    if "from_task" in request.POST and not {"filters", ACTION_CHECKBOX_NAME} & set(request.POST):
        back = _back(admin, request, Chosen())
        return admin.redirect_with_message(request, _("Select at least one message."), back)
    action = ACTIONS[name]
    chosen = _chosen(admin, request, action)
    flow = MessageFlow(admin, request, action.name)
    return flow.respond(action, chosen, _back(admin, request, chosen))


def confirmation_page(admin: MessagesAdmin, request: HttpRequest, name: str) -> HttpResponse:
    """Show the confirmation page for one of Django's own actions, which never starts the action."""
    action = ACTIONS[name]
    chosen = _chosen(admin, request, action)
    flow = MessageFlow(admin, request, action.name)
    return flow.confirmation_page(action, chosen, _back(admin, request, chosen))


def _chosen(admin: MessagesAdmin, request: HttpRequest, action: AdminAction) -> Chosen:
    admin.require_permission(request, action.name)
    if request.POST.get("select_across") == "1" and "filters" not in request.POST:
        # Django's "select all" link was used, so take the filters from the list's URL.
        chosen = Chosen(selection=selection_in(request.GET.urlencode()) or Selection())
    else:
        chosen = Chosen.read(request.POST)
    if chosen.selection is not None and not action.is_offered_on(chosen.selection.shown_state):
        # No admin page posts this, and no index serves a search for two states at once.
        raise BadRequest(f"The action {action.name!r} is not available for messages in this state.")
    return chosen


def _task_of_origin(request: HttpRequest) -> str:
    """Return the name of the task on whose page the action was started, or an empty string."""
    return fitting_topic(request.POST.get("from_task", ""))


def _back(admin: MessagesAdmin, request: HttpRequest, chosen: Chosen) -> str:
    if request.POST.get("from_page") and len(chosen.ids) == 1:
        return admin.page_address(chosen.ids[0])
    if task := _task_of_origin(request):
        return Links(admin.admin_site, request).consumer(TASK, task)
    selection = selection_in(_list_query(request, chosen))
    return admin.list_address("" if selection is None else query_string(selection))


def _list_query(request: HttpRequest, chosen: Chosen) -> str:
    """Return the query string of the list from which the action was started."""
    if "list_query" in request.POST:
        return request.POST["list_query"]
    return query_string(chosen.selection) if chosen.selection else request.GET.urlencode()
