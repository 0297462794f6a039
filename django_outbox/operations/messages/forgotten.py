"""Keep replays and requeues from repeating what an inbox may have forgotten, and replays from undoing a discard.

A broker sends a message to all of its consumers or to none. So if it must not reach one of them, the
replay skips it, and only renews the deliveries for which that is safe.

A failed delivery to a publisher does not prove that another service lacks the message, because a replay
may have brought it there.

An event whose identity has changed with ``SOURCE`` counts as forgotten, because no inbox would recognise it.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from datetime import datetime
from enum import Enum, auto
from functools import cache
from uuid import UUID

from django.db import connections
from django.db.models import OuterRef, Q, QuerySet
from django.utils.translation import gettext, ngettext

from django_outbox.causes import Cause
from django_outbox.conf import outbox_settings
from django_outbox.consumers.inbox import remembered
from django_outbox.consumers.ownership import adopted_at
from django_outbox.consumers.registry import Consumer, consumer_named, consumers_for, is_registered
from django_outbox.databases.bounded import has_none
from django_outbox.databases.clock import DatabaseNow, as_moment, read_clock
from django_outbox.deliveries import conditions
from django_outbox.deliveries.destinations import (
    database_publishers,
    has_deliveries,
    stored_consumers,
)
from django_outbox.deliveries.recovery.rules import Verb, may
from django_outbox.messages import Message
from django_outbox.messages.received import ReceivedMessage, as_stored
from django_outbox.messages.routing import TASK_CONSUMER, Kind, subscribes
from django_outbox.models import (
    Delivery,
    Destination,
    DestinationKind,
    OutboxMessage,
    OutboxMessageQuerySet,
    Status,
)
from django_outbox.operations.dead_letters.discarded import discarded_letters
from django_outbox.operations.inbox_retention import Memory, is_in_cache, recall, unseen_retention
from django_outbox.operations.messages.received_replays import destinations_of_received
from django_outbox.operations.receivers import (
    bypasses_deliveries,
    called_tasks,
    external_publishers,
    is_outward,
    outward_publishers,
    publishers_of,
)

_STAYS_DISCARDED = Q(~may(Verb.REPLAY, Delivery), status=Status.DISCARDED)
#: The dead messages of the outbox that a broker may have received all the same.
_MAY_HAVE_LEFT = ~Q(replayed_at=None) | Q(
    last_cause__in=(Cause.UNCONFIRMED.value, Cause.ABANDONED.value)
)


class Include(Enum):
    """Which of the messages that an inbox may have forgotten are sent anyway."""

    NONE = auto()
    UNSEEN = auto()
    """Those that only another service may have forgotten. The operator has named them, or a new consumer."""
    ALL = auto()


@dataclass(slots=True)
class Skipped:
    """The ids of the messages that an action must not publish again."""

    forgotten: set[UUID] = field(default_factory=set)
    """Messages that a consumer may have handled, although no inbox is known to record them."""
    discarded: set[UUID] = field(default_factory=set)
    """Messages that would reach a consumer for which they were discarded, or are discarded for all."""
    owed: dict[int, list[UUID]] = field(default_factory=lambda: defaultdict(list))
    """Those that each destination gets all the same, because it cannot repeat or reorder an effect."""
    unhandled: set[UUID] = field(default_factory=set)
    """Received events that no consumer would get. They need no skipping, and are not in ``ids``."""
    passed: set[UUID] = field(default_factory=set)
    """Messages that a consumer would run after a later event of their aggregate."""

    @property
    def ids(self) -> set[UUID]:
        """All skipped messages."""
        return self.forgotten | self.discarded | self.passed

    @property
    def partly(self) -> int:
        """The number of skipped messages that some destinations get all the same."""
        return len({each for ids in self.owed.values() for each in ids})


def forgotten_text(number: int) -> str:
    """Return the number of messages that an action skips as forgotten, with the reason."""
    text = ngettext(
        "%d message older than OUTBOX['RETENTION']['processed'], or nearly so, or sent under a"
        " former SOURCE. An inbox may have forgotten handling it, so its effect could be repeated.",
        "%d messages older than OUTBOX['RETENTION']['processed'], or nearly so, or sent under a"
        " former SOURCE. An inbox may have forgotten handling them, so their effects could be"
        " repeated.",
        number,
    )
    return text % number


def discarded_text(number: int) -> str:
    """Return the number of messages that a replay skips because of a discard, and what to do about it."""
    text = ngettext(
        "%d message that must not reach a consumer, because it was discarded, stopped or expired"
        " there.",
        "%d messages that must not reach a consumer, because they were discarded, stopped or expired"
        " there.",
        number,
    )
    advice = gettext(
        "To undo a discard, use outbox_requeue --status discarded. For a broker's dead letter, or"
        " work that was stopped or has expired, use outbox_replay --consumer NAME --id ID."
    )
    return f"{text % number} {advice}"


def partly_text(number: int) -> str:
    """Return the number of skipped messages that still go to some of their consumers."""
    return (
        gettext("Skipped messages that still go to the receivers that can safely get them: %d.")
        % number
    )


def is_ageing() -> Q:
    """Return a filter for the messages that are not old yet, but may be when a backlog has been handled."""
    if (age := unseen_retention()) is None:
        return Q(pk=None)
    return Q(~_is_old(), ~Q(kind=Kind.RECEIVED), created_at__lt=DatabaseNow() - age / 2)


def ageing_warning(topics: Iterable[str]) -> str:
    """Return a warning if another service may get one of these topics of ageing messages, or else ""."""
    if not any(map(cache(outward_publishers), topics)):
        return ""
    return gettext(
        "Some of these messages approach the age of OUTBOX['RETENTION']['processed']. If one is still"
        " waiting at that age, another service may repeat its effect. Check that the relay and those"
        " consumers are running and have no backlog, or suspend pruning there."
    )


def skipped_among(rows: OutboxMessageQuerySet, include: Include = Include.NONE) -> Skipped:
    """Find the messages in one chunk of the outbox that a replay to all consumers skips."""
    kinds: dict[UUID, str] = {}
    if has_deliveries(rows.db):
        kinds.update(rows.published().values_list("message_id", "kind"))
    received = destinations_of_received(
        [each for each, kind in kinds.items() if kind == Kind.RECEIVED], rows.db
    )
    letters = letters_among(rows)
    found = Skipped(
        discarded={
            *discarded_among(rows),
            *_discarded_for_all(rows, list(kinds), received),
            *letters,
        },
        unhandled={each for each, destinations in received.items() if not destinations},
    )
    renamed = _renamed_among(rows)
    old = _is_old() | Q(message_id__in=renamed) if include is not Include.ALL else Q(pk__in=[])
    history = _History(rows.published().filter(old | Q(message_id__in=found.discarded)))
    receivers, outward = cache(history.receivers_of), cache(outward_publishers)
    unproven = defaultdict[Consumer | None, list[Message]](list)
    owed: list[tuple[int, UUID]] = []
    consumer_of = cache(consumer_or_default)

    def places_of(message: Message) -> list[tuple[str, str, Consumer | None]]:
        if message.id in received:
            own = (it for it in received[message.id] if it.kind == DestinationKind.CONSUMER)
            return [(each.kind, each.name, consumer_of(each.name)) for each in own]
        return [
            *((DestinationKind.CONSUMER, each.name, each) for each in receivers(message.topic)),
            *((DestinationKind.PUBLISHER, alias, None) for alias in outward(message.topic)),
        ]

    for message in history.messages:
        for kind, name, consumer in places_of(message):
            stored = history.stored.get((kind, name))
            if consumer is None and include is Include.NONE:
                unproven[None].append(message)
            elif history.may_have_handled(stored, message):
                if consumer:
                    unproven[consumer].append(message)
            elif consumer is None and message.id in found.discarded:
                continue  # This broker would take it to the consumer for which it was discarded.
            elif name in letters.get(message.id, ()):
                continue
            elif stored and history.is_owed(stored, message):
                owed.append((stored.pk, message.id))
    for consumer, messages in unproven.items():
        found.forgotten |= _forgotten(consumer, messages, renamed, rows.db) - found.discarded
    skipped = found.ids
    for destination_id, message_id in owed:
        if message_id in skipped:
            found.owed[destination_id].append(message_id)
    return found


def forgotten_among(rows: OutboxMessageQuerySet, consumer: Consumer | None) -> set[UUID]:
    """Return the ids of the messages that one consumer may have forgotten. None is one of another service."""
    renamed = _renamed_among(rows)
    history = _History(rows.published().filter(_is_old() | Q(message_id__in=renamed)))
    stored = history.stored.get((DestinationKind.CONSUMER, consumer.name)) if consumer else None
    unproven = [each for each in history.messages if history.may_have_handled(stored, each)]
    return _forgotten(consumer, unproven, renamed, rows.db)


def skipped_by_requeue(rows: OutboxMessageQuerySet, include: Include = Include.NONE) -> Skipped:
    """Find the dead and discarded messages in one chunk of the outbox that another service may have forgotten."""
    if include is not Include.NONE or not external_publishers():
        return Skipped()
    ended = rows.filter(status__in=(Status.DEAD, Status.DISCARDED))
    old = ended.filter(_is_old(), _MAY_HAVE_LEFT).values_list("message_id", "topic")
    outward = cache(outward_publishers)
    return Skipped(forgotten={message_id for message_id, topic in old if outward(topic)})


def forgotten_deliveries(deliveries: QuerySet[Delivery]) -> Q:
    """Return a filter for the dead and discarded ones of the deliveries that another service may have forgotten."""
    aliases = external_publishers()
    if not aliases or unseen_retention() is None:
        return Q(pk__in=[])
    has_ended = conditions.DEAD | conditions.DISCARDED
    own = deliveries.filter(
        has_ended, destination__kind=DestinationKind.PUBLISHER, destination__name__in=aliases
    ).order_by()
    topics = defaultdict[int, list[str]](list)
    for pk, name, topic in own.values_list(
        "destination_id", "destination__name", "topic"
    ).distinct():
        if is_outward(name, topic):
            topics[pk].append(topic)
    if not topics:
        return Q(pk__in=[])
    places = (Q(destination_id=pk, topic__in=its) for pk, its in topics.items())
    old = OutboxMessage.objects.filter(_is_old(), message_id=OuterRef("message_id"))
    return has_ended & Q(*places, _connector=Q.OR) & ~has_none(old)


def _is_old() -> Q:
    age = unseen_retention()  # It is the shorter period. recall() decides for each inbox.
    return Q(pk__in=[]) if age is None else Q(created_at__lt=DatabaseNow() - age)


def _renamed_among(rows: OutboxMessageQuerySet) -> set[UUID]:
    """Return the ids of the messages that were published under a former ``SOURCE``, with another identity."""
    if (moment := adopted_at(rows.db)) is None:
        return set()
    earlier = rows.published().filter(published_at__lte=moment).exclude(kind=Kind.RECEIVED)
    return {each.id for each, _ in without_bodies(earlier) if each.identified().id != each.id}


def _forgotten(
    consumer: Consumer | None, messages: list[Message], renamed: set[UUID], using: str
) -> set[UUID]:
    unknown = renamed.intersection(each.id for each in messages)
    if consumer and unknown:  # It may have handled some of them since the change.
        unknown -= remembered(consumer, [each for each in messages if each.id in unknown])
    # The outbox keeps neither an entry in a cache nor an inbox row with an id that was derived from
    # one of its own. Such a record may be gone when the message arrives, so it counts no more than that of another service.
    if consumer and is_in_cache(consumer):
        consumer = None
    now, by_inbox = read_clock(using), defaultdict[Consumer | None, list[Message]](list)
    for each in messages:
        is_kept = isinstance(each, ReceivedMessage) or each.identified().id == each.id
        by_inbox[consumer if is_kept else None].append(each)
    return unknown | {
        message.id
        for inbox, own in by_inbox.items()
        for message, memory in zip(own, recall(inbox, own, now), strict=True)
        if memory is Memory.FORGOTTEN
    }


def bypassed_discards(deliveries: QuerySet[Delivery]) -> Q:
    """Return a filter for those of the deliveries whose discard a replay must respect, but would get around."""
    # A received event reaches its consumers only through deliveries.
    received = OutboxMessage.objects.filter(kind=Kind.RECEIVED, message_id=OuterRef("message_id"))
    stands = _STAYS_DISCARDED & has_none(received)
    own = deliveries.filter(stands, destination__kind__in=DestinationKind.values).order_by()
    columns = ("destination_id", "destination__kind", "destination__name", "topic")
    topics = defaultdict[int, list[str]](list)
    for pk, kind, name, topic in own.values_list(*columns).distinct():
        # A route with only one publisher creates no delivery for it.
        is_consumer = kind == DestinationKind.CONSUMER
        if bypasses_deliveries(name, topic) if is_consumer else publishers_of(topic) == [name]:
            topics[pk].append(topic)
    places = (Q(destination_id=pk, topic__in=its) for pk, its in topics.items())
    return stands & Q(*places, _connector=Q.OR) if topics else Q(pk__in=[])


def discarded_among(rows: OutboxMessageQuerySet, names: Collection[str] | None = None) -> set[UUID]:
    """Return the ids of the messages whose replay would undo a discard, for any consumer or for ``names``."""
    if not has_deliveries(rows.db):
        return set()
    ids = list(rows.published().values_list("message_id", flat=True))
    deliveries = Delivery.objects.using(rows.db).filter(message_id__in=ids)
    if names is not None:
        deliveries = deliveries.filter(
            destination__in=stored_consumers(rows.db).filter(name__in=names)
        )
    by_name = defaultdict[str, set[UUID]](set)
    bypassed = deliveries.filter(bypassed_discards(deliveries))
    for name, message_id in bypassed.values_list("destination__name", "message_id"):
        by_name[name].add(message_id)
    found: set[UUID] = set()
    for name, its in by_name.items():  # A replay to this consumer may have run some of them since.
        messages = [each for each, _ in without_bodies(rows.filter(message_id__in=its))]
        found |= its - remembered(consumer_or_default(name), messages)
    return found


def letters_among(rows: OutboxMessageQuerySet) -> dict[UUID, set[str]]:
    """Return the result of ``discarded_letters()`` for one chunk of the outbox."""
    own = without_bodies(rows.published().exclude(kind=Kind.RECEIVED))
    return discarded_letters((message for message, _ in own), rows.db)


def _discarded_for_all(
    rows: OutboxMessageQuerySet, ids: Sequence[UUID], received: Mapping[UUID, Sequence[Destination]]
) -> set[UUID]:
    """Return the ids of the messages whose replay would reach nobody, because each delivery stays discarded."""
    if not ids:
        return set()
    deliveries = Delivery.objects.using(rows.db).filter(_STAYS_DISCARDED, message_id__in=ids)
    columns = ("message_id", "destination__kind", "destination__name")
    ended = set(deliveries.values_list(*columns))
    history = _History(rows.filter(message_id__in={each[0] for each in ended}))

    @cache
    def places_of_topic(topic: str) -> list[tuple[str, str]]:
        others = set(publishers_of(topic)).difference(database_publishers())
        consumers = (*consumers_for(topic), *history.receivers_of(topic))
        return [
            *((DestinationKind.PUBLISHER, alias) for alias in others),
            *((DestinationKind.CONSUMER, it.name) for it in consumers if gets_deliveries(topic)),
        ]

    def places_of(message: Message) -> list[tuple[str, str]]:
        if message.id in received:
            return [(each.kind, each.name) for each in received[message.id]]
        return places_of_topic(message.topic)

    return {
        each.id
        for each in history.messages
        if (places := places_of(each)) and all((each.id, *it) in ended for it in places)
    }


def without_bodies(rows: OutboxMessageQuerySet) -> Iterator[tuple[Message, datetime | None]]:
    """Yield each message with the time at which it was published."""
    source = outbox_settings().source
    columns = ("message_id", "topic", "headers", "created_at", "published_at", "event_id", "source")
    for row in rows.only(*columns, "aggregate_type", "aggregate_id"):
        message = Message(
            id=row.message_id,
            topic=row.topic,
            body="",
            aggregate_type=row.aggregate_type,
            aggregate_id=row.aggregate_id,
            headers=row.headers if isinstance(row.headers, dict) else {},
            source=source,
        )
        # The inbox rows of a received event are kept from its arrival on, whatever its own time is.
        stored = as_stored(message, row.event_id, row.source, None)
        created_at = as_moment(row.created_at, connections[rows.db])
        yield replace(stored, created_at=created_at), row.published_at


class _History:
    """What the stored destinations and their deliveries say about some messages."""

    def __init__(self, rows: OutboxMessageQuerySet) -> None:
        loaded = list(without_bodies(rows))
        self.messages = [message for message, _ in loaded]
        self.stored: dict[tuple[str, str], Destination] = {}
        self._published_at = {message.id: moment for message, moment in loaded}
        self._has_succeeded: dict[tuple[int, UUID], bool] = {}
        self._replayable: set[tuple[int, UUID]] = set()
        if not (loaded and has_deliveries(rows.db)):
            return
        destinations = Destination.objects.using(rows.db).filter(kind__in=DestinationKind.values)
        self.stored = {(each.kind, each.name): each for each in destinations}
        deliveries = Delivery.objects.using(rows.db).filter(message_id__in=list(self._published_at))
        for each in deliveries.only("destination_id", "message_id", "status", "succeeded_at"):
            has_succeeded = each.status == Status.DONE or each.succeeded_at is not None
            self._has_succeeded[each.destination_id, each.message_id] = has_succeeded
        replayable = deliveries.filter(may(Verb.REPLAY, Delivery))
        self._replayable = set(replayable.values_list("destination_id", "message_id"))

    def receivers_of(self, topic: str) -> list[Consumer]:
        """Return the consumers of this project that a replay of the topic may reach."""
        found = {each.name: each for each in (*consumers_for(topic), *called_tasks(topic))}
        if gets_deliveries(topic):
            for (kind, name), stored in self.stored.items():
                is_subscribed = any(subscribes(each, topic) for each in stored.patterns)
                if kind == DestinationKind.CONSUMER and is_subscribed:
                    found.setdefault(name, consumer_or_default(name))
        found.pop(TASK_CONSUMER, None)  # A task's stored result keeps it from running again.
        return list(found.values())

    def may_have_handled(self, stored: Destination | None, message: Message) -> bool:
        """Return False if the destination has not finished the message, or is a consumer that was added later."""
        if stored is None:
            return True
        if (stored.pk, message.id) in self._has_succeeded:
            return self._has_succeeded[stored.pk, message.id]
        if stored.kind == DestinationKind.PUBLISHER:
            return True  # It needed no entry while it was alone in its route.
        published_at = self._published_at[message.id]
        return published_at is None or stored.created_at <= published_at

    def is_owed(self, stored: Destination, message: Message) -> bool:
        """Return whether a replay to all consumers would renew this delivery, which has not succeeded."""
        key = stored.pk, message.id
        is_delivered = isinstance(message, ReceivedMessage) or gets_deliveries(message.topic)
        if stored.kind == DestinationKind.CONSUMER and not is_delivered:
            return False
        return key in self._replayable or key not in self._has_succeeded


def consumer_or_default(name: str) -> Consumer:
    """Return the consumer with this name, or one with default options if this process lacks its code."""
    if is_registered(name):
        return consumer_named(name)
    return Consumer(name=name, handler=id)


def gets_deliveries(topic: str) -> bool:
    """Return whether the project's own events of this topic reach its consumers through deliveries."""
    return not set(publishers_of(topic)).isdisjoint(database_publishers())
