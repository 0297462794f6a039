"""The states that operators see for a call or an event, whichever table has them.

A message has the state of its outbox row until it is published. After that, it has the state of each
of its deliveries, and is dead if it has a row in the table of dead letters. It is handled or published
only if it has no other state. One SQL expression decides this for badges, tabs and actions.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import Any, Final
from uuid import UUID

from django.db.models import Case, OuterRef, Q, QuerySet, Subquery, TextChoices, UUIDField, When
from django.db.models.functions import Coalesce
from django.db.models.lookups import Exact
from django.utils.translation import gettext_lazy as _

from django_outbox.conf import outbox_settings
from django_outbox.databases import outbox_alias, supports_deliveries
from django_outbox.databases.bounded import has_none
from django_outbox.deliveries.destinations import uses_deliveries
from django_outbox.messages.routing import TASK_CONSUMERS, Kind, TopicSelection
from django_outbox.models import (
    DeadLetterStatus,
    Delivery,
    DestinationKind,
    OutboxMessage,
    OutboxMessageQuerySet,
    Status,
    StoredDeadLetter,
)
from django_outbox.models.paused import Paused, of_topics, read_pauses
from django_outbox.operations.dead_letters.queues import uses_table
from django_outbox.operations.messages.delivery_states import State
from django_outbox.operations.messages.states import MessageState, state_of, with_state
from django_outbox.operations.messages.task_names import all_calls_of


class MessageOutcome(TextChoices):
    """How far the work of a message has got. The values are in URLs, and include those of ``MessageState``."""

    WAITING = "waiting", _("waiting")
    READY = "ready", MessageState.READY.label
    SCHEDULED = "scheduled", MessageState.SCHEDULED.label
    RETRYING = "retrying", MessageState.RETRYING.label
    IN_FLIGHT = "in_flight", MessageState.IN_FLIGHT.label
    BLOCKED = "blocked", MessageState.BLOCKED.label
    PAUSED = "paused", MessageState.PAUSED.label
    OTHER_KIND = "other_kind", MessageState.OTHER_KIND.label
    DEAD = "dead", MessageState.DEAD.label
    HANDLED = "handled", _("handled")
    PUBLISHED = "published", MessageState.PUBLISHED.label
    DISCARDED = "discarded", MessageState.DISCARDED.label

    @property
    def meaning(self) -> str:
        """Return a short explanation for the admin."""
        return str(_MEANINGS.get(self) or MessageState(self.value).meaning)

    @property
    def parts(self) -> tuple[MessageOutcome, ...]:
        """Return the outcomes that this one selects. Only ``WAITING`` stands for several."""
        return _WAITING if self is MessageOutcome.WAITING else (self,)

    @property
    def in_outbox(self) -> list[MessageState]:
        """Return the states of the unpublished messages that have this outcome."""
        return [MessageState(each.value) for each in self.parts if each not in _SUCCEEDED]

    def messages(self, among: OutboxMessageQuerySet) -> OutboxMessageQuerySet:
        """Filter the messages to those with this outcome."""
        if self in _SUCCEEDED:
            return among.published().filter(Exact(_worst_rank(), _rank(self)))
        paused = self._pauses(among.db)
        has_outcome = ~has_none(self._deliveries(paused).filter(message_id=OuterRef("message_id")))
        if self is MessageOutcome.DEAD:
            has_outcome |= has_dead_letter()
        # In a CASE, the planner cannot turn the lookups for each message into a join of whole tables.
        found = among.published().filter(Case(When(has_outcome, then=True), default=False))
        return found | self.unpublished(among, paused)

    def unpublished(
        self, among: OutboxMessageQuerySet, paused: Paused | None = None
    ) -> OutboxMessageQuerySet:
        """Filter the messages to those that have this outcome and are not published."""
        found = among.none()
        for state in self.in_outbox:
            found |= state.messages(among)
        is_held = of_topics(held_in_outbox(paused or self._pauses(among.db)))
        if self is MessageOutcome.PAUSED:
            return found | among.ready().filter(is_held)
        return found.exclude(is_held) if self is MessageOutcome.READY else found

    def _pauses(self, alias: str) -> Paused:
        """Read the pauses, unless they make no difference to this outcome."""
        matter = self in (MessageOutcome.READY, MessageOutcome.PAUSED)
        return read_pauses(alias) if matter else Paused()

    def candidates(self) -> QuerySet[Delivery] | None:
        """Return the deliveries that may give a message this outcome, or None if most deliveries do."""
        if self in _SUCCEEDED:
            return None
        if self in (MessageOutcome.DEAD, MessageOutcome.DISCARDED):
            return Delivery.objects.filter(status=self.value)
        is_open = Q(status=Status.PENDING) | Q(status=Status.BLOCKED)
        return self._deliveries(self._pauses(outbox_alias())).filter(is_open)

    def _deliveries(self, paused: Paused) -> QuerySet[Any]:
        return _ranked(paused).filter(rank__in=[_rank(each) for each in self.parts])


_WAITING: Final = (
    MessageOutcome.RETRYING,
    MessageOutcome.BLOCKED,
    MessageOutcome.PAUSED,
    MessageOutcome.READY,
    MessageOutcome.SCHEDULED,
)
_SUCCEEDED: Final = (MessageOutcome.HANDLED, MessageOutcome.PUBLISHED)
#: If the deliveries of a message differ, the first of these outcomes most needs attention.
_WORST_FIRST: Final = (
    MessageOutcome.DEAD,
    *_WAITING,
    MessageOutcome.IN_FLIGHT,
    MessageOutcome.DISCARDED,
    *_SUCCEEDED,
    MessageOutcome.OTHER_KIND,
)
_rank: Final = _WORST_FIRST.index
_MEANINGS: Final = {
    MessageOutcome.WAITING: _("Due, scheduled, retrying, blocked or paused."),
    MessageOutcome.READY: _("Waits for a relay or a worker."),
    MessageOutcome.RETRYING: _(
        "Has failed, or waits for an outage to end. It continues by itself."
    ),
    MessageOutcome.IN_FLIGHT: _("A worker is running it, or a relay is publishing it."),
    MessageOutcome.PAUSED: _("Waits until a pause ends."),
    MessageOutcome.HANDLED: _(
        "Its task, or all of its consumers on the database, have finished without an unexpected error."
    ),
    MessageOutcome.DISCARDED: _("Discarded, cancelled, stopped or expired."),
}


def has_outcomes() -> bool:
    """Return whether messages get deliveries or stored dead letters. Otherwise, only the outbox row counts."""
    return uses_deliveries(outbox_settings()) or (uses_table() and supports_deliveries())


def held_in_outbox(paused: Paused) -> TopicSelection:
    """Return the topics whose due outbox messages count as paused, although no relay has parked them."""
    calls = (all_calls_of(each) for each in TASK_CONSUMERS if each in paused.consumers)
    return TopicSelection.only([*(pattern for pattern, _is_taken in paused.topics.rules), *calls])


def dead_letters() -> QuerySet[StoredDeadLetter]:
    """Return the rows of the table of dead letters that make their message dead."""
    return StoredDeadLetter.objects.filter(status=DeadLetterStatus.DEAD)


def has_dead_letter(*conditions: Q) -> Q:
    """Return a filter for the messages with such a row that meets the conditions."""
    rows = dead_letters().filter(*conditions)
    # This column has no index, so the subquery must not depend on the message.
    originals = rows.filter(original_id__isnull=False).values("original_id")
    return ~has_none(rows.filter(message_id=OuterRef("message_id"))) | Q(message_id__in=originals)


def is_message_of_letter() -> Q:
    """Return a filter for the outbox message of the stored dead letter in the outer query."""
    ids = OuterRef("original_id"), OuterRef("message_id")
    return Q(message_id=Coalesce(*ids, output_field=UUIDField()))


def _operable() -> QuerySet[Delivery]:
    """Return the deliveries to consumers and publishers. Webhook endpoints have their own pages."""
    return Delivery.objects.filter(destination__kind__in=DestinationKind.values)


def _ranked(paused: Paused) -> QuerySet[Any]:
    """Annotate the deliveries with ``rank``, the position of their outcome in ``_WORST_FIRST``."""
    of_consumer = Q(destination__kind=DestinationKind.CONSUMER)
    is_held = paused.has_topic | Q(of_consumer, destination__name__in=paused.consumers)
    cases = [
        (State.DONE.condition & of_consumer, MessageOutcome.HANDLED),
        (State.DONE.condition, MessageOutcome.PUBLISHED),
        (State.DEAD.condition, MessageOutcome.DEAD),
        (State.DISCARDED.condition, MessageOutcome.DISCARDED),
        (State.STARTED.condition, MessageOutcome.IN_FLIGHT),
        (State.BLOCKED.condition, MessageOutcome.BLOCKED),
        (State.RETRYING.condition, MessageOutcome.RETRYING),
        (State.POSTPONED.condition, MessageOutcome.SCHEDULED),
        (
            State.PAUSED.condition | is_held,
            MessageOutcome.PAUSED,
        ),
    ]
    whens = (When(condition, then=_rank(outcome)) for condition, outcome in cases)
    return _operable().annotate(rank=Case(*whens, default=_rank(MessageOutcome.READY)))


def _worst_rank() -> Case:
    """Return an expression for the rank of a published message's worst outcome. It ignores pauses."""
    own = _ranked(Paused()).filter(message_id=OuterRef("message_id")).order_by("rank")
    # These never leave for a broker, so their deliveries must have been pruned.
    default = Case(
        When(kind__in=(Kind.DURABLE_TASK, Kind.RECEIVED), then=-1),
        default=_rank(MessageOutcome.PUBLISHED),
    )
    return Case(
        When(has_dead_letter(), then=_rank(MessageOutcome.DEAD)),
        default=Coalesce(Subquery(own.values("rank")[:1]), default),
    )


def has_delivery(condition: Q, outcome: MessageOutcome | None = None) -> Q:
    """Return a filter for the messages with a delivery that meets the condition, and has any given outcome."""
    rows = outcome._deliveries(outcome._pauses(outbox_alias())) if outcome else _operable()
    return ~has_none(rows.filter(condition, message_id=OuterRef("message_id")))


def worst_first(ids: Collection[UUID], alias: str, paused: Paused) -> QuerySet[Any]:
    """Return the deliveries of these messages, starting with those that most need attention."""
    return _ranked(paused).using(alias).filter(message_id__in=ids).order_by("rank", "id")


def outcome_of(delivery: Any) -> MessageOutcome:
    """Return the outcome of a delivery from ``worst_first()``."""
    return _WORST_FIRST[int(delivery.rank)]


def outcomes_of(ids: Collection[UUID]) -> dict[UUID, MessageOutcome]:
    """Return the worst outcome of each of these messages that is in the outbox."""
    rows = OutboxMessage.objects.using(outbox_alias()).filter(message_id__in=ids)
    if not has_outcomes():
        return {it.message_id: MessageOutcome(state_of(it).value) for it in with_state(rows)}
    found: dict[UUID, MessageOutcome] = {}
    for outcome in _WORST_FIRST:
        for message_id in outcome.messages(rows).values_list("message_id", flat=True):
            found.setdefault(message_id, outcome)
    return found


def listed_among(deliveries: Sequence[Any], tab: MessageOutcome | None) -> list[Any]:
    """Return those of one message's deliveries that its row in this tab stands for.

    They come from ``worst_first()``. If there is no tab, they are those with the worst outcome. An
    action on the row changes only these, so that it takes nothing away from other consumers.
    """
    if not deliveries:
        return []
    outcomes = (tab or outcome_of(deliveries[0])).parts
    return [each for each in deliveries if outcome_of(each) in outcomes]
