"""Read which topics, consumers and queues are paused."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import cache
from time import monotonic
from typing import Any, Final

from django.db import Error as DatabaseError
from django.db import connections
from django.db.models import BooleanField, Case, F, Q, QuerySet, When

from django_outbox.databases import Database, database_for, outbox_alias
from django_outbox.databases.clock import DatabaseNow
from django_outbox.databases.errors import ReadOnlyServer, is_unmigrated
from django_outbox.databases.features import uses_sql
from django_outbox.databases.parking import IS_DUE
from django_outbox.foundation.logs.names import with_kind
from django_outbox.foundation.logs.safety import get_logger
from django_outbox.foundation.orm.reading_once import read_once
from django_outbox.messages.routing import NO_TOPIC, TopicSelection, pattern_regex
from django_outbox.models import Pause, PauseKind

logger = get_logger("django_outbox.pauses")

#: The number of seconds for which a process caches the pauses before it reads them again.
INTERVAL: Final = 1.0


@dataclass(frozen=True, slots=True)
class Paused:
    """A snapshot of the topics, consumers and queues that operators have paused."""

    topics: TopicSelection = NO_TOPIC
    consumers: frozenset[str] = frozenset()
    queues: frozenset[str] = frozenset()
    topic_pauses: tuple[int, ...] = ()
    """The ids of all pauses that apply to topics, including those that have ended.

    Messages may still have a shifted due time because of any of them.
    """
    ended: tuple[int, ...] = ()
    """The ids in ``topic_pauses`` whose pause has ended.

    A relay deletes these pauses once it has restored the due times of their messages.
    """

    @property
    def has_topic(self) -> Q:
        """Return a filter for the messages or deliveries of the paused topics.

        Their due time shows the pause only once a running relay or worker has come across them.
        """
        return of_topics(self.topics)

    @property
    def names(self) -> list[str]:
        """Return a text such as ``topic invoice.*`` for each paused topic, consumer and queue, for
        logs.
        """
        return [
            *(f"topic {pattern}" for pattern, _ in self.topics.rules),
            *(with_kind("consumer", name) for name in sorted(self.consumers)),
            *(f"queue {name}" for name in sorted(self.queues)),
        ]


def of_topics(topics: TopicSelection) -> Q:
    """Return a filter for the messages or deliveries of these topics."""
    found = ~Q(pk__in=[]) if topics.default else Q(pk__in=[])
    for pattern, is_selected in reversed(topics.rules):
        # The prefix spares most rows the regular expression.
        prefix = pattern.partition("*")[0].partition("#")[0].rstrip(".")
        matches = Q(topic__startswith=prefix) & Q(topic__regex=pattern_regex(pattern))
        found = matches | found if is_selected else ~matches & found
    return found


def delete_pauses(alias: str, ids: Iterable[int]) -> None:
    """Delete the rows of these pauses from the database ``alias``.

    Each is deleted by its own statement. MySQL would otherwise scan the small table and lock other
    rows, which causes deadlocks between a relay and an operator.
    """
    for pause_id in sorted(ids):
        Pause.objects.using(alias).filter(id=pause_id).delete()


@read_once
def stored_pauses(alias: str) -> list[Any]:
    """Return every ``Pause``, oldest first, annotated with ``is_active``."""
    return list(_all_pauses().using(alias))


def read_pauses(alias: str) -> Paused:
    """Return the topics, consumers and queues that are paused now in the database ``alias``."""
    found = stored_pauses(alias)
    active = [each for each in found if each.is_active]
    return Paused(
        TopicSelection.only(pattern for each in active for pattern in each.topics.split()),
        frozenset(each.name for each in active if each.kind == PauseKind.CONSUMER),
        frozenset(each.name for each in active if each.kind == PauseKind.QUEUE),
        tuple(each.id for each in found if each.topics),
        tuple(each.id for each in found if each.topics and not each.is_active),
    )


@cache
def _all_pauses() -> QuerySet[Any]:
    """Return a queryset to copy, because building it takes longer than running it."""
    return Pause.objects.with_is_active().order_by("id")


@contextmanager
def locked_pauses(database: Database) -> Iterator[Paused]:
    """Lock the ``Pause`` rows of topics until the transaction ends, and yield what is paused.

    The lock keeps other processes from changing the due times of paused messages at the same time.
    A transaction must be open.
    """
    rows = Pause.objects.using(database.alias).exclude(topics="")
    if database.connection.features.has_select_for_update:
        list(rows.select_for_update().order_by("id").values_list("id"))
    elif uses_sql(database.connection):  # SQLite locks the database at a transaction's first write.
        rows.filter(pk=0).update(name=F("name"))
    yield read_pauses(database.alias)


def lock_matching(rows: QuerySet[Any], ids: Collection[int], condition: Q) -> QuerySet[Any]:
    """Lock the rows with these ids, and return a queryset of those that meet ``condition``.

    Rows that other transactions have locked are left out. On a database without SKIP LOCKED, such
    as SQLite, the rows are only filtered.
    """
    return rows.filter(id__in=locked_ids(rows, ids, condition))


def locked_ids(rows: QuerySet[Any], ids: Collection[int], condition: Q) -> list[int]:
    """Lock the rows as ``lock_matching()`` does, and return the ids of the matching ones."""
    # The condition is only a column here. In a WHERE clause, it could make the planner scan the whole backlog.
    matches = Case(When(condition, then=True), default=False, output_field=BooleanField())
    found = rows.filter(id__in=ids).annotate(matches=matches).order_by()
    if connections[rows.db].features.has_select_for_update_skip_locked:
        found = found.select_for_update(skip_locked=True)
    return [pk for pk, is_match in found.values_list("id", "matches") if is_match]


def is_movable(*, parks: bool) -> Q:
    """Return a filter for the messages or deliveries that can be parked or restored.

    If ``parks`` is true, it matches the due, unleased rows, which can be hidden from claims.
    Otherwise it matches the hidden rows, which can be restored.
    """
    is_free = Q(lease_expires_at=None) | Q(lease_expires_at__lte=DatabaseNow())
    return Q(is_free & IS_DUE if parks else Q(is_paused=True), status="pending")


class PauseWatch:
    """A cache of what is paused, so that a loop needs to query the database only once a second."""

    def __init__(self, alias: str | None = None) -> None:
        """Watch the pauses in the database ``alias``. The default is the outbox's database."""
        self._alias = alias
        self._read_again_at = 0.0
        self.paused = Paused()
        """What was paused when the database was last read."""
        self.has_table = False
        """Whether the ``Pause`` table existed at the last read. Before it is migrated, nothing is
        paused.
        """

    def forget(self) -> None:
        """Make the next call of ``current()`` query the database."""
        self._read_again_at = 0.0

    def current(self) -> Paused:
        """Return what is paused, from the cache or, if that is older than a second, from the database.

        If the table of pauses does not exist yet, nothing is paused. Other database errors are
        raised, and the next call then tries again.
        """
        if monotonic() >= self._read_again_at:
            try:
                self.record(read_pauses(self._alias or outbox_alias()))
            except DatabaseError as error:
                if not is_unmigrated(error):
                    raise
                self.record(Paused())
                self.has_table = False
        return self.paused

    def current_or_last(self) -> Paused:
        """Return what is paused, or the last known state if reading it raises a database error."""
        began = monotonic()
        if began < self._read_again_at:
            return self.paused
        database = database_for(self._alias or outbox_alias())
        try:
            database.require_primary()
            return self.current()
        except DatabaseError as error:
            if isinstance(error, ReadOnlyServer):
                database.connection.close()
            # The consumers may use another database, so do not spend their time on connection timeouts.
            now = monotonic()
            self._read_again_at = now + max(INTERVAL, 10 * (now - began))
            return self.paused

    def record(self, paused: Paused) -> None:
        """Cache the pauses that were just read from the database, and log them if they have
        changed.
        """
        if paused != self.paused and paused.names != self.paused.names:
            logger.info(
                "Paused now: %s.",
                ", ".join(paused.names) or "nothing",
                extra={"event": "pauses_changed", "count": len(paused.names)},
            )
        self.paused, self.has_table = paused, True
        self._read_again_at = monotonic() + INTERVAL
