"""Select messages by their outcome, which is their state when they are followed to their deliveries.

A message has the state of its outbox row until it is published. After that, it has the state of each
of its deliveries, and is dead if it has a row in the table of dead letters. It is handled or published
only if it has no other state. One SQL expression decides this for badges, tabs and actions.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import Any, Final
from uuid import UUID

from django.db.models import Case, OuterRef, Q, QuerySet, Subquery, UUIDField, When
from django.db.models.functions import Coalesce
from django.db.models.lookups import Exact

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
from django_outbox.operations.messages.states import (
    SUCCEEDED,
    WORST_FIRST,
    MessageState,
    delivery_rank,
    listed_state,
    state_of,
    with_state,
)
from django_outbox.operations.messages.task_names import all_calls_of

#: The states by which the list of messages can be filtered.
OUTCOMES: Final = (MessageState.WAITING, *WORST_FIRST)


def outbox_states(outcome: MessageState) -> list[MessageState]:
    """Return the states of the unpublished messages that have this outcome."""
    return [each for each in outcome.parts if each not in SUCCEEDED]


def with_outcome(outcome: MessageState, among: OutboxMessageQuerySet) -> OutboxMessageQuerySet:
    """Filter the messages to those with this outcome."""
    if outcome in SUCCEEDED:
        return among.published().filter(Exact(_worst_rank(), outcome.rank))
    paused = _pauses(outcome, among.db)
    has_outcome = ~has_none(_deliveries(outcome, paused).filter(message_id=OuterRef("message_id")))
    if outcome is MessageState.DEAD:
        has_outcome |= has_dead_letter()
    # In a CASE, the planner cannot turn the lookups for each message into a join of whole tables.
    found = among.published().filter(Case(When(has_outcome, then=True), default=False))
    return found | unpublished(outcome, among, paused)


def unpublished(
    outcome: MessageState, among: OutboxMessageQuerySet, paused: Paused | None = None
) -> OutboxMessageQuerySet:
    """Filter the messages to those that have this outcome and are not published."""
    found = among.none()
    for state in outbox_states(outcome):
        found |= state.messages(among)
    is_held = of_topics(held_in_outbox(paused or _pauses(outcome, among.db)))
    if outcome is MessageState.PAUSED:
        return found | among.ready().filter(is_held)
    return found.exclude(is_held) if outcome is MessageState.READY else found


def candidates_for(outcome: MessageState) -> QuerySet[Delivery] | None:
    """Return the deliveries that may give a message this outcome, or None if most deliveries do."""
    if outcome in SUCCEEDED:
        return None
    if outcome in (MessageState.DEAD, MessageState.DISCARDED):
        return Delivery.objects.filter(status=outcome.value)
    is_open = Q(status=Status.PENDING) | Q(status=Status.BLOCKED)
    return _deliveries(outcome, _pauses(outcome, outbox_alias())).filter(is_open)


def _pauses(outcome: MessageState, alias: str) -> Paused:
    """Read the pauses, unless they make no difference to this outcome."""
    matter = outcome in (MessageState.READY, MessageState.PAUSED)
    return read_pauses(alias) if matter else Paused()


def _deliveries(outcome: MessageState, paused: Paused) -> QuerySet[Any]:
    return _ranked(paused).filter(rank__in=[each.rank for each in outcome.parts])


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
    """Annotate the deliveries with ``rank``, the position of their state in ``WORST_FIRST``."""
    of_consumer = Q(destination__kind=DestinationKind.CONSUMER)
    is_held = None
    if paused.consumers or paused.topics.rules:
        is_held = paused.has_topic | Q(of_consumer, destination__name__in=paused.consumers)
    return _operable().annotate(rank=delivery_rank(is_held=is_held, is_published=~of_consumer))


def _worst_rank() -> Case:
    """Return an expression for the rank of a published message's worst outcome. It ignores pauses."""
    own = _ranked(Paused()).filter(message_id=OuterRef("message_id")).order_by("rank")
    # These never leave for a broker, so their deliveries must have been pruned.
    default = Case(
        When(kind__in=(Kind.DURABLE_TASK, Kind.RECEIVED), then=-1),
        default=MessageState.PUBLISHED.rank,
    )
    return Case(
        When(has_dead_letter(), then=MessageState.DEAD.rank),
        default=Coalesce(Subquery(own.values("rank")[:1]), default),
    )


def has_delivery(condition: Q, outcome: MessageState | None = None) -> Q:
    """Return a filter for the messages with a delivery that meets the condition, and has any given outcome."""
    rows = _deliveries(outcome, _pauses(outcome, outbox_alias())) if outcome else _operable()
    return ~has_none(rows.filter(condition, message_id=OuterRef("message_id")))


def worst_first(ids: Collection[UUID], alias: str, paused: Paused) -> QuerySet[Any]:
    """Return the deliveries of these messages, starting with those that most need attention."""
    return _ranked(paused).using(alias).filter(message_id__in=ids).order_by("rank", "id")


def outcomes_of(ids: Collection[UUID]) -> dict[UUID, MessageState]:
    """Return the worst outcome of each of these messages that is in the outbox."""
    rows = OutboxMessage.objects.using(outbox_alias()).filter(message_id__in=ids)
    if not has_outcomes():
        return {it.message_id: state_of(it) for it in with_state(rows)}
    found: dict[UUID, MessageState] = {}
    for outcome in WORST_FIRST:
        for message_id in with_outcome(outcome, rows).values_list("message_id", flat=True):
            found.setdefault(message_id, outcome)
    return found


def listed_among(deliveries: Sequence[Any], tab: MessageState | None) -> list[Any]:
    """Return those of one message's deliveries that its row in this tab stands for.

    They come from ``worst_first()``. If there is no tab, they are those with the worst outcome. An
    action on the row changes only these, so that it takes nothing away from other consumers.
    """
    if not deliveries:
        return []
    outcomes = (tab or listed_state(deliveries[0])).parts
    return [each for each in deliveries if listed_state(each) in outcomes]
