"""The admin actions that retry or discard deliveries of one consumer, task or publisher.

A confirmation page counts the deliveries and asks for a reason. The action is then applied in steps,
as described in bulk.py.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from dataclasses import asdict, dataclass
from datetime import datetime
from functools import partial
from typing import Any, Final
from uuid import uuid4

from django.contrib.admin.helpers import ACTION_CHECKBOX_NAME
from django.core.exceptions import BadRequest
from django.db import connections
from django.db.models import Q, QuerySet
from django.http import Http404, HttpRequest, HttpResponse, HttpResponseRedirect, QueryDict
from django.utils.functional import Promise
from django.utils.translation import gettext as _
from django.utils.translation import gettext_lazy, ngettext_lazy

from django_outbox.admin.audit import audit_rows, audit_selection
from django_outbox.admin.base import MessagesAdmin
from django_outbox.admin.bulk import MessagesBulkAction
from django_outbox.admin.choosing import NAMED, Choice, Preview, ReasonForm, row_id, with_skipped
from django_outbox.admin.deliveries import OFFERED_ON, STATE_LABELS, visible
from django_outbox.admin.links import Links
from django_outbox.admin.steps import KINDS
from django_outbox.databases import database_for, outbox_alias
from django_outbox.databases.clock import as_parameter, as_utc, read_clock
from django_outbox.deliveries.destinations import has_deliveries
from django_outbox.deliveries.lifecycle import State, is_discardable, is_waiting_for_retry
from django_outbox.deliveries.vendors import store_for
from django_outbox.models import AuditEntry, Delivery
from django_outbox.operations.bulk import Step
from django_outbox.operations.messages import delivery_lists
from django_outbox.operations.messages.changes import CHUNK, discard_line
from django_outbox.operations.messages.delivery_lists import DeliveryList
from django_outbox.operations.messages.task_names import task_of
from django_outbox.operations.monitoring.figures import COUNTED


@dataclass(frozen=True, slots=True)
class DeliveryAction:
    """An operation on deliveries, together with the texts that the admin shows for it."""

    name: str
    """The prefix of the action's permission, which is the same as for outbox messages."""
    applies: Q
    title: Promise
    effect: Promise
    done: Promise
    is_dangerous: bool = False


ACTIONS: Final = {
    each.name: each
    for each in (
        DeliveryAction(
            "requeue",
            State.DEAD.condition | is_waiting_for_retry(),
            gettext_lazy("Retry now"),
            gettext_lazy(
                "These messages become due at once. A dead message gets all of its attempts again."
                " Fix the cause first, or the messages will fail again."
            ),
            ngettext_lazy("%d message is due now.", "%d messages are due now."),
        ),
        DeliveryAction(
            "discard",
            is_discardable(),
            gettext_lazy("Discard"),
            gettext_lazy(
                "These messages will not be handled here, unless you replay them to this consumer. Other"
                " consumers still get them. Messages that they were blocking will be handled."
            ),
            ngettext_lazy("%d message discarded.", "%d messages discarded."),
            is_dangerous=True,
        ),
    )
}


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

    @classmethod
    def read(cls, form: QueryDict, action: DeliveryAction) -> Chosen:
        """Parse the posted form. Raise ``BadRequest`` for input that no admin page would send."""
        kind, name, state = (form.get(each, "") for each in ("kind", "name", "state"))
        is_valid = kind in KINDS and name.isprintable() and state in OFFERED_ON[action.name]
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
        }
        chosen = cls.posted(form, is_whole_list="everything" in form, **own)
        return chosen.limited(Delivery.objects.using(outbox_alias()))

    def fields(self) -> Iterator[tuple[str, str]]:
        yield from Choice.fields(self)
        yield from (
            (it, getattr(self, it)) for it in ("kind", "name", "state", "fault", "shown_at")
        )
        if not self.ids:
            yield "everything", "1"

    @property
    def source(self) -> DeliveryList:
        """Return the list from which the deliveries are taken."""
        if self.ids:  # A selected delivery may have moved to another list since it was shown.
            return DeliveryList(self.kind, self.name, "")
        return DeliveryList(self.kind, self.name, self.state, self.fault)

    def narrowed(self, rows: QuerySet[Delivery]) -> QuerySet[Delivery]:
        """Leave out the deliveries that were not selected, or that have joined the list since."""
        if self.ids:
            return rows.filter(id__in=self.ids)
        if self.counted:
            return rows.filter(database_for(rows.db).has_pk_in(self.counted))
        at = as_parameter(datetime.fromisoformat(self.shown_at), connections[rows.db])
        later = {
            "dead": Q(finished_at__gt=at),
            "retrying": Q(started_at__gt=at),
            "due": Q(available_at__gt=at),
        }
        return rows.filter(id__lte=self.last).exclude(later.get(self.state, Q()))

    def describe(self) -> str:
        """Describe the deliveries in English for the audit log, without the text of any error."""
        which = f"{len(self.ids)} selected" if self.ids else f"all {self.state}"
        return f"{self.kind} {self.name}: {which}{' with one failure' * bool(self.source.fault)}"


class BulkOnDeliveries(MessagesBulkAction):
    """The admin's bulk action that retries or discards deliveries.

    Each chunk commits together with the record of the action's progress.
    """

    subject = "deliveries"

    def work(self, step: Step) -> bool:
        """Change the next chunks of deliveries, and return whether the action is complete."""
        chosen = Chosen(**step.plan["chosen"])
        rows = chosen.narrowed(visible(self.admin, self.request, chosen.source.rows()))
        database = database_for(rows.db)
        while chunk := list(self._rest(rows, step.plan)[:CHUNK]):
            ids = [each.pk for each in chosen.source.matching(chunk)]
            own = Delivery.objects.using(rows.db).filter(id__in=ids)
            database.retrying(partial(self._change, step, own, len(ids), chunk[-1].pk))
            store_for(rows.db).unblock_after(own)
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

    def _change(self, step: Step, rows: QuerySet[Delivery], number: int, reached: int) -> None:
        store, rows = store_for(rows.db), rows.filter(ACTIONS[self.name].applies)
        with store.database.transaction():
            if ACTIONS[self.name].is_dangerous:
                changed = store.discard(rows, discard_line(step.plan["reason"]))
                # The progress bar takes "after" as the number of ids that the action has passed.
                position = {"before": reached, "after": step.plan["last"] - reached}
            else:
                changed = store.retry_now(rows) + store.requeue(rows)
                position = {"after": reached}
            step.record(changed, number - changed, **position)

    def report(self, entry: AuditEntry) -> str:
        """Return a text that tells the user how many deliveries were changed and skipped."""
        return with_skipped(str(ACTIONS[self.name].done % entry.count), entry.skipped)

    def origin(self, entry: AuditEntry) -> str:
        """Return the URL of the list from which the action was started."""
        chosen = (entry.plan or {})["chosen"]
        links = Links(self.admin.admin_site, self.request)
        return links.consumer(chosen["kind"], chosen["name"], chosen["state"])


def action_page(admin: MessagesAdmin, request: HttpRequest, name: str) -> HttpResponse:
    """Show the confirmation page of the action ``name``, or start the action if the POST confirms it."""
    if name not in ACTIONS:
        raise Http404
    action, links, posted = ACTIONS[name], Links(admin.admin_site, request), request.POST.copy()
    admin.require_permission(request, name)
    if request.method != "POST":  # A redirect to the login page loses the POST data.
        return HttpResponseRedirect(links.page("consumers"))
    is_empty = "everything" not in posted and ACTION_CHECKBOX_NAME not in posted
    if is_empty:
        posted["everything"] = "1"  # Only to read the rest of the form.
    chosen = Chosen.read(posted, action)
    back = links.consumer(chosen.kind, chosen.name, chosen.state)
    if is_empty:
        return admin.redirect_with_message(request, _("Select at least one message."), back)
    rows = chosen.narrowed(visible(admin, request, chosen.source.rows())).filter(action.applies)
    if posted.get("from_page"):
        back = admin.page_address(row_id(posted["from_page"]))
    form = ReasonForm(posted if "confirmed" in posted else None)
    form.fields["reason"].required = action.is_dangerous
    if not form.is_valid():
        context = {"title": action.title, "action": action, "form": form, "back": back}
        context |= _preview(admin, links, chosen, action)
        context |= {"key": uuid4(), "from_page": posted.get("from_page", "")}
        return admin.respond(request, "confirm_deliveries.html", context)
    reason = form.cleaned_data["reason"]
    what = f"{action.title} ({chosen.name})"
    write = partial(audit_selection, request, chosen.describe(), str(action.title), reason)
    if chosen.ids:
        ids = list(rows.values_list("message_id", flat=True))
        named = list(admin.get_queryset(request).filter(message_id__in=ids))
        write = partial(audit_rows, request, named, what, reason)
    stored = asdict(chosen)
    del stored["total"]  # The previous release may continue this action, and does not know the key.
    return BulkOnDeliveries(admin, request, action.name).start(
        chosen.plan(reason) | {"chosen": stored},
        chosen.describe(),
        reason=reason,
        back=back,
        write_admin_log=write,
    )


def _preview(
    admin: MessagesAdmin, links: Links, chosen: Chosen, action: DeliveryAction
) -> dict[str, Any]:
    """Count, by topic, the deliveries that the action would change now."""
    source = chosen.source
    rows = source.rows().order_by("id") if chosen.ids else source.in_order()
    rows = chosen.narrowed(visible(admin, links.request, rows)).filter(action.applies)
    most = delivery_lists.GROUPED if source.fault else COUNTED
    read = list(rows.only("message_id", "topic", "last_error", "last_cause")[: most + 1])
    found = source.matching(read[:most])
    topics = Counter(task_of(each.topic) or each.topic for each in found)
    has_rest, others = len(read) > most, max(len(chosen.ids) - len(found), 0)
    chosen = chosen.remembering([each.pk for each in found], has_rest=has_rest)
    return {
        "chosen": chosen,
        "preview": Preview(chosen, topics, others=others, has_rest=has_rest),
        "kind_label": KINDS[chosen.kind],
        "state_label": STATE_LABELS[chosen.state],
        "fault": source.with_faults(found[:1])[0][1] if source.fault and found else None,
        "named": [(it, links.message(it.message_id)) for it in found if len(found) <= NAMED],
    }
