"""Selected messages for a replay, to all of their consumers or to one."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, replace

from django.db.models import Q

from django_outbox.consumers.registry import is_registered
from django_outbox.messages.routing import DURABLE_CONSUMER, Kind
from django_outbox.messages.task_kinds import task_kind
from django_outbox.models import DestinationKind, OutboxMessageQuerySet, Status
from django_outbox.operations.messages.changes import REPLAY, Changed
from django_outbox.operations.messages.external_requests import requests_warning
from django_outbox.operations.messages.forgotten import Include, Skipped, ageing_warning, is_ageing
from django_outbox.operations.messages.replay_to_consumer import (
    destination_of,
    forced_consumer,
    handles_webhooks,
    kinds_for,
    passed_at,
    publisher_to,
    replay_to_consumer,
    replayable_to,
    skipped_for,
    taken_among_received,
)
from django_outbox.operations.messages.selection import Selection, every_message
from django_outbox.operations.messages.sent_since import enqueued_or_sent
from django_outbox.operations.messages.task_names import is_call
from django_outbox.operations.receivers import sharing_a_queue
from django_outbox.operations.selected.audience import Place, Resend
from django_outbox.operations.selected.base import Consent, OnProgress
from django_outbox.operations.selected.outbox import SelectedMessages

#: A replay may select a whole outbox, and keeps no more than this number of its matches in memory.
_MOST_ROWS = 10_000


@dataclass(frozen=True, slots=True)
class Receiver:
    """The one consumer that gets a replay. The fields are arguments of ``replay_to_consumer()``."""

    name: str
    queue: str = ""
    force: bool = False
    is_chosen: bool = False
    is_new: bool = False
    repeat_requests: bool = False


@dataclass(frozen=True)
class SelectedForConsumer(SelectedMessages):
    """A replay to one consumer, which does not change the outbox rows."""

    receiver: Receiver

    def apply(self, reason: str, progress: OnProgress) -> Changed:
        """Send the messages to the consumer."""
        sent = replay_to_consumer(
            self.search,
            self.receiver.name,
            queue=self.receiver.queue,
            force=self.receiver.force,
            repeat_requests=self.receiver.repeat_requests,
            include=self.consent.forgotten,
            is_named=self.consent.revoked,
            is_chosen=self.receiver.is_chosen,
            is_new=self.receiver.is_new,
            out_of_order=self.consent.out_of_order,
            progress=lambda seen: progress(seen, seen),
        )
        return Changed(
            sent.sent,
            forgotten=sent.forgotten,
            discarded=sent.discarded,
            unhandled=sent.not_taken,
            passed=sent.passed,
        )

    def resend(self) -> Resend:
        """Return the consumer and, on a broker, the others that read its queue."""
        name = self.receiver.name
        queue = self.receiver.queue
        if alias := publisher_to(name, queue):
            return Resend((Place(DestinationKind.PUBLISHER.value, alias),), self.receiver.force)
        is_on_broker = Kind.RECEIVED not in kinds_for(name, queue)
        others = sorted(sharing_a_queue(name, queue)) if is_on_broker else []
        places = tuple(map(Place.of_consumer, [name, *others]))
        return Resend(places, self.receiver.force, is_restore=is_on_broker and self.consent.revoked)

    def skipped_among(self, rows: OutboxMessageQuerySet) -> Skipped:
        """Find the messages in one chunk that the consumer does not get."""
        name = self.receiver.name
        queue = self.receiver.queue
        found = list(rows.only("id", "message_id", "topic", "kind"))
        received = {each.message_id: each.topic for each in found if each.kind == Kind.RECEIVED}
        taken = taken_among_received(name, received, is_chosen=self.receiver.is_chosen)
        with destination_of(name, queue) as destination:
            own = (each for each in found if each.kind != Kind.RECEIVED)
            taken |= {each.message_id for each in own if destination.takes(each.topic)}
        wanted = every_message().filter(message_id__in=taken)
        skipped = skipped_for(
            name, queue, wanted, self.consent.forgotten, is_named=self.consent.revoked
        )
        skipped.unhandled = {each.message_id for each in found} - taken
        if not self.consent.out_of_order:
            forced = self.search.wanted if self.receiver.force else None
            skipped.passed = passed_at(
                name, queue, taken - skipped.ids, forced, is_new=self.receiver.is_new
            )
        return skipped


def select_replay(
    selection: Selection,
    consent: Consent,
    receiver: Receiver | None = None,
    on_scanned: Callable[[int], object] | None = None,
) -> tuple[SelectedMessages, list[str]]:
    """Select the messages of a replay. Return them, and what an operator should know beforehand."""
    takes = REPLAY.takes_from(selection)
    warnings: list[str] = []
    if receiver:
        takes, warnings = _for_receiver(selection, receiver)
    if consent.forgotten is Include.NONE and not (receiver and is_registered(receiver.name)):
        ageing = replace(selection.search(takes, is_ageing()), most_rows=_MOST_ROWS).batches()
        if warning := ageing_warning(it.topic for batch in ageing for it in batch.matches):
            warnings.append(warning)
    search = replace(selection.search(takes, on_progress=on_scanned), most_rows=_MOST_ROWS)
    if receiver:
        return SelectedForConsumer(REPLAY, search, consent, receiver), warnings
    return SelectedMessages(REPLAY, search, consent), warnings


def _for_receiver(selection: Selection, receiver: Receiver) -> tuple[Q, list[str]]:
    """Return a filter for the messages that the consumer may get, and warnings about its calls."""
    name = receiver.name
    if name == DURABLE_CONSUMER:
        takes = Q(status=Status.PUBLISHED)
    else:
        takes = REPLAY.takes_from(selection, with_webhooks=handles_webhooks(name, receiver.queue))
    replayable = replayable_to(name, is_named=selection.names_ids)
    takes &= replayable & Q(kind__in=kinds_for(name, receiver.queue, force=receiver.force))
    if selection.since is not None:
        takes &= enqueued_or_sent(
            selection.since, selection.until, to=name, is_forced=receiver.force
        )
    warnings: list[str] = []
    if name == DURABLE_CONSUMER and receiver.force:
        takes, warnings = task_kind(name).narrow_forced_replay(selection.search, takes)
    if receiver.force:
        consumer = forced_consumer(name, receiver.queue)
        if warning := requests_warning(consumer, is_repeated=receiver.repeat_requests):
            warnings.append(warning)
    if replayable:
        calls = selection.search(is_call(name), ~replayable)
        if number := sum(len(batch.matches) for batch in calls.batches()):
            warnings.append(
                "Calls that are left out, because they are unfinished, were discarded, stopped or"
                f" revoked, or have expired: {number:,}."
            )
    return takes, warnings
