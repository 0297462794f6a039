"""The operations that change stored messages on request: requeue, discard, restore and replay."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import astuple, dataclass, replace
from functools import partial
from operator import add
from typing import Any
from uuid import UUID

from django.db.models import Count, Q, QuerySet

from django_outbox.conf import outbox_settings
from django_outbox.databases import database_for, lifecycle
from django_outbox.databases.columns import with_reason
from django_outbox.databases.lifecycle import UNPUBLISHED
from django_outbox.deliveries.destinations import has_deliveries
from django_outbox.deliveries.recovery.rules import Rule, Verb, may, ruled
from django_outbox.deliveries.recovery.stages import REVOKE_LIFTED, Stage, in_stage
from django_outbox.deliveries.replay import clear_for_replay
from django_outbox.messages.routing import (
    CELERY_TASKS,
    DURABLE_CONSUMER,
    EVENT_KINDS,
    INCOMING_WEBHOOKS,
    MAIL,
    Kind,
)
from django_outbox.messages.task_kinds import task_kind
from django_outbox.models import OutboxMessage, OutboxMessageQuerySet, Status
from django_outbox.operations.audit_trail import RESENT, note_changes
from django_outbox.operations.messages.forgotten import (
    Include,
    Skipped,
    skipped_among,
    skipped_by_requeue,
)
from django_outbox.operations.messages.received_replays import replay_received
from django_outbox.operations.messages.replay_order import deliver_ahead, deliver_owed, skip_passed
from django_outbox.operations.messages.search import MessageSearch
from django_outbox.operations.messages.selection import Selection, every_message
from django_outbox.producer.erased_mail import clear_ended, is_marked

#: The number of rows changed per transaction. It is small because relays wait for each transaction.
CHUNK = 1_000

#: The messages that an operation is applied to.
type Messages = OutboxMessageQuerySet | MessageSearch
#: A callback that is called after each chunk with the number of messages inspected so far.
type Progress = Callable[[int], object]


@dataclass(frozen=True, slots=True)
class Changed:
    """The numbers of messages that an operation changed and skipped."""

    changed: int = 0
    in_flight: int = 0
    """The number of messages skipped because a relay is publishing them."""
    others: int = 0
    """The number of messages skipped because the operation does not apply to their state."""
    forgotten: int = 0
    """The number of old messages that were skipped because an inbox may have forgotten them.

    A replay still delivers them to the consumers that have failed on them or were added later.
    """
    discarded: int = 0
    """The number of messages that a replay skipped because of their discard."""
    partly: int = 0
    """How many of the skipped messages a replay still delivers to some of their consumers."""
    unhandled: int = 0
    """How many of ``others`` are received events for which a replay has found no consumer."""
    running: int = 0
    """The number of deliveries skipped because their handler is running."""
    handled: int = 0
    """The number of dead letters that a requeue only removes, because they have been handled since."""
    refused: int = 0
    """The number of dead letters that could not be requeued."""
    problems: tuple[str, ...] = ()
    """Why some dead letters could not be read or changed."""
    passed: int = 0
    """The number of messages that a replay skipped because later events of their aggregate have run."""

    def __add__(self, other: Changed) -> Changed:
        return Changed(*map(add, astuple(self), astuple(other), strict=True))

    @classmethod
    def of_skipped(cls, skipped: Skipped) -> Changed:
        """Count the messages of one chunk that an action does not send."""
        return cls(
            forgotten=len(skipped.forgotten),
            discarded=len(skipped.discarded),
            partly=skipped.partly,
            unhandled=len(skipped.unhandled - skipped.ids),
            passed=len(skipped.passed),
        )

    @property
    def skipped(self) -> int:
        """The number of messages that were selected and had the right state, but were not changed."""
        unsent = self.forgotten + self.discarded + self.passed
        return self.in_flight + self.running + self.refused + unsent


#: A callback that is called inside each chunk's transaction. If it raises an exception, the chunk is undone.
type Record = Callable[[Changed], object]


def _requeue(rows: OutboxMessageQuerySet, reason: str) -> int:
    """Make the dead, retrying and postponed messages among ``rows`` due immediately.

    Dead messages become pending again, and their attempt count is reset. Retrying messages keep
    their attempt count and their position within their aggregate. ``last_error`` is not cleared, so
    it still shows why the message failed. Messages that a pause holds back are skipped.
    """
    note_changes(REQUEUE.name, _about_to_change(REQUEUE, rows))
    return lifecycle.requeue(rows.filter(REQUEUE.takes))


def _requeue_named(rows: OutboxMessageQuerySet, reason: str) -> int:
    """Lift the revokes of the dead calls among ``rows``, and then requeue all rows."""
    __traceback_hide__ = True
    for pk in rows.filter(IF_NAMED).values_list("pk", flat=True):
        own = every_message().filter(IF_NAMED, pk=pk)
        for payload in own.select_for_update().values_list("payload", flat=True):
            own.update(revoked_at=None, payload={**payload, REVOKE_LIFTED: True})
    return _requeue(rows, reason)


def _discard(rows: OutboxMessageQuerySet, reason: str) -> int:
    """Discard the dead and pending messages among ``rows``, which unblocks later messages.

    Messages that a relay is publishing are skipped. The reason is stored in
    plaintext, so it must not contain personal data. The retention period of a discarded message
    starts now.
    """
    note_changes(DISCARD.name, _about_to_change(DISCARD, rows))
    mails = []
    if outbox_settings().routes.of_kind(Kind.MAIL).routes:
        mails = list(rows.filter(is_marked(), kind=Kind.MAIL).values_list("pk", flat=True))
    count = lifecycle.discard(rows.filter(DISCARD.takes), reason)
    if mails:
        clear_ended(OutboxMessage.objects.using(rows.db).filter(pk__in=mails))
    return count


def _restore(rows: OutboxMessageQuerySet, reason: str) -> int:
    """Make the messages among ``rows`` that an operator has discarded pending again."""
    note_changes(RESTORE.verb.value, _about_to_change(RESTORE, rows))
    return lifecycle.undo_discard(rows.filter(RESTORE.takes))


def _about_to_change(action: Action, rows: OutboxMessageQuerySet) -> Iterator[tuple[UUID, str]]:
    in_flight = set(rows.in_flight().values_list("message_id", flat=True))
    taken = rows.filter(action.takes).values_list("message_id", flat=True)
    yield from ((each, "") for each in taken if each not in in_flight)


def count_reasons(*discarded: QuerySet[Any]) -> Counter[str]:
    """Count discarded messages and deliveries by their labelled reason, which may be empty."""
    found = Counter[str]()
    for rows in discarded:
        for reason, number in rows.order_by().values_list("discard_reason").annotate(Count("id")):
            found[with_reason("", reason)] += number
    return found


def _replay(rows: OutboxMessageQuerySet, reason: str) -> int:
    """Make the published messages among ``rows`` pending, so that they are sent again.

    The messages keep their ids, so a consumer skips those that are still recorded in its inbox.
    They are sent in their original order. A broker gets them after those that have been published since.
    Consumers and publishers that have finished or dead deliveries of them get them again, but
    webhook endpoints do not. Messages on a Debezium route are handed to Debezium again instead of
    becoming pending. Received events stay published, and get their deliveries at once.
    """
    note_changes(RESENT, _about_to_change(REPLAY, rows))
    rows = rows.filter(REPLAY.takes)
    renewed = 0
    own: set[UUID] = set()
    if has_deliveries(rows.db):
        kinds = dict(rows.published().values_list("message_id", "kind"))
        if received := [each for each, kind in kinds.items() if kind == Kind.RECEIVED]:
            renewed = replay_received(received, rows.db)
        own = kinds.keys() - received
        clear_for_replay(own, rows.db)
    if calls := list(rows.filter(kind=Kind.CELERY_TASK).values_list("id", flat=True)):
        task_kind(DURABLE_CONSUMER).prepare_replay(every_message().filter(id__in=calls))
    # Use each topic's current route, regardless of whether a relay or Debezium published it before.
    routes = outbox_settings().routes
    captured: list[int] = []
    if routes.of_kind(Kind.DEBEZIUM).routes:
        events = rows.published().filter(kind__in=EVENT_KINDS)
        captured = [
            pk
            for pk, topic in events.order_by("id").values_list("id", "topic")
            if (route := routes.route_for(topic)) and route.kind is Kind.DEBEZIUM
        ]
        database_for(rows.db).capture_again(captured)
    pending = lifecycle.replay(rows.exclude(id__in=captured))
    if own:
        deliver_ahead(every_message().filter(message_id__in=own))
    return renewed + len(captured) + pending


def id_chunks(messages: QuerySet[Any] | MessageSearch, size: int = CHUNK) -> Iterator[list[int]]:
    """Yield the primary keys of messages or deliveries in ascending order, at most ``size`` at a time.

    Each chunk is queried on demand and starts after the last id of the previous chunk. No row is
    therefore skipped if the caller's changes remove earlier rows from the selection.
    """
    if isinstance(messages, MessageSearch):
        yield from messages.id_chunks(size)
        return
    last, ordered = 0, messages.order_by("id")
    while ids := list(ordered.filter(id__gt=last).values_list("id", flat=True)[:size]):
        yield ids
        last = ids[-1]


@dataclass(frozen=True, slots=True)
class Action:
    """A description of the requeue, discard or replay operation, for the commands and the admin."""

    name: str
    """The name that is used in the command and the permission, as in ``requeue_outboxmessage``."""
    verb: Verb
    """The action's column in the table of ``deliveries/recovery/rules.py``."""
    change: Callable[[OutboxMessageQuerySet, str], int]
    """A function that takes one chunk and the reason, and returns the number of changed rows."""
    takes: Q
    """The condition for messages that the action changes, unless they are in flight."""
    statuses: tuple[Status, ...]
    """The message statuses that an operator can select for this action. The first is the default.
    """
    is_for_tried: bool = False
    """Whether the action skips the pending messages that no relay has claimed yet."""
    reruns_tasks: bool = False
    """Whether the action runs a Celery task again. Task messages are not deduplicated by an inbox.
    """
    skips: Callable[[OutboxMessageQuerySet, Include], Skipped] = lambda rows, include: Skipped()
    """A function that finds the messages of one chunk that must not be sent again."""

    def takes_from(self, selection: Selection, *, with_webhooks: bool = False) -> Q:
        """Return the condition for the messages of this selection that the action changes.

        A replay includes Celery tasks and incoming webhooks only if the selection names them by message
        id, correlation id or topic. It includes e-mail only by message id or topic. ``with_webhooks``
        says that the replay is for one consumer, whose own patterns name incoming webhooks.
        """
        if not self.reruns_tasks or selection.message_ids:
            return self.takes
        named = {pattern.partition(".")[0] for pattern in selection.topics}
        kinds = [*EVENT_KINDS, Kind.RECEIVED]
        if CELERY_TASKS in named or selection.correlation_id:
            kinds.append(Kind.CELERY_TASK)
        if INCOMING_WEBHOOKS in named or selection.correlation_id or with_webhooks:
            kinds.append(Kind.INCOMING_WEBHOOK)
        if MAIL in named:
            kinds.append(Kind.MAIL)
        return self.takes & Q(kind__in=kinds)

    def skipped_among(
        self, rows: OutboxMessageQuerySet, include: Include, *, out_of_order: bool
    ) -> Skipped:
        """Find the messages of one chunk that the action does not send. See ``apply()`` for the options."""
        skipped = self.skips(rows, include)
        if self.verb is Verb.REPLAY and not out_of_order and has_deliveries(rows.db):
            skip_passed(rows, skipped)
        return skipped

    def apply(
        self,
        messages: Messages,
        *,
        reason: str = "",
        chunk: int = CHUNK,
        progress: Progress | None = None,
        record: Record | None = None,
        include: Include = Include.NONE,
        out_of_order: bool = False,
    ) -> Changed:
        """Requeue, discard or replay the messages, with one transaction per chunk, and return the counts.

        ``reason`` is stored only by a discard. ``record`` is called with each chunk's counts inside
        its transaction, and ``progress`` after it with the number of messages inspected so far.
        Locks are held only briefly, and an interruption does not undo completed chunks. If the
        database aborts a transaction, the chunk is retried. ``include`` says which old messages
        are sent although an inbox may have forgotten them. With ``out_of_order``, a replay also
        sends the events that later ones of their aggregate have passed.
        """
        total = Changed()
        seen = 0
        database = database_for(every_message().db)

        def change(ids: list[int], skipped: Skipped) -> Changed:
            rows = every_message().filter(id__in=ids).exclude(message_id__in=skipped.ids)
            # Do not run at the same time as a claim. If a claim skipped these locked rows and this
            # transaction then rolled back, they would be published after their successors.
            with database.transaction_between_claims():
                # Not count(): django-mongodb-backend 6 counts with a stage that transactions refuse.
                counts = self.change(rows, reason), len(rows.in_flight().values_list("id"))
                others = max(len(ids) - sum(counts) - len(skipped.ids), 0)
                done = Changed(*counts, others) + Changed.of_skipped(skipped)
                if record is not None:
                    record(done)
                return done

        for ids in id_chunks(messages, chunk):
            rows = every_message().filter(id__in=ids)
            skipped = self.skipped_among(
                rows.filter(self.takes), include, out_of_order=out_of_order
            )
            total += database.retrying(partial(change, ids, skipped))
            deliver_owed(skipped, database.alias)
            seen += len(ids)
            if progress is not None:
                progress(seen)
        if total.changed:
            database.wake_relays()
        return total


#: These are selected too, so that an action can report that it has skipped them.
_IN_FLIGHT = in_stage(OutboxMessage, Stage.RUNNING)
#: The dead calls that the application has revoked.
IF_NAMED = ruled(Verb.REQUEUE, OutboxMessage, Rule.IF_NAMED)
REQUEUE = Action(
    "requeue",
    Verb.REQUEUE,
    _requeue,
    (ruled(Verb.REQUEUE, OutboxMessage, Rule.YES) | _IN_FLIGHT) & lifecycle.CAN_REQUEUE,
    (*UNPUBLISHED, Status.DISCARDED),
    is_for_tried=True,
    skips=skipped_by_requeue,
)
#: The requeue of messages whose ids the operator has given.
REQUEUE_NAMED = replace(REQUEUE, change=_requeue_named, takes=REQUEUE.takes | IF_NAMED)
#: The requeue of discarded work. It is a separate action, so that no other requeue undoes a discard.
RESTORE = Action(
    REQUEUE.name,
    Verb.RESTORE,
    _restore,
    may(Verb.RESTORE, OutboxMessage) & Q(discarded_at__isnull=False),
    (Status.DISCARDED,),
    skips=skipped_by_requeue,
)
DISCARD = Action(
    "discard",
    Verb.DISCARD,
    _discard,
    (may(Verb.DISCARD, OutboxMessage) | _IN_FLIGHT) & Q(status__in=UNPUBLISHED),
    UNPUBLISHED,
)
REPLAY = Action(
    "replay",
    Verb.REPLAY,
    _replay,
    # A durable task has not agreed to run again, so only a forced replay to its consumer takes it.
    may(Verb.REPLAY, OutboxMessage) & Q(status=Status.PUBLISHED) & ~Q(kind=Kind.DURABLE_TASK),
    (Status.PUBLISHED,),
    reruns_tasks=True,
    skips=skipped_among,
)
