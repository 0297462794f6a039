"""The admin actions that requeue, discard, restore or replay selected messages or all matches of a filter.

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
from typing import Any
from uuid import UUID, uuid4

from django.contrib.admin.helpers import ACTION_CHECKBOX_NAME
from django.core.exceptions import BadRequest
from django.db.models import Count, OuterRef, Q, QuerySet
from django.http import Http404, HttpRequest, HttpResponse, HttpResponseRedirect, QueryDict
from django.utils.functional import Promise
from django.utils.translation import gettext as _
from django.utils.translation import gettext_lazy, ngettext, ngettext_lazy

from django_outbox.admin.audit import audit_rows, audit_selection
from django_outbox.admin.base import MessagesAdmin
from django_outbox.admin.bulk import MessagesBulkAction
from django_outbox.admin.choosing import (
    NAMED,
    Choice,
    Preview,
    ReasonForm,
    answers_in,
    skipped_by,
    with_skipped,
)
from django_outbox.admin.links import Links
from django_outbox.admin.lists import query_string, selection_in
from django_outbox.databases import database_for
from django_outbox.databases.clock import DatabaseNow, as_utc
from django_outbox.deliveries.lifecycle import State, count_passed, has_none
from django_outbox.messages.routing import fitting_topic
from django_outbox.models import (
    AuditEntry,
    Delivery,
    OutboxMessage,
    OutboxMessageQuerySet,
    Status,
)
from django_outbox.operations.bulk import SELECTION, Step
from django_outbox.operations.messages.changes import (
    CHUNK,
    DISCARD,
    REPLAY,
    REQUEUE,
    RESTORE,
    Action,
    Changed,
    Messages,
    count_reasons,
    id_chunks,
)
from django_outbox.operations.messages.chords import chord_warnings
from django_outbox.operations.messages.deliveries import (
    applies_to,
    change_deliveries,
)
from django_outbox.operations.messages.failed import failures_among
from django_outbox.operations.messages.forgotten import (
    Include,
    ageing_warning,
    discarded_text,
    forgotten_deliveries,
    forgotten_text,
    is_ageing,
    partly_text,
    skipped_among,
)
from django_outbox.operations.messages.outcomes import (
    MessageOutcome,
    dead_letters,
    deciding_deliveries,
    has_delivery,
    has_outcomes,
    is_message_of_letter,
)
from django_outbox.operations.messages.search import Match
from django_outbox.operations.messages.selection import Selection
from django_outbox.operations.messages.states import MessageState, count_overtaken
from django_outbox.operations.messages.unrunnable import warnings_about
from django_outbox.operations.monitoring.tallies import TASK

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
    offered_on: frozenset[MessageOutcome]
    """The states for which a message's page and the list offer the action."""
    is_dangerous: bool = False
    """Whether the action keeps work from being done, so that its buttons are red."""

    @property
    def name(self) -> str:
        """Return the action's name, which is also the prefix of its permission's name."""
        return self.action.name

    @property
    def slug(self) -> str:
        """Return the action's name in URLs."""
        return "restore" if self.action is RESTORE else self.name

    @property
    def changes_deliveries(self) -> bool:
        """Return whether the action follows a published message to its deliveries."""
        return self.action is not REPLAY and has_outcomes()

    def is_offered_on(self, state: str | None) -> bool:
        """Return whether the action is offered for messages with this state or outcome."""
        is_possible = self.action is not RESTORE or has_outcomes()
        return is_possible and state is not None and MessageOutcome(str(state)) in self.offered_on

    def takes_delivery(self, selection: Selection | None) -> Q:
        """Return a filter for the deliveries of the chosen messages that the action can change."""
        found = applies_to(self.action)
        if self.action is REQUEUE:  # A countdown is not a failure.
            found &= ~Q(State.POSTPONED.condition, last_cause="")
        if selection is not None and selection.error:
            found &= selection.has_error()
        return found

    def deliveries(
        self, messages: OutboxMessageQuerySet, selection: Selection | None = None
    ) -> QuerySet[Delivery]:
        """Return the deliveries that the action changes for at most one chunk of messages."""
        ticked = MessageOutcome.DISCARDED if self.action is RESTORE else None
        rows = deciding_deliveries(messages, selection.outcome if selection else ticked)
        return rows.filter(self.takes_delivery(selection))

    def takes_now(self, selection: Selection | None = None) -> Q:
        """Return a filter for the messages that the action can change and that are not in flight.

        Pass the admin list's filters as ``selection`` if the action applies to all of their
        matches. A replay then skips Celery tasks, incoming webhooks and e-mail, unless the filters
        ask for them explicitly, for example by topic.
        """
        free = Q(lease_expires_at=None) | Q(lease_expires_at__lte=DatabaseNow())
        takes = self.action.takes if selection is None else self.action.takes_from(selection)
        if selection is not None and selection.outcome and self.changes_deliveries:
            takes |= Q(has_delivery(self.takes_delivery(selection)), status=Status.PUBLISHED)
        return takes & free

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
            parts += [_("Skipped:"), forgotten_text(done.forgotten), str(INCLUDING)]
        if done.discarded:
            parts += [_("Skipped:"), discarded_text(done.discarded)]
        if done.partly:
            parts.append(partly_text(done.partly))
        return with_skipped(" ".join(parts), done.others)


INCLUDING = gettext_lazy(
    "To accept a repeat, tick “Include messages that an inbox may have forgotten” when you confirm."
)
RESTORING = gettext_lazy(
    "These discarded messages will run after all, however long ago they were discarded. A scheduled"
    " call or retry keeps its time, and a call does not run after its expiry. Messages that have expired, were stopped, or were cancelled or"
    " revoked by the application stay discarded."
)
ACTIONS = {
    each.slug: each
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
            frozenset({MessageOutcome.DEAD, MessageOutcome.RETRYING}),
        ),
        MessageAction(
            DISCARD,
            gettext_lazy("Discard"),
            gettext_lazy(
                "These messages will not be sent or run, and those that they were blocking will follow."
                " An event is discarded only for the consumers at which it has the state that the list"
                " shows. You can restore that, and the calls of tasks, until they are pruned. Other"
                " messages cannot be requeued later. The reason is stored with each message."
            ),
            ngettext_lazy("%d message discarded.", "%d messages discarded."),
            frozenset({MessageOutcome.DEAD, MessageOutcome.WAITING, *MessageOutcome.WAITING.parts}),
            is_dangerous=True,
        ),
        MessageAction(
            RESTORE,
            gettext_lazy("Restore"),
            RESTORING,
            ngettext_lazy("%d message restored.", "%d messages restored."),
            frozenset({MessageOutcome.DISCARDED}),
        ),
        MessageAction(
            REPLAY,
            gettext_lazy("Replay"),
            gettext_lazy(
                "Published messages are sent again to every consumer with their original"
                " message ids. A consumer skips a message as long as its inbox records it."
                " Deliveries that have failed run again, even if they were then discarded."
                " A replayed Celery task runs again, so a filter includes Celery tasks only if"
                " it selects them by message id, correlation id or topic. The calls of durable tasks"
                " are skipped."
            ),
            ngettext_lazy("%d message replayed.", "%d messages replayed."),
            frozenset({MessageOutcome.PUBLISHED, MessageOutcome.HANDLED}),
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
        topics = Counter(_changeable(action, free).values_list("topic", flat=True))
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


def _changeable(action: MessageAction, ticked: OutboxMessageQuerySet) -> OutboxMessageQuerySet:
    """Return the ticked messages whose row or deliveries the action applies to."""
    takes = action.action.takes
    if action.changes_deliveries:
        takes |= Q(
            message_id__in=list(action.deliveries(ticked).values_list("message_id", flat=True))
        )
    return ticked.filter(takes)


def _to_run_again(
    action: MessageAction, chosen: Chosen, among: OutboxMessageQuerySet
) -> QuerySet[Delivery]:
    """Return the deliveries that a requeue or a restore would change, for the confirmation's warnings."""
    selection = chosen.selection
    if selection is None:
        return action.deliveries(among.filter(pk__in=chosen.ids))
    rows = selection.outcome.candidates() if selection.outcome else None
    if rows is None:
        return Delivery.objects.using(among.db).none()
    ids = (selection.after + 1, chosen.last_id(among))
    own = selection.messages(among).filter(id__range=ids, message_id=OuterRef("message_id"))
    return rows.using(among.db).filter(action.takes_delivery(selection), ~has_none(own))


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
        search = rest.search(self._action(step.plan).takes_now(selection), among=among)
        for batch in search.batches(most=_PER_STEP, seconds=step.seconds_left):
            ids = [match.id for match in _among(batch.matches, step.plan.get("counted", ()))]
            if ids and "first" not in step.plan:
                step.record(first=ids[0])
            for start in range(0, len(ids), CHUNK):
                if start and not step.seconds_left:
                    return False
                self._change(step, search.wanted, ids[start : start + CHUNK], selection)
            step.record(after=batch.looked_to or step.plan["last"])
        return bool(step.plan["after"] >= step.plan["last"])

    def _action(self, plan: dict[str, Any]) -> MessageAction:
        return ACTIONS[plan.get("action", self.name)]

    def _change(
        self,
        step: Step,
        among: OutboxMessageQuerySet,
        ids: list[int],
        selection: Selection | None = None,
    ) -> None:
        def record(done: Changed) -> None:
            step.record(
                done.changed,
                done.in_flight + done.others + done.forgotten + done.discarded,
                after=max(ids),
                in_flight=done.in_flight,
                forgotten=step.plan.get("forgotten", 0) + done.forgotten,
                discarded=step.plan.get("discarded", 0) + done.discarded,
                partly=step.plan.get("partly", 0) + done.partly,
            )

        action, reason, chunk = (
            self._action(step.plan),
            step.plan["reason"],
            among.filter(pk__in=ids),
        )
        include = Include.ALL if step.plan.get("include_forgotten") else Include.NONE
        if not action.changes_deliveries or (selection and not selection.outcome):
            action.action.apply(chunk, reason=reason, record=record, include=include)
            return
        skipped = skipped_by(step.plan, action.action.verb)
        if action.name == REQUEUE.name:
            chunk = chunk.filter(~has_delivery(skipped))
        with database_for(chunk.db).reading_many():
            matching = list(chunk.values_list("pk", flat=True))
        # The outbox comes first, so that a message which gets its delivery meanwhile is not missed.
        rows = self.admin.get_queryset(self.request).filter(pk__in=matching)
        done = action.action.apply(
            rows, reason=reason, record=lambda it: step.record(it.changed), include=include
        )
        deliveries = action.deliveries(rows, selection).exclude(skipped)
        message_ids = dict(deliveries.values_list("id", "message_id"))
        unsent = set[UUID]()
        if action.action is not DISCARD and include is Include.NONE:
            old = deliveries.filter(forgotten_deliveries(deliveries))
            unsent.update(old.values_list("message_id", flat=True))

        def record_deliveries(number: int) -> None:
            changed = min(number, len(set(message_ids.values())))
            others = max(done.others - changed - len(unsent), 0)
            record(Changed(changed, done.in_flight, others, done.forgotten + len(unsent)))

        change_deliveries(
            action.action,
            deliveries,
            list(message_ids),
            reason,
            record_deliveries,
            include_forgotten=include is Include.ALL,
        )

    def report(self, entry: AuditEntry) -> str:
        """Return a text that tells the user how many messages were changed and skipped."""
        names = ("in_flight", "forgotten", "discarded", "partly")
        in_flight, forgotten, discarded, partly = ((entry.plan or {}).get(it, 0) for it in names)
        others = entry.skipped - in_flight - forgotten - discarded
        return self._action(entry.plan or {}).report(
            Changed(entry.count, in_flight, others, forgotten, discarded, partly)
        )

    def origin(self, entry: AuditEntry) -> str:
        """Return the URL path of the task or the message list from which this action was started."""
        if task := (entry.plan or {}).get("from_task"):
            return Links(self.admin.admin_site, self.request).consumer(TASK, task)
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
    if selection.source or selection.event_id:
        return ""
    if selection.aggregate_id and not selection.aggregate_type:
        return ""
    options = {
        "topic": "".join(selection.topics),
        "task": selection.task,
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
    selection, overtaken, warnings = chosen.selection, 0, list[str]()
    forgotten, discarded = Counter[str](), Counter[str]()
    if action.name == REQUEUE.name and not seen.has_rest:
        messages, rows = _messages(among, chosen), None
        overtaken = count_overtaken(messages)
        if action.changes_deliveries:
            with database_for(among.db).reading_many():
                rows = _to_run_again(action, chosen, among)
                overtaken += count_passed(rows)
                warnings += chord_warnings(rows, max_chunks=2)
                seen = seen.with_questions(action.action.verb, rows)
        with database_for(among.db).reading_many():
            warnings += warnings_about(action.action, messages, rows, max_chunks=2)
            forgotten, unchanged = _not_requeued(action.action, messages, rows)
        seen = replace(seen, by_topic=seen.by_topic - unchanged)
    if action.action is REPLAY and not seen.has_rest:
        forgotten, discarded, unhandled, warnings = _not_replayed(action, chosen, among)
        by_topic = seen.by_topic - forgotten - discarded - unhandled
        seen = replace(seen, by_topic=by_topic, others=seen.others + unhandled.total())
    context = {
        "forgotten": forgotten and forgotten_text(forgotten.total()),
        "discarded": discarded and discarded_text(discarded.total()),
        "title": action.title,
        "action": action,
        "chosen": seen.chosen,
        "parts": [] if selection is None else list(selection.parts()),
        "preview": seen,
        "command": "" if selection is None else command_for(action, selection),
        "key": uuid4(),
        "counts_all": seen.has_rest or "count_all" in request.POST,
        "named": among.filter(pk__in=chosen.ids).order_by("id")[:NAMED]
        if chosen.ids and not seen.is_mixed
        else [],
        "discards": [] if seen.has_rest else _discards(action, chosen, among),
        "overtaken": overtaken,
        "warnings": warnings,
        "failed_elsewhere": action.action in (REQUEUE, DISCARD)
        and _count_failed_elsewhere(chosen, among),
        "from_task": _task_of_origin(request),
        "form": form or ReasonForm(),
        "back": _back(admin, request, chosen),
        "from_page": request.POST.get("from_page", ""),
        "list_query": _list_query(request, chosen),
    }
    return admin.respond(request, "confirm.html", context)


def _count_failed_elsewhere(chosen: Chosen, among: OutboxMessageQuerySet) -> int:
    if chosen.selection is None:
        return sum(map(len, failures_among(among.filter(pk__in=chosen.ids)).values()))
    if chosen.selection.outcome is not MessageOutcome.DEAD:
        return 0
    own = chosen.selection.messages(among).filter(is_message_of_letter())
    with database_for(among.db).reading_many():
        return dead_letters().using(among.db).filter(~has_none(own)).count()


def _not_requeued(
    action: Action, messages: OutboxMessageQuerySet, deliveries: QuerySet[Delivery] | None
) -> tuple[Counter[str], Counter[str]]:
    """Count by topic the messages that a requeue skips as forgotten, and those of them that no consumer gets."""
    ids = action.skips(messages, Include.NONE).forgotten
    dead = messages.dead().values_list("message_id", "topic") if ids else ()
    topics = {message_id: topic for message_id, topic in dead if message_id in ids}
    others = set[UUID]()
    if deliveries is not None:
        is_forgotten = forgotten_deliveries(deliveries)
        topics.update(deliveries.filter(is_forgotten).values_list("message_id", "topic"))
        if topics:
            others.update(deliveries.exclude(is_forgotten).values_list("message_id", flat=True))
    unchanged = Counter(topic for message_id, topic in topics.items() if message_id not in others)
    return Counter(topics.values()), unchanged


def _not_replayed(
    action: MessageAction, chosen: Chosen, among: OutboxMessageQuerySet
) -> tuple[Counter[str], Counter[str], Counter[str], list[str]]:
    """Count by topic the chosen messages that a replay skips as forgotten, discarded or unhandled. Add warnings."""
    unhandled = Counter[str]()
    ageing, partly = set[str](), 0
    forgotten, discarded = Counter[str](), Counter[str]()
    takes = action.takes_now(chosen.selection)
    messages: Messages = among.filter(takes, pk__in=chosen.ids)
    if chosen.selection is not None:
        messages = chosen.selection.search(takes, Q(id__lte=chosen.last_id(among)), among=among)
    for ids in id_chunks(messages):
        rows = OutboxMessage.objects.using(among.db).filter(pk__in=ids)
        skipped, topics = skipped_among(rows), rows.values_list("topic", flat=True)
        forgotten.update(topics.filter(message_id__in=skipped.forgotten))
        discarded.update(topics.filter(message_id__in=skipped.discarded))
        unhandled.update(topics.filter(message_id__in=skipped.unhandled))
        ageing.update(topics.filter(is_ageing()))
        partly += skipped.partly
    warnings = ageing_warning(ageing), partly_text(partly) if partly else ""
    return forgotten, discarded, unhandled, list(filter(None, warnings))


def _discards(
    action: MessageAction, chosen: Chosen, among: OutboxMessageQuerySet
) -> list[tuple[str, int, str]]:
    """Return the reason, the size and the filters of the largest discards that a restore would undo."""
    if action.action is not RESTORE or (selection := chosen.selection) is None:
        return []
    in_outbox = selection.messages(among).filter(RESTORE.takes)
    with database_for(among.db).reading_many():
        reasons = count_reasons(in_outbox, _to_run_again(action, chosen, among))
    return [
        (line, number, query_string(selection, error=line, undo=1))
        for line, number in reasons.most_common(NAMED)
    ]


def _messages(among: OutboxMessageQuerySet, chosen: Chosen) -> OutboxMessageQuerySet:
    if chosen.selection is None:
        return among.filter(pk__in=chosen.ids)
    ids = (chosen.selection.after + 1, chosen.last_id(among))
    return chosen.selection.messages(among).filter(id__range=ids)


def _apply(
    admin: MessagesAdmin, request: HttpRequest, action: MessageAction, reason: str
) -> HttpResponse:
    chosen = _chosen(admin, request, action)
    among = admin.get_queryset(request)
    title, selection = str(action.title), chosen.selection
    plan = replace(chosen, last=chosen.last_id(among)).plan(reason)
    plan |= {"action": action.slug, "from_task": _task_of_origin(request)}
    if action.action is not DISCARD:
        plan |= answers_in(request.POST)
    if selection is None:
        named = among.filter(pk__in=chosen.ids).order_by("id")
        selection = Selection(message_ids=tuple(named.values_list("message_id", flat=True)))
        plan["ids"] = list(chosen.ids)
        if action.name == REQUEUE.name and action.changes_deliveries:
            named = named.filter(~has_delivery(skipped_by(plan, action.action.verb)))
        write = partial(
            audit_rows, request, list(_changeable(action, named.not_leased())), title, reason
        )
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
