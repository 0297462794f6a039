"""Count the later events that a discard releases, because they wait only for work that it ends.

An event that is discarded too is not released. Nor is one that another dead or retrying message of its
aggregate still blocks.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Iterator, Sequence
from contextlib import suppress
from typing import Any, Final, NamedTuple
from uuid import UUID

from django.db import Error as DatabaseError
from django.db.models import Exists, OuterRef, Q, QuerySet
from django.utils.translation import gettext as _
from django.utils.translation import ngettext

from django_outbox.causes import UNROUTABLE_CAUSES
from django_outbox.conf import outbox_settings
from django_outbox.databases import outbox_alias
from django_outbox.databases.rows import chunks
from django_outbox.deliveries import placeholders
from django_outbox.deliveries.destinations import has_deliveries
from django_outbox.messages.routing import TASK_CONSUMERS
from django_outbox.models import Delivery, OutboxMessageQuerySet, Status
from django_outbox.operations.messages.selection import every_message
from django_outbox.operations.messages.states import with_state
from django_outbox.operations.messages.task_names import task_of

#: The most consumers that the sentence names.
_NAMES: Final = 10
#: The deliveries for which later ones of their aggregate wait.
_BLOCKS: Final = Q(status=Status.PENDING) | Q(status=Status.DEAD, blocks_when_dead=True)
#: The outbox rows for which others of their aggregate can wait. Each filter has its own index.
_DEAD: Final = Q(status=Status.DEAD)
_TRIED: Final = Q(status=Status.PENDING, attempts__gt=0)
_UNTRIED: Final = Q(~Q(aggregate_id=""), status=Status.PENDING, attempts=0)


class Released(NamedTuple):
    """The later events that a discard releases."""

    number: int
    by_consumer: Counter[str]
    """The same events for each consumer. Those that wait in the outbox have no consumer yet."""
    is_lower_bound: bool

    @property
    def sentence(self) -> str:
        """Return the line for a preview."""
        number = f"{self.number:,}"
        if self.is_lower_bound:
            if not self.number:
                return _("This may release later events.")
            number = _("at least %s") % number
        elif not self.number:
            return _("This releases no later event.")
        events = ngettext("%s later event", "%s later events", self.number) % number
        largest = sorted(self.by_consumer.items(), key=lambda each: (-each[1], each[0]))
        names = [f"{name} ({count:,})" for name, count in largest[:_NAMES]]
        if len(largest) > _NAMES:
            names.append(_("and %d more") % (len(largest) - _NAMES))
        if not names:
            return _("This releases %(events)s.") % {"events": events}
        values = {"events": events, "names": ", ".join(names)}
        return _("This releases %(events)s for %(names)s.") % values


class Releases:
    """Collects the work that a discard ends, in any number of parts."""

    def __init__(self) -> None:
        self._deliveries: set[int] = set()
        self._keys = defaultdict[int, set[Any]](set)
        """The ordering keys in which a discarded delivery blocks others, by the destination's id."""
        self._messages: set[int] = set()
        self._aggregate_ids: set[str] = set()
        self._is_lower_bound = False

    def add_deliveries(self, rows: QuerySet[Delivery]) -> None:
        """Add deliveries that are discarded."""
        ordered = rows.exclude(ordering_key=None).order_by()
        self._deliveries.update(ordered.values_list("id", flat=True))
        for destination_id, key in _blocking(ordered).values_list("destination_id", "ordering_key"):
            self._keys[destination_id].add(key)

    def add_messages(self, rows: OutboxMessageQuerySet) -> None:
        """Add one chunk of the outbox rows that are discarded."""
        ordered = rows.exclude(aggregate_id="").order_by()
        columns = ("id", "aggregate_id", "status", "attempts")
        for pk, aggregate_id, status, attempts in ordered.values_list(*columns):
            self._messages.add(pk)
            if status == Status.DEAD or attempts:
                self._aggregate_ids.add(aggregate_id)

    def add_letters(self, ids: Collection[UUID], *, is_all: bool) -> None:
        """Add a broker's dead letters that are discarded. Unless ``is_all``, there are others too."""
        with suppress(DatabaseError):  # A broker works without the database.
            if has_deliveries(outbox_alias()):
                dead = Delivery.objects.using(outbox_alias()).filter(placeholders.IS_DEAD)
                is_own = Q(message_id__in=[placeholders.id_for(each) for each in ids])
                self.add_deliveries(dead.filter(is_own))
                if not is_all and _blocking(dead.exclude(is_own)).exists():
                    self._is_lower_bound = True

    def count(self) -> Released:
        """Count the events that wait now, and would not wait after the discard."""
        ids = set(self._in_outbox())
        by_consumer = Counter[str]()
        for each in self._among_deliveries():
            ids.add(each.message_id)
            name = each.destination__name
            by_consumer[(name in TASK_CONSUMERS and task_of(each.topic)) or name] += 1
        return Released(len(ids), by_consumer, self._is_lower_bound)

    def _among_deliveries(self) -> Iterator[Any]:
        if not self._keys:
            return
        rows = Delivery.objects.using(outbox_alias()).filter(_BLOCKS | Q(status=Status.BLOCKED))
        columns = ("id", "ordering_key", "status", "message_id", "topic", "destination__name")
        for destination_id, keys in self._keys.items():
            for chunk in chunks(sorted(keys)):
                own = rows.filter(destination_id=destination_id, ordering_key__in=chunk)
                is_free: dict[int | None, bool] = {}
                # Ordered by id alone, the database may scan the primary key.
                for each in sorted(own.order_by().values_list(*columns, named=True)):
                    is_discarded = each.id in self._deliveries
                    if each.status != Status.BLOCKED:
                        was_free = is_free.get(each.ordering_key, True)
                        is_free[each.ordering_key] = was_free and is_discarded
                    elif is_free.get(each.ordering_key) and not is_discarded:
                        yield each

    def _in_outbox(self) -> Iterator[UUID]:
        columns = ("id", "message_id", "aggregate_type", "aggregate_id", "topic", "status")
        failure = ("attempts", "last_cause", "is_blocked")
        for chunk in chunks(sorted(self._aggregate_ids)):
            by_aggregate = defaultdict[tuple[str, str], list[Any]](list)
            for condition in (_DEAD, _TRIED, _UNTRIED):
                rows = with_state(every_message().filter(condition, aggregate_id__in=chunk))
                for each in rows.order_by().values_list(*columns, *failure, named=True):
                    by_aggregate[each.aggregate_type, each.aggregate_id].append(each)
            for own in by_aggregate.values():
                yield from self._in_aggregate(own)

    def _in_aggregate(self, rows: Sequence[Any]) -> Iterator[UUID]:
        blocking_topics = outbox_settings().routes.topics_blocked_by_dead()
        dead = [it for it in rows if it.status == Status.DEAD and it.topic in blocking_topics]
        pending = [it for it in rows if it.status == Status.PENDING]
        blockers = [*dead, *(it for it in pending if it.attempts and not it.is_blocked)]
        ended = [it for it in blockers if it.id in self._messages]
        staying = [it for it in blockers if it.id not in self._messages]
        for each in pending:
            is_waiting = each.is_blocked and each.id not in self._messages
            if is_waiting and _waits_for(each, ended) and not _waits_for(each, staying):
                yield each.message_id


def _blocking(rows: QuerySet[Delivery]) -> QuerySet[Delivery]:
    """Return the deliveries that have blocked ones behind them."""
    later = Delivery.objects.filter(
        destination_id=OuterRef("destination_id"),
        ordering_key=OuterRef("ordering_key"),
        status=Status.BLOCKED,
        id__gt=OuterRef("id"),
    )
    return rows.filter(_BLOCKS, Exists(later))


def _waits_for(message: Any, blockers: Iterable[Any]) -> bool:
    """Return whether one of its aggregate's dead or retrying rows blocks the message, as in ``blocked_by()``."""
    return any(
        (each.id < message.id or not message.attempts)
        and (each.last_cause not in UNROUTABLE_CAUSES or each.topic == message.topic)
        for each in blockers
    )
