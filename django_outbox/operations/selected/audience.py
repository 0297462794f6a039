"""Name the consumers for which an action applies, and those for which the same messages still run.

Every confirmation page and every ``--dry-run`` shows the lines of one ``Audience``. See
docs/decisions/recovery.md.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping
from contextlib import suppress
from functools import cache
from math import inf
from time import monotonic
from typing import Final, NamedTuple
from uuid import UUID

from django.db import Error as DatabaseError
from django.db.models import Case, CharField, Count, OuterRef, Q, QuerySet, TextChoices, Value, When
from django.utils.translation import gettext
from django.utils.translation import gettext_lazy as _

from django_outbox.conf import outbox_settings
from django_outbox.consumers.inbox import remembered
from django_outbox.consumers.registry import Consumer, consumers_for
from django_outbox.databases import outbox_alias
from django_outbox.databases.bounded import has_none
from django_outbox.databases.rows import chunks
from django_outbox.deliveries import conditions
from django_outbox.deliveries.destinations import (
    database_publishers,
    has_deliveries,
    stored_consumers,
)
from django_outbox.deliveries.recovery.rules import Verb, may
from django_outbox.deliveries.recovery.stages import NEVER_ATTEMPTED
from django_outbox.messages import Message
from django_outbox.messages.routing import CELERY_TASKS, TASK_CONSUMERS, subscribes, task_for
from django_outbox.models import (
    Delivery,
    Destination,
    DestinationKind,
    OutboxMessage,
    OutboxMessageQuerySet,
    Status,
)
from django_outbox.models.paused import PauseWatch
from django_outbox.operations.audit_trail import forced_among
from django_outbox.operations.messages.changes import id_chunks
from django_outbox.operations.messages.forgotten import (
    Skipped,
    consumer_or_default,
    without_bodies,
)
from django_outbox.operations.messages.received_replays import destinations_of_received
from django_outbox.operations.messages.states import MessageState
from django_outbox.operations.messages.task_names import runner_of, task_of
from django_outbox.operations.receivers import (
    called_tasks,
    is_local,
    outward_publishers,
    publishers_of,
)
from django_outbox.operations.selected.releases import Releases

#: Other consumers are looked up for at most this many of the deliveries that an action changes.
INSPECTED = 10_000
#: The most names in one line.
_NAMES: Final = 30
#: The status of a delivery, or ``in_flight`` while its handler runs.
_STATUS: Final = Case(
    When(conditions.STARTED, then=Value(MessageState.IN_FLIGHT.value)),
    default="status",
    output_field=CharField(),
)


class Fate(TextChoices):
    """What happens to a message at one consumer if the action is applied."""

    DROPPED = "dropped", _("Will not run for")
    RUNS = "runs", _("Will run for")
    RUNNING = "running", _("Is running now for")
    STILL_RUNS = "still_runs", _("Still runs for")
    MAY_RUN = "may_run", _("Not checked for every message, so it may run for")
    HANDLED = "handled", _("Already handled by")
    MAY_HAVE_RUN = "may_have_run", _("Not checked for every replay, so it may have run for")
    SENT = "sent", _("Already sent to")
    STAYS_DEAD = "stays_dead", _("Stays dead for")
    STAYS_DISCARDED = "stays_discarded", _("Stays discarded for")


class Place(NamedTuple):
    """The kind and the name of a destination, which need not be stored."""

    kind: str
    name: str

    @classmethod
    def of_consumer(cls, name: str) -> Place:
        """Return the place of the consumer with this name."""
        return cls(DestinationKind.CONSUMER.value, name)


class Resend(NamedTuple):
    """The only places that a replay reaches. With ``force``, the first one repeats its work."""

    places: tuple[Place, ...]
    force: bool
    is_restore: bool = False
    """Whether the replay undoes a discard at the first place, which no restore could reach."""


class _Stored(NamedTuple):
    """What a preview needs to know of one delivery."""

    status: str
    is_renewed: bool


class Audience:
    """Collects the fate of the selected messages at each of their consumers.

    After ``seconds``, no further messages are inspected one by one, and their topics name the consumers.
    """

    def __init__(self, seconds: float = inf) -> None:
        self.fates = Counter[tuple[Fate, str]]()
        """The number of messages for each fate and consumer. It is 0 if it is unknown."""
        self.discards = Counter[str]()
        """The notes of the discards that a restore undoes, with their numbers."""
        self.releases = Releases()
        """The later events that a discard lets proceed."""
        self._seconds = seconds
        self._until: float | None = None
        self._with_deliveries: set[UUID] = set()
        self._places = cache(_places_of)
        self._name = cache(_name_of)
        self._consumer = cache(consumer_or_default)

    def lines(self) -> Iterator[tuple[Fate, str]]:
        """Yield each fate that occurs, with its consumers and their numbers of messages."""
        for fate in Fate:
            own = sorted((-n, name) for (its, name), n in self.fates.items() if its is fate)
            names = [f"{name} ({-n:,})" if n else name for n, name in own[:_NAMES]]
            if len(own) > _NAMES:
                names.append(gettext("and %d more") % (len(own) - _NAMES))
            if names:
                yield fate, ", ".join(names)

    def remarks(self) -> Iterator[str]:
        """Yield what a reader could otherwise misunderstand in ``lines()``."""
        counted = [name for (_fate, name), number in self.fates.items() if number]
        if len(counted) > len(set(counted)):
            yield gettext("Where a consumer is in several lines, they count different messages.")
        runs = {name for fate, name in self.fates if fate is Fate.RUNS}
        if runs and (paused := runs & PauseWatch().current().consumers):
            yield gettext("Paused, so nothing runs until resumed: %s.") % ", ".join(sorted(paused))

    @property
    def has_running(self) -> bool:
        """Whether a handler is running one of the messages."""
        return any(fate is Fate.RUNNING for fate, _name in self.fates)

    @property
    def has_others(self) -> bool:
        """Whether a message may still run for a consumer that the action leaves alone."""
        return any(fate in (Fate.STILL_RUNS, Fate.MAY_RUN) for fate, _name in self.fates)

    def add_deliveries(self, verb: Verb, changed: QuerySet[Delivery]) -> None:
        """Add the deliveries that the action changes, and the other deliveries of their messages."""
        columns = ("destination__kind", "destination__name", "topic")
        groups = list(changed.order_by().values_list(*columns).annotate(Count("id")))
        if not groups:
            return
        if verb is Verb.DISCARD:
            self.releases.add_deliveries(changed)
        rest = Counter({(Place(kind, name), topic): number for kind, name, topic, number in groups})
        for fate, place, topic in self._earlier_successes(verb, changed):
            rest[place, topic] -= 1
            self.fates[fate, self._name(place, topic)] += 1
        for (place, topic), number in (+rest).items():
            self.fates[_fate_of(verb), self._name(place, topic)] += number
        topics = {topic for _kind, _name, topic, _number in groups if not runner_of(topic)}
        if not topics:  # A call has only one delivery.
            return
        found = list(changed.order_by().values_list("message_id", flat=True)[: INSPECTED + 1])
        is_complete = len(found) <= INSPECTED
        for ids in chunks(sorted(set(found[:INSPECTED]))):
            if not self._has_time():
                is_complete = False
                break
            own = list(changed.filter(message_id__in=ids).values_list("id", flat=True))
            others = Delivery.objects.using(changed.db).filter(message_id__in=ids)
            self.add_unchanged(others.exclude(id__in=own))
            self._with_deliveries.update(ids)
        if not is_complete:
            named = {(Place(kind, name), topic) for kind, name, topic, _number in groups}
            for topic in topics:
                for place in self._places(topic):
                    if (place, topic) not in named:
                        self.fates[Fate.MAY_RUN, self._name(place, topic)] += 0

    def add_unchanged(self, rows: QuerySet[Delivery]) -> None:
        """Add deliveries that the action leaves alone."""
        skipped = []
        for pk, place, topic in self._skipped_by_inbox(_replays(rows.filter(conditions.OPEN))):
            skipped.append(pk)
            self.fates[Fate.HANDLED, self._name(place, topic)] += 1
        rows = rows.exclude(id__in=skipped)
        found = rows.values_list("destination__kind", "destination__name", "topic", _STATUS)
        for (kind, name, topic, status), number in Counter(found).items():
            place = Place(kind, name)
            self.fates[_unchanged(place, status), self._name(place, topic)] += number

    def add_sent(self, rows: OutboxMessageQuerySet) -> None:
        """Add the places that one chunk of messages reaches without a delivery, such as a broker."""
        topics = dict(rows.values_list("message_id", "topic"))
        stored = _deliveries_of(list(topics), Verb.DISCARD)
        for message_id, topic in topics.items():
            own = stored[message_id]
            # A publisher's delivery speaks for the consumers behind it.
            has_publisher = any(place.kind == DestinationKind.PUBLISHER for place in own)
            for place in self._places(topic):
                is_covered = has_publisher and place.kind == DestinationKind.CONSUMER
                if place not in own and not is_covered:
                    self.fates[Fate.SENT, self._name(place, topic)] += 1

    def add_unpublished(
        self, verb: Verb, rows: OutboxMessageQuerySet, topics: Mapping[str, int]
    ) -> None:
        """Add one chunk of the outbox rows that an action changes. ``topics`` counts them."""
        rest = Counter(topics)
        replayed: dict[UUID, str] = {}
        if verb is Verb.DISCARD:
            self.releases.add_messages(rows)
            replayed = dict(rows.exclude(replayed_at=None).values_list("message_id", "topic"))
        if self._has_time():
            is_new = Q(NEVER_ATTEMPTED[OutboxMessage].where, replayed_at=None)
            messages = [message for message, _time in without_bodies(rows.exclude(is_new))]
            rest -= Counter(each.topic for each in messages)
            self._inspect(verb, messages, Skipped(), None, published=replayed)
        else:  # Assume that no consumer has got the others yet.
            for topic, number in Counter(replayed.values()).items():
                rest -= Counter({topic: number})
                for place in self._places(topic):
                    self.fates[Fate.MAY_HAVE_RUN, self._name(place, topic)] += number
        for topic, number in rest.items():
            for place in self._places(topic):
                self.fates[_fate_of(verb), self._name(place, topic)] += number

    def add_replayed(
        self, rows: OutboxMessageQuerySet, skipped: Skipped, resend: Resend | None = None
    ) -> None:
        """Add one chunk of the messages of a replay."""
        rows = rows.exclude(message_id__in=skipped.unhandled)
        if not self._has_time():
            for topic in set(rows.values_list("topic", flat=True)):
                places = resend.places if resend else self._places(topic)
                for place in places:
                    self.fates[Fate.MAY_RUN, self._name(place, topic)] += 0
            return
        messages = [message for message, _time in without_bodies(rows)]
        self._inspect(Verb.REPLAY_ONE if resend else Verb.REPLAY, messages, skipped, resend)

    def add_letters(
        self, verb: Verb, queue: str, letters: Iterable[tuple[Message, Collection[Consumer]]]
    ) -> None:
        """Add a broker's dead letters, each with the consumers that read its original queue."""
        by_consumer = defaultdict[Consumer, list[Message]](list)
        for message, consumers in letters:
            for consumer in consumers:
                by_consumer[consumer].append(message)
            if not consumers:
                self.fates[_fate_of(verb), _behind(queue)] += 1
        for consumer, messages in by_consumer.items():
            handled = _remembered(consumer, messages)
            if verb is Verb.DISCARD:
                handled |= _forgotten_by_force(consumer, messages)
            for message in messages:
                fate = Fate.HANDLED if message.id in handled else _fate_of(verb)
                self.fates[fate, self._name(Place.of_consumer(consumer.name), message.topic)] += 1

    def add_unread_letters(self, verb: Verb, queue: str, names: Collection[str]) -> None:
        """Add the consumers of a broker's dead letters that were not inspected one by one."""
        for name in names or [_behind(queue)]:
            self.fates[Fate.DROPPED if verb is Verb.DISCARD else Fate.MAY_RUN, name] += 0

    def _has_time(self) -> bool:
        """Return whether to inspect another chunk. The time starts with the first one."""
        if self._until is None:
            self._until = monotonic() + self._seconds
            return True
        return monotonic() < self._until

    def _earlier_successes(
        self, verb: Verb, changed: QuerySet[Delivery]
    ) -> Iterator[tuple[Fate, Place, str]]:
        """Yield the fate, place and topic of each changed delivery that only repeats a success."""
        for ids in id_chunks(_replays(changed)):
            rows = Delivery.objects.using(changed.db).filter(id__in=ids)
            if verb is Verb.DISCARD:
                has_succeeded = ~Q(succeeded_at=None) | _is_published_again()
                for place, topic in _listed(rows.filter(has_succeeded)):
                    yield _unchanged(place, Status.DONE), place, topic
                rows = rows.exclude(has_succeeded)
            if self._has_time():
                for _pk, place, topic in self._skipped_by_inbox(rows):
                    yield Fate.HANDLED, place, topic
            elif verb is Verb.DISCARD:
                for place, topic in _listed(rows):
                    yield Fate.MAY_HAVE_RUN, place, topic

    def _skipped_by_inbox(self, rows: QuerySet[Delivery]) -> Iterator[tuple[int, Place, str]]:
        """Yield the id, place and topic of those in one chunk of deliveries that an inbox records."""
        by_consumer = defaultdict[str, dict[UUID, int]](dict)
        own = rows.filter(destination__kind=DestinationKind.CONSUMER)
        for pk, name, message_id in own.values_list("id", "destination__name", "message_id"):
            by_consumer[name][message_id] = pk
        for name, pks in by_consumer.items():
            stored = OutboxMessage.objects.using(rows.db).filter(message_id__in=list(pks))
            messages = [message for message, _time in without_bodies(stored)]
            handled = _remembered(self._consumer(name), messages)
            for message in messages:
                if message.id in handled:
                    yield pks[message.id], Place.of_consumer(name), message.topic

    def _inspect(
        self,
        verb: Verb,
        messages: list[Message],
        skipped: Skipped,
        resend: Resend | None,
        published: Collection[UUID] = (),
    ) -> None:
        """Decide the fate of each message at each place, from its deliveries and the inboxes.

        ``published`` has the ids of the messages whose replay is discarded.
        """
        stored = _deliveries_of([each.id for each in messages], verb)
        for place, reached in self._reached(messages, skipped, resend).items():
            is_forced = bool(resend and resend.force and place == resend.places[0])
            is_restore = bool(resend and resend.is_restore and place == resend.places[0])
            handled = set() if is_forced else self._handled(place, reached, stored)
            for message in reached:
                delivery = stored[message.id].get(place)
                if delivery and not (delivery.is_renewed or is_restore):
                    continue
                stored[message.id].pop(place, None)
                fate = _fate_of(verb)
                if message.id in handled:
                    fate = Fate.HANDLED
                elif message.id in published and place.kind == DestinationKind.PUBLISHER:
                    fate = Fate.SENT
                self.fates[fate, self._name(place, message.topic)] += 1
        for message in messages:
            if message.id not in self._with_deliveries:
                for place, delivery in stored[message.id].items():
                    name = self._name(place, message.topic)
                    self.fates[_unchanged(place, delivery.status), name] += 1

    def _reached(
        self, messages: list[Message], skipped: Skipped, resend: Resend | None
    ) -> dict[Place, list[Message]]:
        """Group the messages by the places to which they are sent."""
        using = outbox_alias()
        received = destinations_of_received([it.id for it in messages if it.is_received], using)
        owed = defaultdict[UUID, list[Place]](list)
        for place, ids in _places_by_id(skipped.owed, using):
            for message_id in ids:
                owed[message_id].append(place)
        unsent = skipped.ids
        found = defaultdict[Place, list[Message]](list)
        for message in messages:
            if message.id in unsent:
                places = owed[message.id]
            elif resend:
                first, *sharing = resend.places
                places = [first, *(it for it in sharing if it in self._places(message.topic))]
            elif message.id in received:
                places = [Place(each.kind, each.name) for each in received[message.id]]
            else:
                places = self._places(message.topic)
            for place in places:
                found[place].append(message)
        return found

    def _handled(
        self, place: Place, messages: list[Message], stored: Mapping[UUID, Mapping[Place, _Stored]]
    ) -> set[UUID]:
        """Return the ids of the messages that this project's consumer at the place would skip."""
        if place.kind == DestinationKind.PUBLISHER:
            by_task = defaultdict[Consumer | None, list[Message]](list)
            called = cache(lambda topic: _called_by(place.name, topic))
            for message in messages:
                by_task[called(message.topic)].append(message)
            return {it for task, own in by_task.items() if task for it in _remembered(task, own)}
        found = _remembered(self._consumer(place.name), messages)
        if place.name in TASK_CONSUMERS:  # A task has a result instead of an inbox row.
            own = ((each.id, stored[each.id].get(place)) for each in messages)
            found |= {key for key, it in own if it and it.status == Status.DONE}
        return found


def _fate_of(verb: Verb) -> Fate:
    return Fate.DROPPED if verb is Verb.DISCARD else Fate.RUNS


def _replayed_message() -> OutboxMessageQuerySet:
    own = OutboxMessage.objects.filter(message_id=OuterRef("message_id"))
    return own.exclude(replayed_at=None)


def _replays(rows: QuerySet[Delivery]) -> QuerySet[Delivery]:
    """Return the deliveries that a replay may have renewed."""
    return rows.filter(~Q(succeeded_at=None) | ~has_none(_replayed_message()))


def _is_published_again() -> Q:
    """Return a filter for the new deliveries with which a replay has replaced a publisher's done ones."""
    earlier = _replayed_message().filter(replayed_at__lte=OuterRef("created_at"))
    return Q(~has_none(earlier), destination__kind=DestinationKind.PUBLISHER)


def _listed(rows: QuerySet[Delivery]) -> Iterator[tuple[Place, str]]:
    for kind, name, topic in rows.values_list("destination__kind", "destination__name", "topic"):
        yield Place(kind, name), topic


def _unchanged(place: Place, status: str) -> Fate:
    """Return the fate of a delivery that the action leaves alone."""
    if status == Status.DONE:
        return Fate.HANDLED if place.kind == DestinationKind.CONSUMER else Fate.SENT
    if status == MessageState.IN_FLIGHT:
        return Fate.RUNNING
    if status == Status.DEAD:
        return Fate.STAYS_DEAD
    return Fate.STAYS_DISCARDED if status == Status.DISCARDED else Fate.STILL_RUNS


def _remembered(consumer: Consumer, messages: list[Message]) -> set[UUID]:
    # A preview must work while an inbox is down. Each driver and cache backend has its own errors.
    with suppress(Exception):
        return remembered(consumer, messages)
    return set()


def _forgotten_by_force(consumer: Consumer, messages: list[Message]) -> set[UUID]:
    """Return the ids of the messages whose success a forced replay has removed from the inbox."""
    with suppress(DatabaseError):  # A broker works without the database.
        forced = forced_among([each.id for each in messages])
        return {message_id for message_id, name in forced if name == consumer.name}
    return set()


def _deliveries_of(ids: list[UUID], verb: Verb) -> defaultdict[UUID, dict[Place, _Stored]]:
    found = defaultdict[UUID, dict[Place, _Stored]](dict)
    if not (ids and has_deliveries(outbox_alias())):
        return found
    rows = Delivery.objects.using(outbox_alias()).filter(message_id__in=ids)
    is_allowed = Case(When(may(verb, Delivery), then=True), default=False)
    columns = ("message_id", "destination__kind", "destination__name", "status")
    for message_id, kind, name, status, allowed in rows.values_list(*columns, is_allowed):
        is_renewed = allowed and verb in (Verb.REPLAY, Verb.REPLAY_ONE)
        found[message_id][Place(kind, name)] = _Stored(status, is_renewed)
    return found


def _places_by_id(owed: Mapping[int, list[UUID]], using: str) -> Iterator[tuple[Place, list[UUID]]]:
    if owed:
        stored = Destination.objects.using(using).filter(pk__in=list(owed))
        yield from ((Place(each.kind, each.name), owed[each.pk]) for each in stored)


def _places_of(topic: str) -> list[Place]:
    """Return the consumers and the publishers that get a message of this topic."""
    if runner := runner_of(topic):
        return [Place.of_consumer(runner)]
    declared = consumers_for(topic)
    names: set[str] = set()
    publishers = []
    has_table = has_deliveries(outbox_alias())
    is_stored = has_table and outbox_settings().celery.receive_from and not publishers_of(topic)
    if has_table and (is_stored or set(publishers_of(topic)) & set(database_publishers())):
        stored = stored_consumers().values_list("name", "patterns")
        names.update(name for name, own in stored if any(subscribes(it, topic) for it in own))
    for alias in publishers_of(topic):
        if is_local(alias):
            names.update(each.name for each in declared)
        elif alias not in database_publishers():
            publishers.append(Place(DestinationKind.PUBLISHER.value, alias))
            is_plain = alias in outbox_settings().celery.plain_queues
            if alias in outward_publishers(topic) and not is_plain:
                names.update(each.name for each in declared if not each.is_celery_task)
    return [*map(Place.of_consumer, sorted(names)), *publishers]


def _task_called_by(alias: str, topic: str) -> str:
    """Return the name of the Celery task that a publisher calls for this topic, or an empty string."""
    prefix, _dot, rest = topic.partition(".")
    if prefix == CELERY_TASKS:
        return rest
    config = outbox_settings().publishers.get(alias)
    tasks = config.options.get("TASKS") if config else None
    return (task_for(tasks, topic) or "") if isinstance(tasks, Mapping) else ""


def _called_by(alias: str, topic: str) -> Consumer | None:
    name = _task_called_by(alias, topic)
    return next((each for each in called_tasks(topic) if each.task_name == name), None)


def _behind(name: str) -> str:
    return gettext("the consumers behind “%s”") % name


def _name_of(place: Place, topic: str) -> str:
    """Return what a preview calls the receiver of this topic at a place."""
    match place.kind:
        case DestinationKind.CONSUMER:
            return (place.name in TASK_CONSUMERS and task_of(topic)) or place.name
        case DestinationKind.PUBLISHER if task := _task_called_by(place.name, topic):
            return task
        case DestinationKind.PUBLISHER if place.name in outward_publishers(topic):
            return _behind(place.name)
        case DestinationKind.PUBLISHER:
            return gettext("the publisher “%s”") % place.name
        case DestinationKind.UNHANDLED:
            return gettext("a future consumer of “%s”") % place.name
        case _:  # Their names need another permission.
            return gettext("webhook endpoints")
