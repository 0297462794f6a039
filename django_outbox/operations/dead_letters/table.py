"""List, requeue and discard the dead letters in the table ``StoredDeadLetter``, and end those that were handled."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import ExitStack, suppress
from datetime import UTC, datetime, timedelta
from math import inf
from time import monotonic
from typing import Final
from uuid import UUID

from django.db import Error as DatabaseError
from django.db import connections
from django.db.models import Count, Max, Min, QuerySet

from django_outbox.conf import outbox_settings
from django_outbox.databases import database_for
from django_outbox.databases.clock import DatabaseNow, as_moment, read_clock
from django_outbox.exceptions import OutboxError
from django_outbox.foundation.orm.tables import has_table
from django_outbox.models import DeadLetterStatus, StoredDeadLetter
from django_outbox.operations.dead_letters.actions import (
    GROUPS,
    FoundLetters,
    chunks_of,
    groups_of,
    log_change,
    page_of,
    unsent_of,
)
from django_outbox.operations.dead_letters.inboxes import HandledCandidates, Inboxes
from django_outbox.operations.dead_letters.queues import (
    IN_TABLE,
    OF_CELERY,
    dead_letter_queues,
    keeps_in_table,
    own_stores,
)
from django_outbox.operations.dead_letters.table_queue import TableQueue, letter_without_body
from django_outbox.operations.inbox_retention import Memory
from django_outbox.operations.messages.forgotten import Include
from django_outbox.operations.messages.selection import Selection
from django_outbox.tenants import current_tenant
from django_outbox.transports.dead_letters import (
    Decision,
    SendBack,
    Visit,
)

#: The number of dead letters that are requeued or discarded in one step.
STEP: Final = 200
#: The number of rows of one status that a query reads to find the names of their queues.
_KEYS: Final = 1_000
#: The seconds for which a page, a pruner or a consumer process looks for handled dead letters at a time.
_GLANCE: Final = 0.5
#: The id after which such a search continues, by database, tenant and queue.
_positions: dict[tuple[str, str | None, str], int] = {}


class DeadLetterTable:
    """Gives access to the table of dead letters, whose rows are grouped by their dead-letter queue."""

    def __init__(self, alias: str) -> None:
        self.alias = alias
        self._queues: dict[str, TableQueue] = {}
        """The queues by the names that users see."""
        self._filled: set[str] = set()
        """The ``key`` of each queue that had dead letters when this object was created."""
        if not has_table(StoredDeadLetter, alias):
            return
        stored = stored_queues(alias, *DeadLetterStatus)
        self._filled = filled = stored[DeadLetterStatus.DEAD]
        is_on = keeps_in_table()
        own = own_stores()
        keys = {key for each in stored.values() for key in each}  # A queue stays when it is empty.
        known = dead_letter_queues(keys) if is_on or keys or own else {}
        for name, queue in known.items():
            is_home = is_on or queue.alias in own or queue.alias.startswith(OF_CELERY)
            if is_home or queue.key in filled:
                shown = name if is_home else name + IN_TABLE
                self._queues[shown] = TableQueue(alias, shown, queue.key, queue)
        for key in sorted(filled - {each.key for each in self._queues.values()}):
            shown = key.removeprefix(":") + IN_TABLE
            self._queues[shown] = TableQueue(alias, shown, key, configured=None)

    def queues(self, names: Sequence[str] = ()) -> tuple[str, ...]:
        """Return the names of all dead-letter queues in the table, or of those that ``names``
        refers to.

        A name can be that of a dead-letter queue, or of the queue whose failed messages it
        receives.
        """
        return tuple(
            shown
            for shown, queue in self._queues.items()
            if not names or any(map(queue.has_name, names))
        )

    def count(self, queues: Sequence[str]) -> dict[str, int | None]:
        """Return the number of dead letters in each queue."""
        rows = self._in_queues(queues, Selection()).order_by()
        numbers = dict(rows.values_list("queue").annotate(Count("id")))
        return {queue: numbers.get(self._queues[queue].key, 0) for queue in queues}

    def filled_queues(self) -> list[str]:
        """Return the names of the queues that had dead letters when this object was created."""
        return [shown for shown, queue in self._queues.items() if queue.key in self._filled]

    def find(
        self,
        queue: str,
        selection: Selection,
        *,
        with_bodies: bool = False,
        asks_inboxes: bool = False,
    ) -> FoundLetters:
        """Return one page of the queue's dead letters that match the selection, with summary counts.

        The counts cover the matches on all pages. They are grouped once by cause, and once by the
        pair of topic and reason. Message bodies are loaded only if ``with_bodies`` is true.
        """
        own = self._queues[queue]
        matching = own.matching(selection)
        rows, next_after = page_of(
            matching if with_bodies else matching.defer("content"), selection
        )
        by_cause = list(matching.values_list("cause").annotate(Count("id"), Max("changed_at")))
        causes = Counter({cause: number for cause, number, _ in by_cause})
        total = causes.total()
        visit = Visit(total, seen=total)
        if asks_inboxes:
            inboxes = Inboxes(own.key, read_clock(self.alias))
            candidates = HandledCandidates()
            for part in _parts(matching):
                maybe_handled = candidates.among({it: inboxes.likely_consumers(it) for it in part})
                unsure = {*inboxes.maybe_forgotten(part), *maybe_handled}
                answers = own.recall(own.dead([row.id for row in unsure]), inboxes)
                visit.handled += len(answers[Memory.HANDLED])
                visit.forgotten += len(answers[Memory.FORGOTTEN])
        return FoundLetters(
            queue,
            tuple(map(own.letter if with_bodies else letter_without_body, rows)),
            visit,
            groups=groups_of(matching, error="reason", dead_at="dead_at", task="task"),
            matching=total,
            causes=tuple(causes.most_common(GROUPS)),
            next_after=next_after,
            moved_until=max(
                (as_moment(moved_at, connections[matching.db]) for *_, moved_at in by_cause),
                default=None,
            ),
        )

    def reasons(
        self, queues: Sequence[str], selection: Selection
    ) -> Iterator[tuple[str, str, int, datetime, datetime]]:
        """Yield the queue, the reason, the number, and the first and last time of each group of matches."""
        names = {self._queues[queue].key: queue for queue in queues}
        rows = self._in_queues(queues, selection).order_by().values_list("queue", "reason")
        for key, reason, number, first, last in rows.annotate(
            Count("id"), Min("dead_at"), Max("dead_at")
        ):
            since, latest = (as_moment(each, connections[rows.db]) for each in (first, last))
            yield names[key], reason, number, since, latest

    def change(
        self,
        queue: str,
        selection: Selection,
        decision: Decision,
        *,
        reason: str = "",
        progress: Callable[[int], object] = lambda seen: None,
        seconds: float | None = None,
        include: Include | None = None,
    ) -> Visit:
        """Requeue or discard the queue's dead letters that match the selection, oldest first.

        The rows are processed in chunks, starting after the id ``selection.after``, and no further
        chunk starts after ``seconds``. Rows that arrive in the meantime are left alone, or requeued
        messages that fail again could keep the action running forever. Return the counts.
        """
        rows = StoredDeadLetter.objects.using(self.alias)
        newest = rows.order_by("-id").values_list("id", flat=True).first() or 0
        own = self._queues[queue]
        matching = own.matching(selection).filter(id__lte=newest)
        visit = Visit(total=0, last=selection.after)
        inboxes = Inboxes(own.key, read_clock(self.alias))
        unsent = unsent_of(selection, include)
        with ExitStack() as stack:
            send: SendBack | None = None
            for ids in chunks_of(matching, STEP, visit, seconds):
                step = own.dead(ids)
                if decision is Decision.REQUEUE:
                    send = send or stack.enter_context(own.returning())
                    answers = own.recall(step if unsent else (), inboxes)
                    visit.handled += own.end(answers[Memory.HANDLED], inboxes)
                    if Memory.FORGOTTEN in unsent:
                        visit.forgotten += len(answers[Memory.FORGOTTEN])
                        step = step.exclude(id__in=answers[Memory.FORGOTTEN])
                    own.requeue(step, send, visit)
                elif decision is Decision.DISCARD:
                    visit.discarded += own.discard(step, inboxes, reason)
                progress(visit.seen)
        log_change(queue, visit, reason)
        return visit

    def end_handled(self, seconds: float = inf) -> None:
        """Give the status ``handled`` to the dead letters whose message all of their consumers have handled.

        After ``seconds``, only one more chunk of each queue is read. The next call with a time limit
        continues from there.
        """
        ends = monotonic() + seconds
        tenant = current_tenant()
        queues = [each for each in self.filled_queues() if self._queues[each].configured]
        # The time only decides what counts as forgotten, so the database's clock is not needed.
        inboxes = {each: Inboxes(self._queues[each].key, datetime.now(UTC)) for each in queues}
        candidates = HandledCandidates()
        after = dict.fromkeys(queues, 0)
        if seconds < inf:
            after = {each: _positions.pop((self.alias, tenant, each), 0) for each in queues}
        while after:
            chunks = self._next_chunks(after)
            self._end_handled_among(chunks, inboxes, candidates)
            after = {queue: max(ids) for queue, ids in chunks.items() if len(ids) == STEP}
            if monotonic() > ends:
                _positions.update({(self.alias, tenant, it): last for it, last in after.items()})
                return

    def matching(self, queue: str, selection: Selection) -> QuerySet[StoredDeadLetter]:
        """Return the queue's stored dead letters that match the selection and have the status
        ``dead``.
        """
        return self._queues[queue].matching(selection)

    def of_messages(self, ids: Collection[UUID]) -> list[tuple[str, StoredDeadLetter]]:
        """Return a (queue name, row) pair for each stored dead letter with one of these message
        ids.

        Requeued and discarded dead letters are included. The oldest comes first.
        """
        if not self._queues:
            return []
        names = {queue.key: shown for shown, queue in self._queues.items()}
        rows = StoredDeadLetter.objects.using(self.alias).filter(message_id__in=ids)
        return [
            (names.get(row.queue, row.queue.removeprefix(":")), row)
            for row in rows.defer("content").order_by("id")
        ]

    def _next_chunks(self, after: Mapping[str, int]) -> dict[str, list[int]]:
        """Return the next ``STEP`` ids of each queue, with one query."""
        rests = (self.matching(it, Selection()).filter(id__gt=last) for it, last in after.items())
        ids = [each.order_by("id").values_list("id", flat=True) for each in rests]
        return dict(zip(after, database_for(self.alias).id_lists(ids, STEP), strict=True))

    def _end_handled_among(
        self,
        chunks: Mapping[str, list[int]],
        inboxes: Mapping[str, Inboxes],
        candidates: HandledCandidates,
    ) -> None:
        queue_of = {pk: queue for queue, ids in chunks.items() for pk in ids}
        dead = StoredDeadLetter.objects.using(self.alias).filter(status=DeadLetterStatus.DEAD)
        rows = _without_content(dead.filter(id__in=list(queue_of)))
        likely = {row: inboxes[queue_of[row.id]].likely_consumers(row) for row in rows}
        by_queue = defaultdict[str, list[int]](list)
        for row in candidates.among(likely):
            by_queue[queue_of[row.id]].append(row.id)
        for queue, ids in by_queue.items():
            own = self._queues[queue]
            answers = own.recall(own.dead(ids), inboxes[queue])
            own.end(answers[Memory.HANDLED], inboxes[queue])

    def _in_queues(self, queues: Sequence[str], selection: Selection) -> QuerySet[StoredDeadLetter]:
        found = StoredDeadLetter.objects.using(self.alias).none()
        for queue in queues:
            found |= self.matching(queue, selection)
        return found


def end_handled(alias: str, seconds: float = _GLANCE) -> None:
    """Call ``DeadLetterTable.end_handled()`` if this database allows it."""
    # The caller reports an outage or wrong settings itself, and a list must work on a read-only server.
    with suppress(DatabaseError, OutboxError, ImportError):
        DeadLetterTable(alias).end_handled(seconds)


def _without_content(rows: QuerySet[StoredDeadLetter]) -> QuerySet[StoredDeadLetter]:
    return rows.only("message_id", "topic", "task", "protects_inbox")


def _parts(rows: QuerySet[StoredDeadLetter]) -> Iterator[list[StoredDeadLetter]]:
    """Yield the rows in chunks, without their content."""
    rows = _without_content(rows).order_by("id")
    after = 0
    while part := list(rows.filter(id__gt=after)[:STEP]):
        yield part
        after = part[-1].id


def stored_queues(alias: str, *statuses: DeadLetterStatus) -> dict[DeadLetterStatus, set[str]]:
    """Return the ``alias:name`` of the queues that have rows in the table, for each status.

    Each query reads ``_KEYS`` index entries of a status, and the next one skips the rest of the last queue.
    """
    rows = StoredDeadLetter.objects.using(alias).order_by("queue").values_list("queue", flat=True)
    found: dict[DeadLetterStatus, set[str]] = {each: set() for each in statuses}
    after = dict.fromkeys(statuses, "")
    while after:
        rests = [rows.filter(status=status, queue__gt=last) for status, last in after.items()]
        pages = dict(zip(after, database_for(alias).id_lists(rests, _KEYS), strict=True))
        for status, keys in pages.items():
            found[status].update(keys)
        after = {status: keys[-1] for status, keys in pages.items() if len(keys) == _KEYS}
    return found


def has_dead_letters(alias: str) -> bool:
    """Return whether the table exists and has a dead letter."""
    rows = StoredDeadLetter.objects.using(alias).filter(status=DeadLetterStatus.DEAD)
    return has_table(StoredDeadLetter, alias) and rows.exists()


def expired(status: DeadLetterStatus, alias: str) -> QuerySet[StoredDeadLetter] | None:
    """Return the stored dead letters with this status whose retention period has ended.

    Return None if they are kept forever, or if the table does not exist.
    """
    retention = outbox_settings().retention
    age: timedelta | None = {
        DeadLetterStatus.DEAD: retention.dead,
        DeadLetterStatus.REQUEUED: retention.published,
        DeadLetterStatus.DISCARDED: retention.discarded,
        DeadLetterStatus.HANDLED: retention.published,
    }[status]
    if age is None or not has_table(StoredDeadLetter, alias):
        return None
    if status is DeadLetterStatus.REQUEUED:  # It protects the inbox rows of its message.
        age = max(age, retention.processed or age)
    rows = StoredDeadLetter.objects.using(alias).filter(status=status)
    return rows.filter(changed_at__lt=DatabaseNow() - age).order_by("changed_at")
