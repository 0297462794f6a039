"""The actions of the list of messages, on ticked messages or on all matches of a filter.

An action on a filter covers the matches on all pages, oldest first. It is limited to those that the
confirmation page counted or, if there were too many, to messages that were enqueued before then.
It changes only the deliveries that the rows of the list stand for.
"""

from __future__ import annotations

import shlex
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from datetime import datetime
from functools import partial
from typing import Any
from uuid import UUID

from django.contrib.admin.helpers import ACTION_CHECKBOX_NAME
from django.core.exceptions import BadRequest
from django.db.models import OuterRef, Q, QuerySet
from django.http import Http404, HttpRequest, HttpResponse, HttpResponseRedirect, QueryDict
from django.utils.translation import gettext as _

from django_outbox.admin.audit import audit_rows, audit_selection
from django_outbox.admin.base import MessagesAdmin
from django_outbox.admin.choosing import NAMED, Choice, row_id, shown_at_in, unpack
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
from django_outbox.admin.rows import aggregate_of
from django_outbox.databases import database_for
from django_outbox.databases.bounded import has_none
from django_outbox.databases.clock import DatabaseNow, read_clock
from django_outbox.databases.rows import chunks
from django_outbox.deliveries import conditions
from django_outbox.messages.routing import TASK_CONSUMERS, Kind, fitting_topic
from django_outbox.models import (
    AuditEntry,
    Delivery,
    DestinationKind,
    OutboxMessage,
    OutboxMessageQuerySet,
    Status,
)
from django_outbox.models.paused import read_pauses
from django_outbox.operations.audit import described
from django_outbox.operations.bulk import SELECTION, Step
from django_outbox.operations.messages.changes import (
    CHUNK,
    DISCARD,
    REPLAY,
    REQUEUE,
    RESTORE,
    Action,
    Changed,
)
from django_outbox.operations.messages.deliveries import applies_to
from django_outbox.operations.messages.failed import failures_among
from django_outbox.operations.messages.forgotten import ageing_warning, is_ageing
from django_outbox.operations.messages.outcomes import (
    candidates_for,
    dead_letters,
    has_delivery,
    has_outcomes,
    is_message_of_letter,
    listed_among,
)
from django_outbox.operations.messages.search import Match, MessageSearch
from django_outbox.operations.messages.selection import Selection, every_message
from django_outbox.operations.messages.states import MessageState
from django_outbox.operations.monitoring.tallies import TASK
from django_outbox.operations.selected.audience import Audience
from django_outbox.operations.selected.base import Consent
from django_outbox.operations.selected.deliveries import SelectedDeliveries
from django_outbox.operations.selected.meanwhile import (
    discarded_since,
    is_newer_discard,
    missed_messages,
)
from django_outbox.operations.selected.outbox import SelectedMessages

#: The most messages that a confirmation page counts without being asked to count all of them.
MOST = 100_000
#: The same for a replay, whose preview asks the inboxes about each message.
_MOST_REPLAYED = 10_000
#: Seconds for which a confirmation page searches for messages.
SECONDS = 1.5
#: The maximum number of matching messages that one request of a bulk action reads.
_PER_STEP = 20_000
#: The most deliveries to spare that a confirmation form posts back.
_SPARED = 50_000
_WAITING = MessageState.WAITING
#: No inbox skips these, so a replay of ticked rows includes them only if nothing else is ticked.
_UNDEDUPLICATED = (Kind.MAIL, Kind.CELERY_TASK)


@dataclass(frozen=True, slots=True)
class Chosen(Choice):
    """The messages that an action applies to: those with ``ids``, or all matches of a filter."""

    selection: Selection | None = None
    spared: tuple[str, ...] | None = None
    """The deliveries of the counted messages that the confirmation page has left out, if it knows them.

    Each is written as ``MESSAGE-DESTINATION`` with primary keys, because a replay can change its own id.
    """
    shown_at: str = ""
    """When the confirmation page began to count."""

    @classmethod
    def read(cls, form: QueryDict) -> Chosen:
        """Parse the posted form. Raise ``BadRequest`` for input that no admin page would send."""
        selection = selection_in(form.get("filters", "")) if "filters" in form else None
        if selection is None and "filters" in form:
            raise BadRequest("The submitted filters are not valid.")
        spared = tuple(form.get("spared", "").split()) if "spared" in form else None
        for each in spared or ():
            for number in each.split("-", 1):
                row_id(number)
        own = {"selection": selection, "spared": spared, "shown_at": shown_at_in(form)}
        return cls.posted(form, is_whole_list=selection is not None, **own)

    def fields(self) -> Iterator[tuple[str, str]]:
        yield from Choice.fields(self)
        yield "shown_at", self.shown_at
        if self.selection is not None:
            yield "filters", query_string(self.selection)
        if self.spared is not None:
            yield "spared", " ".join(self.spared)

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
    """How an action follows listed messages to their deliveries."""

    action: Action
    listed: Selection
    """The filters of the list."""
    is_ticked: bool = False
    spared: frozenset[str] | None = None
    """As in ``Chosen``. If they are known, all other deliveries are changed, whatever their state is now."""
    is_for_all: bool = False
    """Whether the action covers all deliveries of a message, and not only those that its row stands for."""

    @property
    def has_deliveries(self) -> bool:
        if not (self.is_ticked or self.listed.outcome):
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
        keys = self._keys_of(messages)
        if self.spared is not None:
            ids = [pk for pk, pair in _unfinished(keys).items() if pair not in self.spared]
        elif self.is_for_all:
            ids = list(_unfinished(keys))
        else:
            ids = self._listed_ids(list(keys))
        rows = Delivery.objects.using(messages.db).filter(id__in=ids)
        return rows.filter(self._takes_delivery())

    def divide(self, counted: Sequence[int]) -> tuple[QuerySet[Delivery], tuple[str, ...]]:
        """Return the deliveries of these messages that the action changes, and those that it spares."""
        changed: set[int] = set()
        spared: list[str] = []
        for ids in chunks(counted):
            messages = every_message().filter(id__in=ids)
            changed.update(self.deliveries(messages).values_list("id", flat=True))
            unfinished = _unfinished(dict(messages.values_list("message_id", "id")))
            spared += (pair for pk, pair in unfinished.items() if pk not in changed)
        database = database_for(every_message().db)
        rows = Delivery.objects.using(database.alias)
        rows = rows.filter(database.has_pk_in(sorted(changed))) if changed else rows.none()
        return rows, tuple(spared)

    def all_deliveries(self, messages: OutboxMessageQuerySet) -> QuerySet[Delivery]:
        """Return ``deliveries()`` for all matches of a filter, however many they are."""
        rows = candidates_for(self.listed.outcome) if self.listed.outcome else None
        if rows is None:
            return Delivery.objects.using(messages.db).none()
        own = messages.filter(message_id=OuterRef("message_id"))
        rows = rows.using(messages.db).filter(destination__kind__in=DestinationKind.values)
        return rows.filter(self._takes_delivery(), ~has_none(own))

    def consumers(self, pks: Sequence[int]) -> dict[UUID, set[str]]:
        """Return the consumers for which the action changes each of these messages, by message id."""
        found = defaultdict[UUID, set[str]](set)
        for ids in chunks(pks if self.has_deliveries else ()):
            rows = _named(self.deliveries(every_message().filter(id__in=ids)))
            for message_id, name in rows.values_list("message_id", "destination__name"):
                found[message_id].add(name)
        return found

    def all_consumers(self, chosen: Chosen, among: OutboxMessageQuerySet) -> set[str]:
        """Return the consumers for which the action changes any match of the filter."""
        if chosen.counted or not self.has_deliveries:
            return set().union(*self.consumers(chosen.counted).values())
        rows = _named(self.all_deliveries(chosen.messages(among))).order_by()
        with database_for(among.db).reading_many():
            return set(rows.values_list("destination__name", flat=True).distinct())

    def _keys_of(self, messages: OutboxMessageQuerySet) -> dict[UUID, int]:
        """Return the primary keys, by message id, of the messages whose deliveries the action can change."""
        has_left = Q(status=Status.PUBLISHED)
        if self.action is DISCARD:  # The discard of a replay makes its message published again.
            has_left |= Q(pk__in=list(_replays(messages).not_leased().values_list("pk", flat=True)))
        return dict(messages.filter(has_left).values_list("message_id", "id"))

    def _listed_ids(self, message_ids: list[UUID]) -> list[int]:
        """Return the ids of the deliveries that the list's rows of these messages stand for."""
        rows = self.listed.listed_deliveries(message_ids, read_pauses(every_message().db))
        by_message = defaultdict[UUID, list[Any]](list)
        for each in rows.values_list("id", "message_id", "rank", named=True):
            by_message[each.message_id].append(each)
        tab = self.listed.outcome
        if tab is None and self.action is RESTORE:
            tab = MessageState.DISCARDED
        return [each.id for own in by_message.values() for each in listed_among(own, tab)]

    def _takes_delivery(self) -> Q:
        found = applies_to(self.action)
        if self.action is REQUEUE:  # A countdown is not a failure.
            found &= ~Q(conditions.POSTPONED, last_cause="")
        if self.listed.error and not self.is_ticked and self.spared is None:
            found &= self.listed.has_error()
        return found


def _named(rows: QuerySet[Delivery]) -> QuerySet[Delivery]:
    """Leave out the calls of tasks, whose consumer says nothing about them."""
    return rows.exclude(destination__name__in=TASK_CONSUMERS)


def _replays(messages: OutboxMessageQuerySet) -> OutboxMessageQuerySet:
    """Return the messages that are in the outbox again because of a replay."""
    return messages.filter(status__in=DISCARD.statuses, replayed_at__isnull=False)


def _unfinished(keys: dict[UUID, int]) -> dict[int, str]:
    """Return the deliveries of these messages that are not done, as in ``Chosen.spared``, by their ids."""
    rows = Delivery.objects.using(every_message().db).filter(message_id__in=list(keys))
    rows = rows.filter(destination__kind__in=DestinationKind.values)
    found = rows.values_list("id", "message_id", "destination_id", "status")
    return {
        pk: f"{keys[message_id]}-{destination_id}"
        for pk, message_id, destination_id, status in found
        if status != Status.DONE
    }


def _among(matches: Sequence[Match], counted: Iterable[int]) -> Sequence[Match]:
    """Leave out the matches that the confirmation page did not count, if their ids are known."""
    known = frozenset(counted)
    return [match for match in matches if match.id in known] if known else matches


class MessageFlow(Flow[Chosen]):
    """Changes listed messages and the deliveries that give them their state. Both count as messages."""

    subject = "messages"

    def preview(self, action: AdminAction, chosen: Chosen, audience: Audience) -> Confirmation:
        """Count the chosen messages by topic.

        For a filter, counting stops after ``MOST`` messages or ``SECONDS`` seconds, unless the operator
        has asked to count all of them.
        """
        among = self.admin.get_queryset(self.request)
        chosen = replace(chosen, shown_at=read_clock(among.db).isoformat())
        reach = self._reach(action, chosen)
        if chosen.selection is None:
            seen = self._count_ticked(reach, chosen, among, audience)
        else:
            seen = self._count_matches(reach, chosen, among, audience)
            seen.parts = parts_of(chosen.selection)
            seen.context["command"] = command_for(action, chosen.selection)
            if action.action is RESTORE:
                seen.narrow = partial(_of_discard, chosen.selection, _task_of_origin(self.request))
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

    def _reach(self, action: AdminAction, chosen: Chosen) -> _Reach:
        if chosen.selection is not None:
            return _Reach(action.action, chosen.selection)
        listed = selection_in(_list_query(self.request, chosen)) or Selection()
        is_for_all = bool(self.request.POST.get("from_page"))
        return _Reach(action.action, listed, is_ticked=True, is_for_all=is_for_all)

    def _count_ticked(
        self, reach: _Reach, chosen: Chosen, among: OutboxMessageQuerySet, audience: Audience
    ) -> Confirmation:
        ticked = chosen.messages(among)
        # Read the leases only once, because a lease can start or expire between two queries.
        in_flight = list(ticked.in_flight().values_list("pk", flat=True))
        free = ticked.exclude(pk__in=in_flight)
        changeable = reach.changeable(free)
        if reach.action.reruns_tasks and ticked.exclude(kind__in=_UNDEDUPLICATED).exists():
            changeable = changeable.exclude(kind__in=_UNDEDUPLICATED)
        rows = changeable.values_list("id", "status", "topic")
        matches = [Match(*row, error="", is_in_flight=False) for row in rows]
        seen = _counted(reach, chosen, among, matches, audience)
        seen.counts += Changed(in_flight=len(in_flight), others=free.count() - len(matches))
        seen.named = [
            (
                aggregate_of(each),
                f"{each.topic} {each.message_id}",
                self.admin.page_address(each.pk),
            )
            for each in ticked.order_by("id")[:NAMED]
        ]
        return seen

    def _count_matches(
        self, reach: _Reach, chosen: Chosen, among: OutboxMessageQuerySet, audience: Audience
    ) -> Confirmation:
        selection = reach.listed
        last = chosen.last_id(among)
        chosen = replace(chosen, last=last)
        conditions = (reach.takes_now(selection), Q(id__lte=last))
        most = min(MOST, _MOST_REPLAYED) if reach.action is REPLAY else MOST
        found = selection.find(*conditions, among=among, most=most, seconds=SECONDS)
        matches = found.matches
        # A search that was narrowed to a range of ids may have missed matches outside that range.
        if found.selection is not selection or (found.looked_to or last) < last:
            if "count_all" not in self.request.POST:
                counts = Changed(len(matches))
                return Confirmation(chosen, counts, Counter(), audience, has_rest=True)
            batches = selection.search(*conditions, among=among).batches()
            matches = [match for batch in batches for match in batch.matches]
        return _counted(reach, chosen, among, _among(matches, chosen.counted), audience)

    def prepare(self, action: AdminAction, chosen: Chosen, reason: str, consent: Consent) -> Start:
        """Store the ticked ids, or the filters and what the confirmation page has counted."""
        request = self.request
        among = self.admin.get_queryset(request)
        title = str(action.title)
        plan = replace(chosen, last=chosen.last_id(among)).plan()
        plan |= {"action": action.slug, "from_task": _task_of_origin(request)}
        plan["counted"] = chosen.counted
        plan["shown_at"] = chosen.shown_at
        if chosen.spared is not None:
            plan["spared"] = chosen.spared
        reach = replace(self._reach(action, chosen), spared=_spared_in(plan))
        if selection := chosen.selection:
            plan[SELECTION] = selection.as_json()
            plan["after"] = selection.after
            which = _("everything that matches: %s") % described(selection)
            logged = _logged(selection, reach.all_consumers(chosen, among))
            return Start(plan, logged, partial(audit_selection, request, which, title, reason))
        plan["ids"] = list(chosen.ids)
        named = chosen.messages(among).order_by("id")
        ids = tuple(named.values_list("message_id", flat=True))
        counted = named.filter(pk__in=chosen.counted or chosen.ids)
        rows = list(reach.changeable(_accepted(reach, counted, consent).not_leased()))
        consumers = reach.consumers([each.pk for each in rows])
        logged = "no existing message"
        if ids:
            logged = _logged(Selection(message_ids=ids), set().union(*consumers.values()))
        return Start(plan, logged, partial(_audit_each, request, rows, consumers, title, reason))

    def work(self, step: Step) -> bool:
        """Change the next chunks of messages, and return whether the action is complete."""
        if not self._change_next(step):
            return False
        if self.name == DISCARD.name and (shown_at := _shown_at(step.plan)):
            missed = missed_messages(shown_at, step.plan["counted"], _spared_in(step.plan))
            self.warn_of(step, missed)
        return True

    def _change_next(self, step: Step) -> bool:
        among = self.admin.get_queryset(self.request)
        action = self.action_in(step.plan).action
        if step.plan["after"] >= step.plan["last"]:
            return True
        if "ids" in step.plan:
            reach = _Reach(action, Selection(), is_ticked=True, spared=_spared_in(step.plan))
            ids = list(step.plan.get("counted") or step.plan["ids"])
            # The confirmation page has promised to skip these, whatever their state is now.
            uncounted = among.filter(pk__in=set(step.plan["ids"]).difference(ids))
            in_flight = uncounted.in_flight().count()
            skipped = Changed(in_flight=in_flight, others=uncounted.count() - in_flight)
            self._change(step, reach, among, ids, skipped)
            return True
        selection = Selection.from_json(step.plan[SELECTION])
        spared = _spared_in(step.plan)
        if action is DISCARD and spared is not None and selection.outcome in _WAITING.parts:
            # A counted retry must not escape because it has become due.
            selection = replace(selection, outcome=_WAITING)
        reach = _Reach(action, selection, spared=spared)
        rest = replace(selection, after=step.plan["after"], before=step.plan["last"] + 1)
        search = rest.search(reach.takes_now(selection), among=among)
        counted = step.plan.get("counted") or unpack(step.plan.get("packed", ""))
        for batch in search.batches(most=_PER_STEP, seconds=step.seconds_left):
            ids = [match.id for match in _among(batch.matches, counted)]
            if ids and "first" not in step.plan:
                step.record(first=ids[0])
            for start in range(0, len(ids), CHUNK):
                if start and not step.seconds_left:
                    return False
                self._change(step, reach, search.wanted, ids[start : start + CHUNK], Changed())
            step.record(after=batch.looked_to or step.plan["last"])
        return bool(step.plan["after"] >= step.plan["last"])

    def _change(
        self,
        step: Step,
        reach: _Reach,
        among: OutboxMessageQuerySet,
        ids: list[int],
        skipped: Changed,
    ) -> None:
        """Change one chunk. Each transaction commits together with the record of its progress."""
        reason = step.plan["reason"]
        consent = consent_in(step.plan)
        apply = partial(
            reach.action.apply,
            reason=reason,
            include=consent.forgotten,
            out_of_order=consent.out_of_order,
        )
        after = max(step.plan.get("ids") or ids)

        def record(done: Changed) -> None:
            self.record(step, done + skipped, after=after)

        chunk = among.filter(pk__in=ids)
        if kept := _with_newer_discard(reach, step.plan, ids):
            skipped += Changed(others=len(kept))
            chunk = chunk.exclude(pk__in=kept)
            if not chunk.exists():
                record(Changed())
                return
        if not reach.has_deliveries:
            apply(chunk, record=record)
            return
        with database_for(chunk.db).reading_many():
            matching = list(_accepted(reach, chunk, consent).values_list("pk", flat=True))
        # The outbox comes first, so that a message which gets its delivery meanwhile is not missed.
        rows = self.admin.get_queryset(self.request).filter(pk__in=matching)
        replays = set(_replays(rows).values_list("message_id", flat=True))
        first = apply(rows, record=lambda done: step.record(done.changed))
        allowed = Q()
        if reach.action is RESTORE and (shown_at := _shown_at(step.plan)):
            allowed = ~is_newer_discard(shown_at, rows.db)
        reached = reach.deliveries(rows).filter(allowed)
        deliveries = SelectedDeliveries(reach.action, reached, consent)
        message_ids = dict(deliveries.changeable().values_list("id", "message_id"))
        forgotten = len(set(deliveries.forgotten().values_list("message_id", flat=True)))

        def record_as_messages(done: Changed) -> None:
            # A discarded replay has already been counted with its outbox row.
            changed = min(done.changed, len(set(message_ids.values()) - replays))
            others = max(first.others - changed - forgotten, 0)
            record(Changed(changed, first.in_flight, others, first.forgotten + forgotten))

        # With a second list of ids, PostgreSQL would search its index once for each pair of them.
        unlisted = replace(deliveries, rows=Delivery.objects.using(rows.db).filter(allowed))
        unlisted.change(list(message_ids), reason, record_as_messages)

    def origin(self, entry: AuditEntry) -> str:
        """Return the URL path of the task or the message list from which this action was started."""
        if task := (entry.plan or {}).get("from_task"):
            return Links(self.admin.admin_site, self.request).consumer(TASK, task)
        return self.admin.list_address()


def _logged(selection: Selection, consumers: Iterable[str]) -> str:
    """Describe the messages and their consumers for the audit log."""
    names = ", ".join(sorted(consumers))
    return f"{described(selection)}, for {names}" if names else described(selection)


def _audit_each(
    request: HttpRequest,
    rows: Sequence[OutboxMessage],
    consumers: Mapping[UUID, set[str]],
    title: str,
    reason: str,
) -> None:
    """Write an entry that names its consumers into Django's admin log for each message."""
    by_names = defaultdict[str, list[OutboxMessage]](list)
    for row in rows:
        by_names[", ".join(sorted(consumers.get(row.message_id, ())))].append(row)
    for names, own in by_names.items():
        audit_rows(request, own, f"{title} ({names})" if names else title, reason)


def _accepted(
    reach: _Reach, messages: OutboxMessageQuerySet, consent: Consent
) -> OutboxMessageQuerySet:
    """Leave out the interrupted and revoked calls that the operator has not asked for."""
    if reach.action is DISCARD or not reach.has_deliveries:
        return messages
    return messages.filter(~has_delivery(consent.leaves_out(reach.action.verb)))


def _spared_in(plan: dict[str, Any]) -> frozenset[str] | None:
    return frozenset(plan["spared"]) if "spared" in plan else None


def _shown_at(plan: dict[str, Any]) -> datetime | None:
    return datetime.fromisoformat(plan["shown_at"]) if plan.get("shown_at") else None


def _with_newer_discard(reach: _Reach, plan: dict[str, Any], ids: list[int]) -> list[int]:
    """Return those of the messages for which a restore would undo a discard that its preview lacked."""
    shown_at = _shown_at(plan)
    if shown_at is None or reach.action is not RESTORE:
        return []
    rows = every_message().filter(id__in=ids)
    if reach.spared is not None:
        rows = rows.filter(RESTORE.takes)  # The deliveries of the others are left out one by one.
    return discarded_since(shown_at, rows)


def _of_discard(selection: Selection, task: str, note: str) -> list[tuple[str, str]]:
    return [("filters", query_string(selection, error=note, undo=1)), ("from_task", task)]


def _counted(
    reach: _Reach,
    chosen: Chosen,
    among: OutboxMessageQuerySet,
    matches: Sequence[Match],
    audience: Audience,
) -> Confirmation:
    """Preview the action on the messages that were found, and on their deliveries."""
    action = reach.action
    chosen = replace(chosen.remembering([each.id for each in matches]), spared=None)
    messages = chosen.messages(among)
    rows: QuerySet[Delivery] = Delivery.objects.using(among.db).none()
    if reach.has_deliveries and matches and chosen.counted:
        rows, spared = reach.divide([each.id for each in matches])
        chosen = replace(chosen, spared=spared if len(spared) <= _SPARED else None)
    elif reach.has_deliveries and matches:
        rows = reach.all_deliveries(messages)
    deliveries = SelectedDeliveries(action, rows, Consent(), is_counted=True)
    if action is DISCARD:  # Before the outbox rows, because those of a replay may have deliveries.
        with database_for(among.db).reading_many():
            audience.add_deliveries(action.verb, rows)
    selected = SelectedMessages(action, MessageSearch(messages), Consent())
    preview = selected.preview_of(matches, audience)
    seen = Confirmation(chosen, preview.counts, preview.by_topic(), audience)
    if action is REPLAY:
        seen.warnings += _replay_warnings(matches)
    elif action is not DISCARD:
        with database_for(among.db).reading_many():
            forgotten = set(deliveries.forgotten().values_list("message_id", flat=True))
            untouched = deliveries.untouched()
            seen.counts += Changed(-untouched.total(), forgotten=len(forgotten))
            seen.by_topic -= untouched
            seen.add_deliveries(messages, deliveries)
    return seen


def _replay_warnings(matches: Sequence[Match]) -> Iterator[str]:
    ageing = set[str]()
    for ids in chunks([each.id for each in matches]):
        rows = every_message().filter(is_ageing(), id__in=ids)
        ageing.update(rows.values_list("topic", flat=True))
    if warning := ageing_warning(ageing):
        yield warning


def _count_failed_elsewhere(chosen: Chosen, among: OutboxMessageQuerySet) -> int:
    if chosen.selection is None:
        return sum(map(len, failures_among(among.filter(pk__in=chosen.ids)).values()))
    if chosen.selection.outcome is not MessageState.DEAD:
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
    if selection.source or selection.event_id or selection.causation_id:
        return ""
    if selection.aggregate_id and not selection.aggregate_type:
        return ""
    if selection.task and selection.topics:  # A command refuses this combination.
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
    flow = MessageFlow(admin, request, action.slug)
    return flow.respond(action, chosen, _back(admin, request, chosen))


def confirmation_page(admin: MessagesAdmin, request: HttpRequest, name: str) -> HttpResponse:
    """Show the confirmation page for one of Django's own actions, which never starts the action."""
    action = ACTIONS[name]
    chosen = _chosen(admin, request, action)
    flow = MessageFlow(admin, request, action.slug)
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
    if chosen.selection is not None and action.action is REPLAY:
        return replace(chosen, selection=replace(chosen.selection, with_sent=True))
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
