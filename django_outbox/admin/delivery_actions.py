"""The admin actions that requeue, retry or discard deliveries of one consumer, task or publisher.

A confirmation page counts the deliveries and asks for a reason. The action is then applied in steps,
as described in bulk.py.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from dataclasses import asdict, dataclass, replace
from datetime import datetime
from functools import partial
from typing import Any, Final
from uuid import uuid4

from django.contrib.admin.helpers import ACTION_CHECKBOX_NAME
from django.core.exceptions import BadRequest
from django.db import connections
from django.db.models import Count, Q, QuerySet
from django.http import Http404, HttpRequest, HttpResponse, HttpResponseRedirect, QueryDict
from django.utils.functional import Promise
from django.utils.translation import gettext as _
from django.utils.translation import gettext_lazy, ngettext_lazy

from django_outbox.admin.actions import INCLUDING, RESTORING
from django_outbox.admin.audit import audit_selection
from django_outbox.admin.base import MessagesAdmin
from django_outbox.admin.bulk import MessagesBulkAction
from django_outbox.admin.choosing import (
    NAMED,
    REMEMBERED,
    Choice,
    Preview,
    ReasonForm,
    answers_in,
    row_id,
    skipped_by,
    with_skipped,
)
from django_outbox.admin.deliveries import OFFERED_ON, STATE_LABELS, events_of, filters_in, visible
from django_outbox.admin.links import Links
from django_outbox.admin.lists import query_parameters
from django_outbox.admin.steps import KINDS
from django_outbox.databases import database_for, outbox_alias
from django_outbox.databases.clock import as_parameter, as_utc, read_clock
from django_outbox.deliveries.destinations import has_deliveries
from django_outbox.deliveries.lifecycle import count_passed
from django_outbox.models import AuditEntry, Delivery
from django_outbox.operations.audit import described
from django_outbox.operations.bulk import SELECTION, Step
from django_outbox.operations.messages.changes import CHUNK, DISCARD, REQUEUE, RESTORE, Action
from django_outbox.operations.messages.chords import chord_warnings
from django_outbox.operations.messages.deliveries import (
    applies_to,
    change_deliveries,
)
from django_outbox.operations.messages.delivery_lists import DeliveryList
from django_outbox.operations.messages.faults import Fault, having_fault, with_fault
from django_outbox.operations.messages.forgotten import forgotten_deliveries, forgotten_text
from django_outbox.operations.messages.selection import Selection
from django_outbox.operations.messages.task_names import task_of


@dataclass(frozen=True, slots=True)
class DeliveryAction:
    """An operation on deliveries, together with the texts that the admin shows for it."""

    action: Action
    title: Promise
    effect: Promise
    done: Promise
    is_dangerous: bool = False

    @property
    def name(self) -> str:
        """Return the prefix of the action's permission, which is the same as for outbox messages."""
        return self.action.name


ACTIONS: Final = {
    each.name: each
    for each in (
        DeliveryAction(
            REQUEUE,
            gettext_lazy("Requeue"),
            gettext_lazy(
                "These messages get all of their attempts again, only at this consumer. Fix the cause"
                " first, or they will fail again."
            ),
            ngettext_lazy("%d message requeued.", "%d messages requeued."),
        ),
        DeliveryAction(
            DISCARD,
            gettext_lazy("Discard"),
            gettext_lazy(
                "These messages will not be handled here, unless you restore them from the list of"
                " discarded messages before they are pruned. If an event has failed, a replay to all"
                " consumers can run it too. Other consumers still get them. Messages that they were"
                " blocking will be handled."
            ),
            ngettext_lazy("%d message discarded.", "%d messages discarded."),
            is_dangerous=True,
        ),
    )
}
_RETRY_NOW: Final = DeliveryAction(
    REQUEUE,
    gettext_lazy("Retry now"),
    gettext_lazy(
        "These messages become due at once, and keep the attempts that they have used. Fix the cause"
        " first, or they will fail again."
    ),
    ngettext_lazy("%d message is due now.", "%d messages are due now."),
)


_RESTORE: Final = DeliveryAction(
    RESTORE,
    gettext_lazy("Restore"),
    RESTORING,
    ngettext_lazy("%d message restored.", "%d messages restored."),
)
#: The form fields that say from which page an action was started.
_ORIGINS: Final = ("from_page", "from_table")


def action_for(name: str, state: str) -> DeliveryAction:
    """Return the action with this name in the words that fit the deliveries in this state."""
    if state == "discarded":
        return _RESTORE
    return _RETRY_NOW if name == REQUEUE.name and state != "dead" else ACTIONS[name]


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
        try:
            shown = form.get("shown_at")
            at = as_utc(datetime.fromisoformat(shown)) if shown else read_clock(outbox_alias())
        except (ValueError, OverflowError):
            raise BadRequest("The time at which the page was shown is not valid.") from None
        fault = form.get("fault", "")
        if fault and not (fault.isascii() and fault.isalnum()):
            raise BadRequest("The group of failures is not valid.")
        own = {
            "kind": kind,
            "name": name,
            "state": state,
            "fault": fault,
            "shown_at": at.isoformat(),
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

    def describe(self) -> str:
        """Describe the deliveries in English for the audit log, without the text of any error."""
        which = f"{len(self.ids)} selected" if self.ids else f"all {self.state}"
        if self.fault and not self.ids:
            which += " with one failure"
        if self.filters != Selection() and not self.ids:
            which += f", {described(self.filters)}"
        return f"{self.kind} {self.name}: {which}"


class BulkOnDeliveries(MessagesBulkAction):
    """The admin's bulk action that requeues, retries or discards deliveries.

    Each chunk commits together with the record of the action's progress.
    """

    subject = "deliveries"

    def work(self, step: Step) -> bool:
        """Change the next chunks of deliveries, and return whether the action is complete."""
        filters = Selection.from_json(step.plan.get(SELECTION, {}))
        chosen = Chosen(**step.plan["chosen"] | {"filters": filters})
        rows = chosen.narrowed(visible(self.admin, self.request, chosen.source.rows()))
        action = action_for(self.name, chosen.state).action
        skipped = skipped_by(step.plan, action.verb)
        rows, stored = rows.exclude(skipped), Delivery.objects.using(rows.db).exclude(skipped)
        include = action is DISCARD or bool(step.plan.get("include_forgotten"))
        while chunk := list(self._rest(rows, step.plan).values_list("id", flat=True)[:CHUNK]):
            ids = list(chosen.of_fault(stored.filter(id__in=chunk)).values_list("id", flat=True))
            own = stored.filter(applies_to(action), id__in=ids)
            forgotten = 0 if include else own.filter(forgotten_deliveries(own)).count()
            record = partial(self._record, step, len(ids), forgotten, chunk[-1])
            change_deliveries(
                action, stored, ids, step.plan["reason"], record, include_forgotten=include
            )
            if len(chunk) == CHUNK and not step.seconds_left:
                return False
        return True

    def _rest(self, rows: QuerySet[Delivery], plan: dict[str, Any]) -> QuerySet[Delivery]:
        """Return the deliveries that the action has not reached yet, in the order of its chunks."""
        if not ACTIONS[self.name].is_dangerous:
            return rows.filter(id__gt=plan["after"]).order_by("id")
        # Discarding a delivery moves the next one of its aggregate into the list. That one has a
        # higher id, so the action has already passed it if it starts with the newest.
        return (rows.filter(id__lt=plan["before"]) if "before" in plan else rows).order_by("-id")

    def _record(self, step: Step, number: int, forgotten: int, reached: int, changed: int) -> None:
        position = {"after": reached}
        if ACTIONS[self.name].is_dangerous:
            # The progress bar takes "after" as the number of ids that the action has passed.
            position = {"before": reached, "after": step.plan["last"] - reached}
        forgotten += step.plan.get("forgotten", 0)
        step.record(changed, number - changed, forgotten=forgotten, **position)

    def report(self, entry: AuditEntry) -> str:
        """Return a text that tells the user how many deliveries were changed and skipped."""
        action = action_for(self.name, (entry.plan or {})["chosen"]["state"])
        parts = [str(action.done % entry.count)]
        if forgotten := (entry.plan or {}).get("forgotten", 0):
            parts += [_("Skipped:"), forgotten_text(forgotten), str(INCLUDING)]
        return with_skipped(" ".join(parts), entry.skipped - forgotten)

    def origin(self, entry: AuditEntry) -> str:
        """Return the URL of the list from which the action was started."""
        chosen = (entry.plan or {})["chosen"]
        links = Links(self.admin.admin_site, self.request)
        if (entry.plan or {}).get("from_table"):
            return links.page("dead_letters")
        return links.consumer(chosen["kind"], chosen["name"], chosen["state"])


def action_page(admin: MessagesAdmin, request: HttpRequest, name: str) -> HttpResponse:
    """Show the confirmation page of the action ``name``, or start the action if the POST confirms it."""
    if name not in ACTIONS:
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
    form = ReasonForm(given if is_posted and "confirmed" in given else None)
    form.fields["reason"].required = action.is_dangerous
    if not form.is_valid():
        context = {"title": action.title, "action": action, "form": form, "back": back}
        context |= _preview(admin, links, chosen, action)
        context |= {"key": uuid4(), "origin": origin.items()}
        return admin.respond(request, "confirm_deliveries.html", context)
    reason = form.cleaned_data["reason"]
    plan: dict[str, Any] = chosen.plan(reason) | {"from_table": bool(origin["from_table"])}
    plan |= {} if action.is_dangerous else answers_in(given)
    # The previous release may continue this action, and fails on keys that it does not know. It must
    # fail if there are filters, which it would ignore.
    plan["chosen"] = {
        key: it for key, it in asdict(chosen).items() if key not in ("total", "filters")
    }
    if chosen.filters != Selection():
        plan["chosen"]["filters"], plan[SELECTION] = SELECTION, chosen.filters.as_json()
    return BulkOnDeliveries(admin, request, name).start(
        plan,
        chosen.describe(),
        reason=reason,
        back=back,
        write_admin_log=partial(
            audit_selection, request, chosen.describe(), str(action.title), reason
        ),
    )


def _preview(
    admin: MessagesAdmin, links: Links, chosen: Chosen, action: DeliveryAction
) -> dict[str, Any]:
    """Count, by topic, all deliveries that the action would change now."""
    rows = chosen.narrowed(visible(admin, links.request, chosen.source.rows()))
    rows = chosen.of_fault(rows.filter(applies_to(action.action)))
    found = list(rows.values_list("id", "topic")[: REMEMBERED + 1])
    ids = [pk for pk, _topic in found]
    by_topic = Counter(topic for _pk, topic in found)
    if len(found) > REMEMBERED:
        by_topic = Counter(dict(rows.values_list("topic").annotate(Count("id"))))
    topics = Counter[str]()
    for topic, number in by_topic.items():
        topics[task_of(topic) or topic] += number
    chosen = replace(chosen.remembering(ids), total=topics.total())
    first = Delivery.objects.using(rows.db).filter(id__in=sorted(ids)[:NAMED])
    named = list(with_fault(first).order_by("id"))
    fault = Fault.parse(named[0].fault) if named and chosen.fault and not chosen.ids else None
    named = named if len(ids) <= NAMED else []
    events = events_of(admin, links.request, (each.message_id for each in named))
    seen = Preview(chosen, topics, others=max(len(chosen.ids) - len(ids), 0))
    forgotten = Counter[str]()
    if not action.is_dangerous:
        seen = seen.with_questions(action.action.verb, rows, task_of)
        forgotten.update(rows.filter(forgotten_deliveries(rows)).values_list("topic", flat=True))
        seen = replace(seen, by_topic=seen.by_topic - forgotten)
    if seen.is_mixed:
        named = []  # The table of topics has the numbers without the calls that are left out.
    return {
        "chosen": chosen,
        "preview": seen,
        "kind_label": KINDS[chosen.kind],
        "state_label": STATE_LABELS[chosen.state],
        "parts": [] if chosen.ids else list(chosen.filters.parts()),
        "warnings": [] if action.is_dangerous else list(chord_warnings(rows, max_chunks=2)),
        "forgotten": forgotten and forgotten_text(forgotten.total()),
        "fault": fault,
        "overtaken": 0 if action.is_dangerous else count_passed(rows),
        "named": [(it, links.message(it.message_id), events.get(it.message_id)) for it in named],
    }
