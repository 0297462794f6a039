"""The states that users see, and the messages that block another.

``state_of()`` derives the state of an outbox message or a delivery. For deliveries, ``_OF_DELIVERY`` is
the only definition, and the database applies it. For outbox messages, ``MessageState.messages()`` is the
filter that agrees with ``state_of()``. outcomes.py combines the two for the list of messages.
"""

from __future__ import annotations

from datetime import timedelta
from typing import Any, Final, cast

from django.db import connections
from django.db.models import BooleanField, Case, Count, Exists, OuterRef, Q, TextChoices, When
from django.utils.functional import Promise
from django.utils.translation import gettext_lazy as _
from django.utils.translation import pgettext_lazy

from django_outbox.causes import OUTAGE_CAUSES, UNROUTABLE_CAUSES, Cause
from django_outbox.conf import outbox_settings
from django_outbox.databases.clock import DatabaseNow
from django_outbox.databases.features import uses_sql
from django_outbox.deliveries import conditions
from django_outbox.models import (
    Delivery,
    DestinationKind,
    IsBlocked,
    OutboxMessage,
    OutboxMessageQuerySet,
    Status,
)
from django_outbox.operations.monitoring import figures

#: A relay postpones a message for less than this during an outage. No index has the cause, so the limit
#: keeps queries from reading every scheduled message.
_SOON = timedelta(minutes=15)
#: A filter for the messages of ``scheduled()`` that wait for an outage to end. They count as retrying.
WAITS_FOR_OUTAGE = Q(
    last_cause__in=[each.value for each in OUTAGE_CAUSES], available_at__lte=DatabaseNow() + _SOON
)


class MessageState(TextChoices):
    """Where a message stands, in the outbox or at one publisher, consumer or webhook endpoint.

    The values are in URLs, JSON, metrics and the stored plans of bulk actions. See docs/glossary.md for
    the terms.
    """

    READY = "ready", pgettext_lazy("message", "due")
    SCHEDULED = "scheduled", pgettext_lazy("message", "scheduled")
    RETRYING = "retrying", pgettext_lazy("message", "retrying")
    IN_FLIGHT = "in_flight", pgettext_lazy("message", "running")
    BLOCKED = "blocked", pgettext_lazy("message", "blocked")
    PAUSED = "paused", pgettext_lazy("message", "paused")
    OTHER_KIND = "other_kind", pgettext_lazy("message", "other kind")
    DEAD = "dead", pgettext_lazy("message", "dead")
    PUBLISHED = "published", pgettext_lazy("message", "published")
    DISCARDED = "discarded", pgettext_lazy("message", "discarded")

    # These follow a message beyond its outbox row.
    WAITING = "waiting", _("waiting")
    """It is in one of the states of ``parts``, or has yet to leave the outbox."""
    HANDLED = "handled", _("handled")

    # These only appear on badges and in ``outbox_stats --id``. No list selects them.
    RECEIVED = "received", _("received")
    UNHANDLED = "unhandled", _("unhandled")
    EXPECTED = "expected", _("expected error")
    DELIVERED = "delivered", _("delivered")
    REQUEUED = "requeued", _("requeued")
    STOPPED = "stopped", _("stopped")
    REVOKED = "revoked", _("revoked")
    EXPIRED = "expired", _("expired")
    UNSENT = "unsent", _("not sent")
    UNKNOWN = "unknown", _("unknown")

    @property
    def parts(self) -> tuple[MessageState, ...]:
        """Return the states that this one selects. Only ``WAITING`` stands for several."""
        return _WAITING if self is MessageState.WAITING else (self,)

    @property
    def delivery_name(self) -> str:
        """Return the name that URLs, JSON and metrics use for the deliveries in this state."""
        return _DELIVERY_NAMES.get(self, self.value)

    @property
    def rank(self) -> int:
        """Return the position in ``WORST_FIRST``, which stands for this state in SQL."""
        return WORST_FIRST.index(self)

    @property
    def meaning(self) -> str:
        """Return a short explanation for a message that is followed to its deliveries."""
        return str(_MEANINGS.get(self) or self.meaning_in_outbox)

    # The rest applies only to ``OUTBOX_STATES``.

    @property
    def meaning_in_outbox(self) -> str:
        """Return a short explanation for an outbox row, for the admin and ``outbox_stats``."""
        return str(_MEANINGS_IN_OUTBOX[self])

    @property
    def status(self) -> Status:
        """Return the value that an outbox row's ``status`` column has in this state."""
        return Status(self.value) if self in _SETTLED else Status.PENDING

    @property
    def index_order(self) -> tuple[str, ...]:
        """Return the columns that precede the id in the index that is used for this state."""
        if self in _SETTLED:
            return ("published_at",)
        # Attempted messages are few and are usually due later than the other pending messages. The
        # index on the due time would have to scan all the others first.
        is_tried = self in (MessageState.RETRYING, MessageState.IN_FLIGHT)
        return ("aggregate_type", "aggregate_id") if is_tried else ("is_paused", "available_at")

    def messages(self, messages: OutboxMessageQuerySet) -> OutboxMessageQuerySet:
        """Filter ``messages`` to those whose outbox row is in this state."""
        found = cast("OutboxMessageQuerySet", getattr(messages, self.value)())
        if self is MessageState.SCHEDULED:
            return found.exclude(WAITS_FOR_OUTAGE)
        if self is MessageState.RETRYING:
            return found | messages.scheduled().filter(WAITS_FOR_OUTAGE)
        # ``published_at IS NULL`` is redundant, but lets the index return the rows in id order.
        is_set_aside = self in (MessageState.DEAD, MessageState.DISCARDED)
        return found.filter(published_at=None) if is_set_aside else found


_SETTLED = (MessageState.DEAD, MessageState.PUBLISHED, MessageState.DISCARDED)
#: At most 52 characters: outbox_stats writes them into the last column of its table.
_MEANINGS_IN_OUTBOX: dict[MessageState, Promise] = {
    MessageState.READY: _("Due and waiting for its first attempt."),
    MessageState.SCHEDULED: _("Due later, and has used no attempt."),
    MessageState.RETRYING: _("Failed. Will be retried when due or requeued."),
    MessageState.IN_FLIGHT: _("A relay is publishing it."),
    MessageState.BLOCKED: _("Waits for an earlier message of its aggregate."),
    MessageState.PAUSED: _("Waits until its topic or aggregate is resumed."),
    MessageState.OTHER_KIND: _("This project's relays do not publish this kind."),
    MessageState.DEAD: _("No longer retried. Requeue or discard it."),
    MessageState.PUBLISHED: _("Handed over for delivery."),
    MessageState.DISCARDED: _("Discarded or expired. It will not be sent."),
}
_MEANINGS: Final = {
    MessageState.WAITING: _("Due, scheduled, retrying, blocked or paused."),
    MessageState.READY: _("Waits for a relay or a worker."),
    MessageState.RETRYING: _("Has failed, or waits for an outage to end. It continues by itself."),
    MessageState.IN_FLIGHT: _("A worker is running it, or a relay is publishing it."),
    MessageState.PAUSED: _("Waits until a pause ends."),
    MessageState.HANDLED: _(
        "Its task, or all of its consumers on the database, have finished without an unexpected error."
    ),
    MessageState.DISCARDED: _("Discarded, cancelled, stopped or expired."),
}
#: The states that an outbox row can have.
OUTBOX_STATES: Final = tuple(_MEANINGS_IN_OUTBOX)
SUCCEEDED: Final = (MessageState.HANDLED, MessageState.PUBLISHED)
_WAITING: Final = (
    MessageState.RETRYING,
    MessageState.BLOCKED,
    MessageState.PAUSED,
    MessageState.READY,
    MessageState.SCHEDULED,
)
#: If the deliveries of a message differ, the first of these states most needs attention.
WORST_FIRST: Final = (
    MessageState.DEAD,
    *_WAITING,
    MessageState.IN_FLIGHT,
    MessageState.DISCARDED,
    *SUCCEEDED,
    MessageState.OTHER_KIND,
)

#: The filter for the deliveries in each state. Each delivery matches exactly one. The database tests
#: them in this order, so the common ones come first.
_OF_DELIVERY: Final = {
    MessageState.HANDLED: conditions.DONE,
    MessageState.DEAD: conditions.DEAD,
    # A delivery that a worker has only prefetched still waits.
    MessageState.READY: conditions.DUE | conditions.CLAIMED,
    MessageState.DISCARDED: conditions.DISCARDED,
    MessageState.IN_FLIGHT: conditions.STARTED,
    MessageState.BLOCKED: conditions.BLOCKED,
    MessageState.PAUSED: conditions.PAUSED,
    MessageState.RETRYING: conditions.RETRYING,
    MessageState.SCHEDULED: conditions.POSTPONED,
}
_DELIVERY_NAMES: Final = {
    MessageState.READY: "due",
    MessageState.IN_FLIGHT: "running",
    MessageState.SCHEDULED: "postponed",
}
#: The states by which deliveries are listed, by their ``delivery_name``.
DELIVERY_STATES: Final = {each.delivery_name: each for each in _OF_DELIVERY}
#: The endings of a delivery that have their own badge.
_ENDINGS: Final[dict[tuple[MessageState, str], MessageState]] = {
    (MessageState.DISCARDED, Cause.STOPPED): MessageState.STOPPED,
    (MessageState.DISCARDED, Cause.EXPIRED): MessageState.EXPIRED,
    (MessageState.HANDLED, Cause.EXPECTED): MessageState.EXPECTED,
}


def deliveries_in(state: MessageState) -> Q:
    """Return a filter for the deliveries in one of the ``DELIVERY_STATES``."""
    return _OF_DELIVERY[state]


def delivery_rank(*, is_held: Q | None = None, is_published: Q | None = None) -> Case:
    """Return the annotation ``rank`` of a delivery, which ``listed_state()`` and ``state_of()`` read.

    :param is_held: The due deliveries that count as paused, although no loop has parked them yet.
    :param is_published: The successful deliveries that count as published instead of handled.
    """
    ranks: dict[MessageState, int | Case] = {state: state.rank for state in _OF_DELIVERY}
    if is_held is not None:
        held = When(is_held, then=MessageState.PAUSED.rank)
        ranks[MessageState.READY] = Case(held, default=MessageState.READY.rank)
    if is_published is not None:
        published = When(is_published, then=MessageState.PUBLISHED.rank)
        ranks[MessageState.HANDLED] = Case(published, default=MessageState.HANDLED.rank)
    *tested, last = _OF_DELIVERY
    cases = (When(_OF_DELIVERY[state], then=ranks[state]) for state in tested)
    return Case(*cases, default=ranks[last])


def listed_state(delivery: Any) -> MessageState:
    """Return the state under which lists have a delivery that is annotated with its ``rank``."""
    return WORST_FIRST[int(delivery.rank)]


def waiting_for_outage(messages: OutboxMessageQuerySet) -> OutboxMessageQuerySet:
    """Return the retrying messages that have no attempt. They need another index than the others."""
    return messages.scheduled().filter(WAITS_FOR_OUTAGE).order_by("available_at")


def with_state(messages: OutboxMessageQuerySet) -> OutboxMessageQuerySet:
    """Add the annotations ``clock`` and ``is_blocked``, which ``state_of()`` needs."""
    blocked = Case(When(IsBlocked(), then=True), default=False, output_field=BooleanField())
    return messages.annotate(clock=DatabaseNow(), is_blocked=blocked)


def state_of(row: OutboxMessage | Delivery) -> MessageState:
    """Return the state that users see for an outbox message or a delivery.

    A message must have been loaded through ``with_state()``. A delivery needs its destination, and the
    annotation from ``delivery_rank()``.
    """
    return _of_delivery(row) if isinstance(row, Delivery) else _of_message(row)


def _of_delivery(delivery: Delivery) -> MessageState:
    state = listed_state(delivery)
    kind = delivery.destination.kind
    if ending := _ENDINGS.get((state, delivery.last_cause)):
        return ending
    if state in SUCCEEDED and kind != DestinationKind.CONSUMER:
        is_publisher = kind == DestinationKind.PUBLISHER
        return MessageState.PUBLISHED if is_publisher else MessageState.DELIVERED
    if state is MessageState.READY and kind == DestinationKind.UNHANDLED:
        return MessageState.UNHANDLED
    return state


def _of_message(message: OutboxMessage) -> MessageState:
    if message.status != Status.PENDING:
        return MessageState(message.status)
    clock = message.clock  # type: ignore[attr-defined]  # annotated
    if message.lease_expires_at is not None and message.lease_expires_at > clock:
        return MessageState.IN_FLIGHT
    if message.is_paused:
        return MessageState.PAUSED
    if message.kind not in outbox_settings().relayed_kinds:
        return MessageState.OTHER_KIND
    if message.is_blocked:  # type: ignore[attr-defined]  # annotated
        return MessageState.BLOCKED
    if message.attempts:
        return MessageState.RETRYING
    if message.available_at <= clock:
        return MessageState.READY
    is_held = message.last_cause in OUTAGE_CAUSES and message.available_at <= clock + _SOON
    return MessageState.RETRYING if is_held else MessageState.SCHEDULED


def is_postponed(message: OutboxMessage) -> bool:
    """Return whether a relay has tried a message and postponed it without counting the attempt.

    Unless it waits for an outage, its state is ``SCHEDULED``, like that of a message enqueued with a
    delay, because the index that counts and filters use cannot tell the two apart.
    """
    return state_of(message) is MessageState.SCHEDULED and bool(message.leased_by)


# Ordering within an aggregate, whose messages are published one after another.

#: When an aggregate's pending messages are counted, only this many pending rows are inspected,
#: starting with the earliest due time.
COUNTED_AMONG = 100_000


def waiting_behind(message: OutboxMessage, messages: OutboxMessageQuerySet) -> figures.Count | None:
    """Count the pending ``messages`` that follow ``message`` in its aggregate.

    Return None if the message has no aggregate.
    """
    if not message.aggregate_id:
        return None
    # Pending messages are indexed by their due time, but not by their aggregate.
    first = messages.pending().order_by("is_paused", "available_at", "id")[: COUNTED_AMONG + 1]
    later = Q(
        aggregate_type=message.aggregate_type, aggregate_id=message.aggregate_id, id__gt=message.pk
    )
    found = first.aggregate(number=Count("pk", filter=later), among=Count("pk"))
    return figures.Count(found["number"], found["among"] > COUNTED_AMONG)


def blocked_by(message: OutboxMessage, messages: OutboxMessageQuerySet) -> OutboxMessage | None:
    """Return the message among ``messages`` that ``message`` has to wait for, or None.

    That is a message of the same aggregate which is in flight or retrying, or which is dead, unless its
    route has ``on_dead="pass"``.
    """
    if not message.aggregate_id or message.status != Status.PENDING:
        return None
    others = messages.filter(
        aggregate_type=message.aggregate_type, aggregate_id=message.aggregate_id
    ).exclude(pk=message.pk)
    # Use the order of the index of attempted messages. Ordered by id alone, MySQL scans the primary
    # key.
    tried = (
        others.pending().filter(attempts__gt=0).order_by(*MessageState.RETRYING.index_order, "id")
    )
    if message.attempts:
        # As in the claim query, a message that was already attempted waits only for earlier
        # messages.
        tried = tried.filter(id__lt=message.pk)
    # As in the claim query, an unroutable message blocks only messages with the same topic.
    of_topic = Q(unroutable_since__isnull=False, topic=message.topic)
    of_aggregate = Q(unroutable_since__isnull=True)
    ahead = of_aggregate | of_topic
    if message.attempts:
        ahead = of_aggregate if message.unroutable_since is None else of_topic
    if first := tried.filter(ahead).first():
        return first
    dead = _first_dead(others, message.topic)
    if dead is not None and message.attempts and dead.pk > message.pk:
        # Beside a dead message, unroutable messages are ordered together with the others.
        return tried.first() or dead
    return dead


def _first_dead(aggregate: OutboxMessageQuerySet, topic: str) -> OutboxMessage | None:
    """Return the first dead message of one aggregate that blocks ``topic``, or None."""
    blocking_topics = outbox_settings().routes.topics_blocked_by_dead()
    if blocking_topics.is_nothing:
        return None
    # This is the order of an index.
    found = aggregate.dead().order_by("aggregate_id", "id")
    found = found.filter(~Q(last_cause__in=UNROUTABLE_CAUSES) | Q(topic=topic))
    topics = found.order_by().values_list("topic", flat=True).distinct()
    return found.filter(topic__in=[each for each in topics if each in blocking_topics]).first()


def count_overtaken(messages: OutboxMessageQuerySet) -> int:
    """Count the dead and discarded ``messages`` of whose aggregate a later one has been published.

    On MongoDB the result is 0, because each message would need a query of its own.
    """
    if not uses_sql(connections[messages.db]):
        return 0
    same = {name: OuterRef(name) for name in ("aggregate_type", "aggregate_id")}
    # Excluding empty ids is the condition of the partial index.
    later = OutboxMessage.objects.published().filter(**same, id__gt=OuterRef("id"))
    ended = messages.filter(status__in=(Status.DEAD, Status.DISCARDED)).exclude(aggregate_id="")
    return ended.filter(Exists(later.exclude(aggregate_id=""))).count()


def blocking_the_oldest(messages: OutboxMessageQuerySet) -> OutboxMessage | None:
    """Return the failed message that blocks the oldest due message, or None if there is none."""
    known = with_state(messages.defer("payload", "headers"))
    oldest = known.due().order_by("available_at", "id").first()
    if oldest is None or state_of(oldest) is not MessageState.BLOCKED:
        return None
    first = blocked_by(oldest, known)
    return None if first is None or state_of(first) is MessageState.IN_FLIGHT else first
