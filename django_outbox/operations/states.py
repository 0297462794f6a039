"""The state of a message, which others of its aggregate block it, and what its error means."""

from __future__ import annotations

import re
from dataclasses import dataclass
from typing import cast

from django.db.models import BooleanField, Case, Count, Q, TextChoices, When
from django.utils.functional import Promise
from django.utils.translation import gettext_lazy as _
from django.utils.translation import pgettext_lazy

from django_outbox.conf import outbox_settings
from django_outbox.databases.clock import DatabaseNow
from django_outbox.models import IsBlocked, OutboxMessage, OutboxMessageQuerySet, Status


class MessageState(TextChoices):
    """Derived from status, due time, attempts, lease and order; the glossary has the words."""

    READY = "ready", pgettext_lazy("message", "ready")
    SCHEDULED = "scheduled", pgettext_lazy("message", "scheduled")
    RETRYING = "retrying", pgettext_lazy("message", "retrying")
    IN_FLIGHT = "in_flight", pgettext_lazy("message", "in flight")
    BLOCKED = "blocked", pgettext_lazy("message", "blocked")
    OTHER_KIND = "other_kind", pgettext_lazy("message", "other kind")
    DEAD = "dead", pgettext_lazy("message", "dead")
    PUBLISHED = "published", pgettext_lazy("message", "published")
    DISCARDED = "discarded", pgettext_lazy("message", "discarded")

    @property
    def status(self) -> Status:
        """The value of the ``status`` column in this state."""
        return Status(self.value) if self in _SETTLED else Status.PENDING

    @property
    def meaning(self) -> str:
        """One sentence for people."""
        return str(_MEANINGS[self])

    @property
    def index_order(self) -> tuple[str, ...]:
        """The columns by which an index orders the messages of this state, before their ids."""
        if self in _SETTLED:
            return ("published_at",)
        # Tried messages are few, and mostly due after the other pending ones: the index of due times would pass
        # all of the others first.
        is_tried = self in (MessageState.RETRYING, MessageState.IN_FLIGHT)
        return ("aggregate_type", "aggregate_id") if is_tried else ("available_at",)

    def messages(self, messages: OutboxMessageQuerySet) -> OutboxMessageQuerySet:
        """Those of the messages that are in this state."""
        found = cast("OutboxMessageQuerySet", getattr(messages, self.value)())
        # ``published_at IS NULL`` is redundant, but lets the index return the rows in id order.
        is_set_aside = self in (MessageState.DEAD, MessageState.DISCARDED)
        return found.filter(published_at=None) if is_set_aside else found


_SETTLED = (MessageState.DEAD, MessageState.PUBLISHED, MessageState.DISCARDED)
#: At most 52 characters: outbox_stats writes them into the last column of its table.
_MEANINGS: dict[MessageState, Promise] = {
    MessageState.READY: _("Due and waiting for its first attempt."),
    MessageState.SCHEDULED: _("Its first attempt is due at a later time."),
    MessageState.RETRYING: _("Failed. Will be retried when due or requeued."),
    MessageState.IN_FLIGHT: _("A relay is publishing it."),
    MessageState.BLOCKED: _("Waits for an earlier message of its aggregate."),
    MessageState.OTHER_KIND: _("This project's relays do not publish this kind."),
    MessageState.DEAD: _("No longer retried. Requeue or discard it."),
    MessageState.PUBLISHED: _("Confirmed by the broker, or left to Debezium."),
    MessageState.DISCARDED: _("Discarded or expired. It will not be sent."),
}


def with_state(messages: OutboxMessageQuerySet) -> OutboxMessageQuerySet:
    """Annotate what ``state_of`` needs: the database's time, and whether ordering blocks the message."""
    blocked = Case(When(IsBlocked(), then=True), default=False, output_field=BooleanField())
    return messages.annotate(clock=DatabaseNow(), is_blocked=blocked)


def state_of(message: OutboxMessage) -> MessageState:
    """The state of one message, read by ``with_state``."""
    if message.status != Status.PENDING:
        return MessageState(message.status)
    clock = message.clock  # type: ignore[attr-defined]  # annotated
    if message.lease_expires_at is not None and message.lease_expires_at > clock:
        return MessageState.IN_FLIGHT
    if message.kind not in outbox_settings().routes.kinds:
        return MessageState.OTHER_KIND
    if message.is_blocked:  # type: ignore[attr-defined]  # annotated
        return MessageState.BLOCKED
    if message.attempts:
        return MessageState.RETRYING
    return MessageState.SCHEDULED if message.available_at > clock else MessageState.READY


# The queue of an aggregate: its messages go out one after the other.

#: Pending messages, those due soonest, among which an aggregate's are counted.
COUNTED_AMONG = 100_000


@dataclass(frozen=True, slots=True)
class Successors:
    """How many pending messages of an aggregate come after one."""

    number: int
    is_capped: bool
    """More messages are pending than were looked through: at least so many."""


def waiting_behind(message: OutboxMessage, messages: OutboxMessageQuerySet) -> Successors | None:
    """The later pending messages of the same aggregate; None where the message has none."""
    if not message.aggregate_id:
        return None
    # An index holds all pending messages by their due time, but no index holds them by aggregate.
    first = messages.pending().order_by("available_at", "id")[: COUNTED_AMONG + 1]
    later = Q(
        aggregate_type=message.aggregate_type, aggregate_id=message.aggregate_id, id__gt=message.pk
    )
    found = first.aggregate(number=Count("pk", filter=later), among=Count("pk"))
    return Successors(found["number"], found["among"] > COUNTED_AMONG)


def blocked_by(message: OutboxMessage, messages: OutboxMessageQuerySet) -> OutboxMessage | None:
    """The first message of the aggregate that blocks this one; None: none does."""
    if not message.aggregate_id or message.status != Status.PENDING:
        return None
    others = messages.filter(
        aggregate_type=message.aggregate_type, aggregate_id=message.aggregate_id
    ).exclude(pk=message.pk)
    blocking_topics = outbox_settings().routes.topics_blocked_by_dead()
    dead = None
    if not blocking_topics.is_nothing:
        # Through the index of settled messages by aggregate.
        found = others.dead().exclude(aggregate_id="").order_by("aggregate_id", "id")
        dead = next((each for each in found.iterator(100) if each.topic in blocking_topics), None)
    # In the order of the index of tried ones: for the id alone MySQL walks along the primary key.
    tried = (
        others.pending().filter(attempts__gt=0).order_by(*MessageState.RETRYING.index_order, "id")
    )
    if message.attempts:
        # One that was tried itself waits for earlier ones only, as the claim has it.
        tried = tried.filter(id__lt=message.pk)
    if dead is None:
        # As the claim has it: an unroutable message stands in the order of its topic alone.
        of_topic = Q(unroutable_since__isnull=False, topic=message.topic)
        of_aggregate = Q(unroutable_since__isnull=True)
        if not message.attempts:
            tried = tried.filter(of_aggregate | of_topic)
        else:
            tried = tried.filter(of_aggregate if message.unroutable_since is None else of_topic)
    return tried.first() or dead


def blocking_the_oldest(messages: OutboxMessageQuerySet) -> OutboxMessage | None:
    """The failed message that blocks the one that has been due for longest; None: none does."""
    known = with_state(messages.defer("payload", "headers"))
    oldest = known.due().order_by("available_at", "id").first()
    if oldest is None or state_of(oldest) is not MessageState.BLOCKED:
        return None
    first = blocked_by(oldest, known)
    return None if first is None or state_of(first) is MessageState.IN_FLIGHT else first


# What an error of a relay means to the person on call, and what can be done about it.

# By the words that publishers and the relay write into ``last_error``. A test holds each against the
# code that writes it.
EXPLANATIONS: tuple[tuple[str, Promise], ...] = (
    (
        r"no queue is bound",
        _(
            "The broker could not route the message, because no queue is bound to its"
            " topic. Bind a queue (outbox_topology creates the bindings in your settings)."
            " Pending messages are then sent automatically. Dead messages must be requeued."
        ),
    ),
    (
        r"no pattern of OUTBOX\['ROUTES'\]",
        _(
            "OUTBOX['ROUTES'] has no route for this topic. Add a route and restart the"
            " relays. Pending messages are then sent automatically. Dead messages must be"
            " requeued."
        ),
    ),
    (
        r"\(nack\)",
        _(
            "The broker rejected the message, usually because a queue has reached its"
            " length limit. Consume messages from the queue or raise the limit, then"
            " requeue the message."
        ),
    ),
    (
        r"no confirm within",
        _(
            "The broker did not confirm the message in time. Check the broker's disk and"
            " memory alarms and its load, then requeue the message."
        ),
    ),
    (
        r"NOT_FOUND|no exchange",
        _(
            "The exchange does not exist. Create it with manage.py outbox_topology. Pending"
            " messages are then sent automatically. Dead messages must be requeued."
        ),
    ),
    (
        r"ACCESS_REFUSED",
        _(
            "The broker user is not allowed to publish to this destination. Grant the"
            " permission. Pending messages are then sent automatically. Dead messages must"
            " be requeued."
        ),
    ),
    (
        r"PRECONDITION_FAILED|more than frame_max|too large",
        _("The message exceeds the broker's size limit. Raise the limit, or discard the message."),
    ),
    (
        r"never settled in",
        _(
            "Every relay that claimed this message crashed or lost its lease before it"
            " recorded the outcome. Check the relays' logs for crashes and out-of-memory"
            " kills before you requeue the message."
        ),
    ),
    (
        r"no consumer of this process",
        _(
            "This topic is delivered to consumers inside the relay's process, but none of"
            " them handles it. Declare a consumer or configure a broker, then requeue the"
            " message."
        ),
    ),
    (
        r"does not answer|cannot be reached",
        _(
            "A service that was needed to deliver the message did not respond. Make sure"
            " that it is reachable, then requeue the message."
        ),
    ),
    (
        r"^consumer '",
        _(
            "The consumer raised an exception, and the traceback is in its log. Fix the"
            " consumer, then requeue the message. Consumers that have already processed the"
            " message will skip it."
        ),
    ),
)


def explain(error: str) -> str:
    """One or two sentences for a ``last_error``; empty where there is nothing to add.

    For messages that can be requeued: those that are dead or wait for their next try.
    """
    for pattern, words in EXPLANATIONS:
        if re.search(pattern, error):
            return str(words)
    return ""
