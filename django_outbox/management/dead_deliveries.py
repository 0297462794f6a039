"""The lines in which the commands describe dead deliveries, as the admin's pages do."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from uuid import UUID

from django.db.models import QuerySet

from django_outbox.deliveries.lifecycle import count_passed
from django_outbox.logs import message_count_text
from django_outbox.logs.names import shown_name, with_kind
from django_outbox.logs.times import shown
from django_outbox.models import Delivery, DeliveryStatus
from django_outbox.operations.audit import entries
from django_outbox.operations.audit_trail import changes_of
from django_outbox.operations.messages.changes import Messages, id_chunks
from django_outbox.operations.messages.chords import chord_warnings
from django_outbox.operations.messages.deliveries import left_out
from django_outbox.operations.messages.faults import FaultGroup, summarised
from django_outbox.operations.messages.selection import Selection, every_message
from django_outbox.recovery.rules import Rule, Verb, ruled
from django_outbox.recovery.stages import WAS_INTERRUPTED


def table(groups: Sequence[FaultGroup], *, is_complete: bool) -> Iterator[str]:
    """Yield one table of the groups, largest first. Rare errors are merged unless it ``is_complete``."""
    yield f"Dead deliveries: {message_count_text(sum(each.number for each in groups))}"
    for each in groups if is_complete else summarised(groups):
        error = f"{each.other_errors:,} other errors" if each.other_errors else each.fault
        since = f"  since {shown(each.since)}" if each.since else ""
        yield f"{each.number:>10,}  {with_kind(each.kind, each.name)}  {error}{since}"


def aggregates_of(ids: Collection[UUID]) -> dict[UUID, str]:
    """Return the aggregate of each of these messages that has one, as ``--aggregate`` takes it."""
    rows = every_message().filter(message_id__in=ids).exclude(aggregate_id="")
    columns = ("message_id", "aggregate_type", "aggregate_id")
    return {message_id: ":".join(names) for message_id, *names in rows.values_list(*columns)}


def history(message_id: UUID) -> Iterator[str]:
    """Yield a line for each requeue or discard that has included the message."""
    for change, entry in changes_of([message_id], entries()):
        place = f" for {shown_name(change.place)}" if change.place else ""
        reason = f": {entry.reason}" if entry.reason else ""
        yield f"  {change.change:<9} {shown(change.changed_at)}, by {entry.actor}{place}{reason}"


def requeue_warnings(
    rows: QuerySet[Delivery], selection: Selection, verb: Verb = Verb.REQUEUE
) -> Iterator[str]:
    """Yield what an operator should know before these deliveries are requeued."""
    if revoked := rows.filter(ruled(verb, Delivery, Rule.IF_NAMED)).count():
        yield f"Calls in this selection that the application has revoked: {revoked:,}. " + (
            "They run all the same, because you have named them."
            if selection.names_ids
            else "They are left out. To run one all the same, name it with --id."
        )
    if overtaken := count_passed(rows.exclude(left_out(verb, selection))):
        yield order_warning(overtaken)
    yield from chord_warnings(rows.exclude(left_out(verb, selection)))
    asked = rows.filter(ruled(verb, Delivery, Rule.WARNS, Rule.IF_NAMED), WAS_INTERRUPTED.where)
    if interrupted := asked.exclude(left_out(verb, selection)).count():
        yield (
            f"Interrupted calls in this selection: {interrupted:,}. They may already have had their"
            " effect, which a requeue repeats. To leave them out, select the others with --error."
        )


def replay_warnings(calls: Messages) -> Iterator[str]:
    """Yield a warning for the revoked calls that a forced replay runs, and one for the interrupted calls."""
    revoked = interrupted = 0
    for ids in id_chunks(calls):
        own = every_message().filter(id__in=ids).values_list("message_id", flat=True)
        rows = Delivery.objects.using(own.db).filter(message_id__in=list(own))
        revoked += rows.filter(ruled(Verb.RESEND, Delivery, Rule.IF_NAMED)).count()
        interrupted += (
            rows.filter(WAS_INTERRUPTED.where).exclude(status=DeliveryStatus.DONE).count()
        )
    if revoked:
        yield f"Revoked calls that run all the same, because you have named them: {revoked:,}."
    if interrupted:
        yield f"Interrupted calls, which may already have had their effect: {interrupted:,}."


def order_warning(overtaken: int) -> str:
    """Return the warning about a requeue of so many messages that later events have passed."""
    return (
        f"Later events of the same aggregate have already passed {message_count_text(overtaken)}."
        " A requeued message is then handled out of order."
    )
