"""The actions of the lists of deliveries of one consumer, task or publisher."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import asdict, dataclass, replace
from datetime import datetime
from functools import partial
from typing import Any, Final

from django.contrib.admin.helpers import ACTION_CHECKBOX_NAME
from django.core.exceptions import BadRequest
from django.db import connections
from django.db.models import Q, QuerySet
from django.http import Http404, HttpRequest, HttpResponse, HttpResponseRedirect, QueryDict
from django.utils.translation import gettext as _
from django.utils.translation import gettext_lazy, ngettext_lazy

from django_outbox.admin.audit import audit_selection
from django_outbox.admin.base import MessagesAdmin
from django_outbox.admin.choosing import NAMED, REMEMBERED, Choice, row_id, shown_at_in, unpack
from django_outbox.admin.confirming import (
    ACTIONS,
    AdminAction,
    Confirmation,
    Flow,
    Start,
    consent_in,
    parts_of,
)
from django_outbox.admin.deliveries import OFFERED_ON, events_of, filters_in, visible
from django_outbox.admin.links import Links
from django_outbox.admin.lists import query_parameters
from django_outbox.admin.rows import aggregate_of
from django_outbox.admin.steps import KINDS
from django_outbox.databases import database_for, outbox_alias
from django_outbox.databases.clock import as_parameter
from django_outbox.deliveries.destinations import has_deliveries
from django_outbox.foundation.logs.names import shown_name
from django_outbox.models import AuditEntry, Delivery
from django_outbox.operations.audit import described
from django_outbox.operations.bulk import SELECTION, Step
from django_outbox.operations.messages.changes import CHUNK, DISCARD, REQUEUE, Changed
from django_outbox.operations.messages.deliveries import applies_to
from django_outbox.operations.messages.delivery_lists import DeliveryList
from django_outbox.operations.messages.faults import Fault, having_fault, with_fault
from django_outbox.operations.messages.selection import Selection, every_message
from django_outbox.operations.messages.states import DELIVERY_STATES
from django_outbox.operations.selected.audience import Audience
from django_outbox.operations.selected.base import Consent
from django_outbox.operations.selected.deliveries import SelectedDeliveries
from django_outbox.operations.selected.meanwhile import is_newer_discard, missed_deliveries

_ACTIONS: Final = {
    "requeue": replace(
        ACTIONS["requeue"],
        effect=gettext_lazy(
            "These messages get all of their attempts again. Fix the cause first, or they will fail"
            " again."
        ),
    ),
    "discard": ACTIONS["discard"],
}
_RETRY_NOW: Final = replace(
    ACTIONS["requeue"],
    title=gettext_lazy("Retry now"),
    effect=gettext_lazy(
        "These messages become due at once, and keep the attempts that they have used. Fix the cause"
        " first, or they will fail again."
    ),
    done=ngettext_lazy("%d message is due now.", "%d messages are due now."),
)
#: The form fields that say from which page an action was started.
_ORIGINS: Final = ("from_page", "from_table")


def action_for(name: str, state: str) -> AdminAction:
    """Return the action with this name in the words that fit the deliveries in this state."""
    if state == "discarded":
        return ACTIONS["restore"]
    return _RETRY_NOW if name == REQUEUE.name and state != "dead" else _ACTIONS[name]


@dataclass(frozen=True, slots=True, kw_only=True)
class Chosen(Choice):
    """The deliveries that an action applies to: those with ``ids``, or else a whole list.

    No column says when a delivery was unblocked, so only ``counted`` keeps such a one out of the action.
    """

    kind: str
    name: str
    state: str
    fault: str
    shown_at: str
    """When the confirmation page was shown. A message that first fails after that is not changed."""
    filters: Selection = Selection()  # noqa: RUF009 - it is immutable

    @classmethod
    def read(cls, form: QueryDict, action: str) -> Chosen:
        """Parse the posted form. Raise ``BadRequest`` for input that no admin page would send."""
        kind, name, state = (form.get(each, "") for each in ("kind", "name", "state"))
        is_valid = kind in KINDS and name.isprintable() and state in OFFERED_ON[action]
        if not is_valid or not has_deliveries(outbox_alias()):
            raise BadRequest("This action is not available for these messages.")
        fault = form.get("fault", "")
        if fault and not (fault.isascii() and fault.isalnum()):
            raise BadRequest("The group of failures is not valid.")
        own = {
            "kind": kind,
            "name": name,
            "state": state,
            "fault": fault,
            "shown_at": shown_at_in(form),
            "filters": filters_in(form),
        }
        chosen = cls.posted(form, is_whole_list="everything" in form, **own)
        return chosen.limited(Delivery.objects.using(outbox_alias()))

    def fields(self) -> Iterator[tuple[str, str]]:
        yield from Choice.fields(self)
        yield from (
            (it, getattr(self, it)) for it in ("kind", "name", "state", "fault", "shown_at")
        )
        yield from query_parameters(self.filters).items()
        if not self.ids:
            yield "everything", "1"

    def of_discard(self, note: str) -> Iterator[tuple[str, str]]:
        """Yield the hidden inputs that choose only the deliveries of the discard with this note."""
        filters = replace(self.filters, error=note, is_for_undo=True)
        return replace(self, counted=(), packed="", total=0, filters=filters).fields()

    @property
    def source(self) -> DeliveryList:
        """Return the list from which the deliveries are taken."""
        if self.ids:  # A selected delivery may have moved to another list since it was shown.
            return DeliveryList(self.kind, self.name, "")
        return DeliveryList(self.kind, self.name, self.state, self.filters)

    def of_fault(self, rows: QuerySet[Delivery]) -> QuerySet[Delivery]:
        """Leave out the deliveries with another fault, unless they were selected one by one."""
        return rows if self.ids else having_fault(rows, self.fault)

    def narrowed(self, rows: QuerySet[Delivery]) -> QuerySet[Delivery]:
        """Leave out the deliveries that were not selected, or that have joined the list since."""
        if self.ids:
            return rows.filter(id__in=self.ids)
        if self.counted:
            return rows.filter(database_for(rows.db).has_pk_in(self.counted))
        at = as_parameter(datetime.fromisoformat(self.shown_at), connections[rows.db])
        later = {
            "dead": Q(finished_at__gt=at),
            "discarded": Q(finished_at__gt=at),
            "retrying": Q(started_at__gt=at),
            "due": Q(available_at__gt=at),
        }
        return rows.filter(id__lte=self.last).exclude(later.get(self.state, Q()))

    def describe(self, rows: QuerySet[Delivery]) -> str:
        """Describe the chosen ``rows`` in English for the audit log, without the text of any error."""
        which = f"all {self.state}"
        if self.ids:
            ids = tuple(rows.order_by("id").values_list("message_id", flat=True))
            which = described(Selection(message_ids=ids)) if ids else "no existing message"
        if self.fault and not self.ids:
            which += " with one failure"
        if self.filters != Selection() and not self.ids:
            which += f", {described(self.filters)}"
        return f"{self.kind} {self.name}: {which}"


class DeliveryFlow(Flow[Chosen]):
    """Changes the deliveries of one list. Each chunk commits together with the record of its progress."""

    subject = "deliveries"

    def action_in(self, plan: Mapping[str, Any]) -> AdminAction:
        """Return the action that a stored plan carries out."""
        return action_for(self.name, plan["chosen"]["state"])

    def preview(self, action: AdminAction, chosen: Chosen, audience: Audience) -> Confirmation:
        """Count, by topic, all deliveries that the action would change now."""
        rows = chosen.of_fault(self._rows(chosen).filter(applies_to(action.action)))
        ids = sorted(rows.values_list("id", flat=True))
        total = len(ids)
        if total <= REMEMBERED:  # Count exactly those that the form posts back.
            rows = Delivery.objects.using(rows.db).filter(database_for(rows.db).has_pk_in(ids))
        selected = SelectedDeliveries(action.action, rows, Consent(), is_counted=True)
        preview = selected.count()
        counts = preview.counts + Changed(others=max(len(chosen.ids) - total, 0))
        counted = replace(chosen.remembering(ids), total=total)
        seen = Confirmation(counted, counts, preview.by_topic(), audience)
        self._describe(seen, chosen, ids)
        seen.add_deliveries(every_message().none(), selected)
        return seen

    def _describe(self, seen: Confirmation, chosen: Chosen, ids: list[int]) -> None:
        """Say on the page which list the deliveries are from, and name them if they are few."""
        links = Links(self.admin.admin_site, self.request)
        first = Delivery.objects.using(outbox_alias()).filter(id__in=ids[:NAMED])
        named = list(with_fault(first).order_by("id"))
        seen.parts = [(KINDS[chosen.kind], shown_name(chosen.name))]
        if not chosen.ids:
            seen.parts += [
                (_("State"), DELIVERY_STATES[chosen.state].label),
                *parts_of(chosen.filters),
            ]
            seen.narrow = chosen.of_discard
            if chosen.fault and named:
                seen.context["fault"] = Fault.parse(named[0].fault)
        if len(ids) <= NAMED:
            events = events_of(self.admin, self.request, (each.message_id for each in named))
            for each in named:
                event = events.get(each.message_id)
                about = aggregate_of(event) if event else ""
                name = f"{each.topic} {each.message_id}"
                seen.named.append((about, name, links.message(each.message_id)))
        given = self.request.POST or self.request.GET
        seen.context["carried"] = {name: given.get(name, "") for name in _ORIGINS}
        seen.context["parent"] = (links.page("consumers"), _("Consumers and tasks"))

    def prepare(self, action: AdminAction, chosen: Chosen, reason: str, consent: Consent) -> Start:
        """Store the list and what the confirmation page has counted in it."""
        plan = chosen.plan()
        plan["from_table"] = bool(self.request.POST.get("from_table"))
        elsewhere = ("total", "packed", "filters")
        plan["chosen"] = {key: it for key, it in asdict(chosen).items() if key not in elsewhere}
        if chosen.filters != Selection():
            plan["chosen"]["filters"] = SELECTION
            plan[SELECTION] = chosen.filters.as_json()
        which = chosen.describe(self._rows(chosen))
        write = partial(audit_selection, self.request, which, str(action.title), reason)
        return Start(plan, which, write)

    def work(self, step: Step) -> bool:
        """Change the next chunks of deliveries, and return whether the action is complete."""
        filters = Selection.from_json(step.plan.get(SELECTION, {}))
        chosen = Chosen(**step.plan["chosen"] | {"filters": filters})
        action = self.action_in(step.plan).action
        consent = consent_in(step.plan)
        rows = self._rows(chosen)
        if action is DISCARD and chosen.counted and chosen.state != "dead":
            # A counted retry must not escape because it has become due.
            everywhere = DeliveryList(chosen.kind, chosen.name, "").rows()
            rows = chosen.narrowed(visible(self.admin, self.request, everywhere))
        rows = rows.exclude(consent.leaves_out(action.verb))
        shown_at = datetime.fromisoformat(chosen.shown_at)
        if chosen.state == "discarded":
            rows = rows.exclude(is_newer_discard(shown_at, rows.db))
        stored = Delivery.objects.using(rows.db)
        selected = SelectedDeliveries(action, stored, consent)
        shown = unpack(step.plan.get("packed", ""))
        while chunk := list(self._rest(rows, step.plan).values_list("id", flat=True)[:CHUNK]):
            ids = list(chosen.of_fault(stored.filter(id__in=chunk)).values_list("id", flat=True))
            if shown:
                ids = [pk for pk in ids if pk in shown]
            record = partial(self._record, step, len(ids), chunk[-1])
            if (
                chosen.ids and chosen.counted
            ):  # The page has promised to skip the other ticked ones.
                ids = sorted(set(ids).intersection(chosen.counted))
            selected.change(ids, step.plan["reason"], record)
            if len(chunk) == CHUNK and not step.seconds_left:
                return False
        if action is DISCARD:
            self.warn_of(step, missed_deliveries(shown_at, chosen.counted))
        return True

    def _rows(self, chosen: Chosen) -> QuerySet[Delivery]:
        return chosen.narrowed(visible(self.admin, self.request, chosen.source.rows()))

    def _rest(self, rows: QuerySet[Delivery], plan: dict[str, Any]) -> QuerySet[Delivery]:
        """Return the deliveries that the action has not reached yet, in the order of its chunks."""
        if not ACTIONS[self.name].is_dangerous:
            return rows.filter(id__gt=plan["after"]).order_by("id")
        # Discarding a delivery moves the next one of its aggregate into the list. That one has a
        # higher id, so the action has already passed it if it starts with the newest.
        return (rows.filter(id__lt=plan["before"]) if "before" in plan else rows).order_by("-id")

    def _record(self, step: Step, number: int, reached: int, done: Changed) -> None:
        position = {"after": reached}
        if ACTIONS[self.name].is_dangerous:
            # The progress bar takes "after" as the number of ids that the action has passed.
            position = {"before": reached, "after": step.plan["last"] - reached}
        others = Changed(others=number - done.changed - done.skipped)
        self.record(step, done + others, **position)

    def origin(self, entry: AuditEntry) -> str:
        """Return the URL of the list from which the action was started."""
        chosen = (entry.plan or {})["chosen"]
        links = Links(self.admin.admin_site, self.request)
        if (entry.plan or {}).get("from_table"):
            return links.page("dead_letters")
        return links.consumer(chosen["kind"], chosen["name"], chosen["state"])


def action_page(admin: MessagesAdmin, request: HttpRequest, name: str) -> HttpResponse:
    """Show the confirmation page of the action ``name``, or start the action if the POST confirms it."""
    if name not in _ACTIONS:
        raise Http404
    admin.require_permission(request, name)
    links, is_posted = Links(admin.admin_site, request), request.method == "POST"
    given = (request.POST if is_posted else request.GET).copy()
    if not is_posted and "kind" not in given:  # A redirect to the login page loses the POST data.
        return HttpResponseRedirect(links.page("consumers"))
    is_empty = "everything" not in given and ACTION_CHECKBOX_NAME not in given
    if is_empty:
        given["everything"] = "1"  # Only to read the rest of the form.
    chosen = Chosen.read(given, name)
    action, origin = action_for(name, chosen.state), {it: given.get(it, "") for it in _ORIGINS}
    back = links.consumer(chosen.kind, chosen.name, chosen.state)
    if is_empty:
        return admin.redirect_with_message(request, _("Select at least one message."), back)
    if origin["from_page"]:
        back = admin.page_address(row_id(origin["from_page"]))
    elif origin["from_table"]:
        back = links.page("dead_letters")
    flow = DeliveryFlow(admin, request, action.slug)
    return flow.respond(action, chosen, back, needs_reason=action.is_dangerous)
