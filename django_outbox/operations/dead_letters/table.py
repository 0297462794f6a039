"""Search, requeue and discard the dead letters that were moved from the brokers to the database."""

from __future__ import annotations

import re
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, suppress
from dataclasses import replace
from datetime import datetime, timedelta
from functools import partial
from math import inf
from time import monotonic
from typing import Final, NoReturn
from uuid import UUID

from django.db import Error as DatabaseError
from django.db import connections
from django.db.models import Count, Max, Min, Q, QuerySet

from django_outbox.conf import outbox_settings
from django_outbox.databases.clock import DatabaseNow, as_parameter, as_utc, read_clock
from django_outbox.encryption.exceptions import EncryptionError
from django_outbox.encryption.scanning.locations import has_table
from django_outbox.exceptions import DeadLettersUnavailable, MalformedMessage, OutboxError
from django_outbox.models import DeadLetterStatus, StoredDeadLetter
from django_outbox.operations.audit_trail import forced_among, note_changes
from django_outbox.operations.dead_letters.actions import (
    GROUPS,
    FoundLetters,
    chunks_of,
    groups_of,
    log_change,
    page_of,
    read,
    unsent_of,
)
from django_outbox.operations.dead_letters.content import raw_in
from django_outbox.operations.dead_letters.inboxes import Inboxes
from django_outbox.operations.dead_letters.queues import (
    IN_TABLE,
    ON_REDIS,
    dead_letter_queues,
    keeps_in_table,
    own_stores,
)
from django_outbox.operations.inbox_retention import Memory
from django_outbox.operations.messages.forgotten import Include
from django_outbox.operations.messages.selection import Selection
from django_outbox.orm.tenancy import configured
from django_outbox.tenants import TenantRefused, bound_to_outbox, current_tenant, refuse_misplaced
from django_outbox.transports.dead_letters import (
    DeadLetter,
    Decision,
    MovableStore,
    RawLetter,
    SendBack,
    Visit,
)

#: The number of dead letters that are requeued or discarded in one step.
STEP: Final = 200
#: The seconds for which a page, a pruner or a consumer process looks for handled dead letters at a time.
_GLANCE: Final = 0.5
#: The id after which such a search continues, by database, tenant and queue.
_positions: dict[tuple[str, str | None, str], int] = {}


class DeadLetterTable:
    """Gives access to the dead letters that were moved from brokers to the ``StoredDeadLetter``
    table.

    They are grouped by the dead-letter queue that they came from.
    """

    def __init__(self, alias: str) -> None:
        self.alias = alias
        self._configured = {}
        self._keys: dict[str, str] = {}
        """Maps each queue name that users see to its value in the column
        ``StoredDeadLetter.queue``.
        """
        if not has_table(StoredDeadLetter, alias):
            return
        is_on, filled = keeps_in_table(), set(stored_queues(alias))
        own = own_stores()
        known = dead_letter_queues(redis_queues(alias)) if is_on or filled or own else {}
        for name, queue in known.items():
            is_home = is_on or queue.alias in own
            if is_home or queue.key in filled:
                shown = name if is_home else name + IN_TABLE
                self._configured[shown], self._keys[shown] = queue, queue.key
        for key in sorted(filled - set(self._keys.values())):  # no longer in the settings
            self._keys[key.removeprefix(":") + IN_TABLE] = key

    def queues(self, names: Sequence[str] = ()) -> tuple[str, ...]:
        """Return the names of all dead-letter queues in the table, or of those that ``names``
        refers to.

        A name can be that of a dead-letter queue, or of the queue whose failed messages it
        receives.
        """
        return tuple(
            shown
            for shown in self._keys
            if not names or any(self._belongs(shown, name) for name in names)
        )

    def count(self, queues: Sequence[str]) -> dict[str, int | None]:
        """Return the number of dead letters in each queue."""
        return {queue: self.matching(queue, Selection()).count() for queue in queues}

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
        matching = self.matching(queue, selection)
        rows, next_after = page_of(
            matching if with_bodies else matching.defer("content"), selection
        )
        by_cause = list(matching.values_list("cause").annotate(Count("id"), Max("changed_at")))
        causes = Counter({cause: number for cause, number, _ in by_cause})
        total = causes.total()
        visit = Visit(total, seen=total)
        if asks_inboxes:
            inboxes = self._inboxes(queue)
            for part in _parts(matching):
                unsure = {*inboxes.maybe_forgotten(part), *inboxes.maybe_handled(part)}
                answers = self._recall(queue, inboxes, self._whole(list(unsure)))
                visit.handled += len(answers[Memory.HANDLED])
                visit.forgotten += len(answers[Memory.FORGOTTEN])
        return FoundLetters(
            queue,
            tuple(self._with_body(queue, row) if with_bodies else _letter(row) for row in rows),
            visit,
            groups=groups_of(matching, error="reason", dead_at="dead_at"),
            matching=total,
            causes=tuple(causes.most_common(GROUPS)),
            next_after=next_after,
            moved_until=max((as_utc(moved_at) for *_, moved_at in by_cause), default=None),
        )

    def reasons(
        self, queue: str, selection: Selection
    ) -> Iterator[tuple[str, int, datetime, datetime]]:
        """Yield each reason of the matching dead letters, their number, and their first and last time."""
        rows = self.matching(queue, selection).order_by().values_list("reason")
        for reason, number, *times in rows.annotate(Count("id"), Min("dead_at"), Max("dead_at")):
            yield reason, number, as_utc(times[0]), as_utc(times[1])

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
        matching = self.matching(queue, selection).filter(id__lte=newest)
        visit = Visit(total=0, last=selection.after)
        inboxes, unsent = self._inboxes(queue), unsent_of(selection, include)
        with ExitStack() as stack:
            send: SendBack | None = None
            for ids in chunks_of(matching, STEP, visit, seconds):
                step = rows.filter(id__in=ids, status=DeadLetterStatus.DEAD)
                if decision is Decision.REQUEUE:
                    send = send or stack.enter_context(self._returning(queue))
                    answers = self._recall(queue, inboxes, list(step) if unsent else [])
                    visit.handled += self._end(answers[Memory.HANDLED])
                    if Memory.FORGOTTEN in unsent:
                        visit.forgotten += len(answers[Memory.FORGOTTEN])
                        step = step.exclude(id__in=answers[Memory.FORGOTTEN])
                    self._requeue(queue, step, send, visit)
                elif decision is Decision.DISCARD:
                    named = list(step.values_list("message_id", flat=True))
                    if forced := [each for each, _ in forced_among(named)]:
                        replays = step.filter(message_id__in=forced)
                        inboxes.restore_successes([self._with_body(queue, it) for it in replays])
                    note_changes("discard", [(each, queue) for each in named])
                    visit.discarded += self._mark(step, DeadLetterStatus.DISCARDED)
                progress(visit.seen)
        log_change(queue, visit, reason)
        return visit

    def end_handled(self, seconds: float = inf) -> None:
        """Give the status ``handled`` to the dead letters whose message all of their consumers have handled.

        After ``seconds``, only one more chunk of each queue is read. The next call with a time limit
        continues from there.
        """
        ends = monotonic() + seconds
        for queue in self._configured:
            inboxes, key = self._inboxes(queue), (self.alias, current_tenant(), queue)
            after = _positions.pop(key, 0) if seconds < inf else 0
            for part in _parts(self.matching(queue, Selection()), after):
                rows = self._whole(inboxes.maybe_handled(part))
                self._end(self._recall(queue, inboxes, rows)[Memory.HANDLED])
                if len(part) == STEP and monotonic() > ends:
                    _positions[key] = part[-1].id
                    break

    def matching(self, queue: str, selection: Selection) -> QuerySet[StoredDeadLetter]:
        """Return the queue's stored dead letters that match the selection and have the status
        ``dead``.
        """
        rows = StoredDeadLetter.objects.using(self.alias).filter(
            selection.common_filter(
                self.alias,
                time="dead_at",
                error="reason",
                cause="cause",
                of_tasks=self._of_tasks(queue, selection.tasks),
            ),
            status=DeadLetterStatus.DEAD,
            queue=self._keys[queue],
        )
        if selection.letter_keys:
            keys = [each.partition(":") for each in selection.letter_keys]
            rows = rows.filter(
                Q(id__in=[row_id for _, _, row_id in keys if row_id.isdecimal()])
                | Q(message_id__in=[message_id for message_id, _, row_id in keys if not row_id])
            )
        if selection.moved_until is not None:
            rows = rows.filter(
                changed_at__lte=as_parameter(selection.moved_until, connections[self.alias])
            )
        return rows

    def of_messages(self, ids: Collection[UUID]) -> list[tuple[str, StoredDeadLetter]]:
        """Return a (queue name, row) pair for each stored dead letter with one of these message
        ids.

        Requeued and discarded dead letters are included. The oldest comes first.
        """
        if not self._keys:
            return []
        names = {key: shown for shown, key in self._keys.items()}
        rows = StoredDeadLetter.objects.using(self.alias).filter(message_id__in=ids)
        return [
            (names.get(row.queue, row.queue.removeprefix(":")), row)
            for row in rows.defer("content").order_by("id")
        ]

    def _of_tasks(self, queue: str, names: Sequence[str]) -> Q:
        """Return a filter for the queue's dead letters that were sent to these Celery tasks.

        ``letter_of()`` puts the task's name before the reason, unless the topic is that name. An event's
        topic can also equal a task's name, so the headers decide for those rows.
        """
        if not names:
            return Q()
        namesakes = StoredDeadLetter.objects.using(self.alias).filter(
            status=DeadLetterStatus.DEAD, queue=self._keys[queue], topic__in=names
        )
        rows = namesakes.iterator(STEP)
        others = [row.id for row in rows if self._with_body(queue, row).task not in names]
        is_in_reason = Q(reason__regex=f"^({'|'.join(map(re.escape, names))}): ")
        return is_in_reason | (Q(topic__in=names) & ~Q(id__in=others))

    def _inboxes(self, queue: str) -> Inboxes:
        return Inboxes(self._keys[queue], read_clock(self.alias))

    def _dead(self, ids: list[int]) -> QuerySet[StoredDeadLetter]:
        rows = StoredDeadLetter.objects.using(self.alias)
        return rows.filter(id__in=ids, status=DeadLetterStatus.DEAD)

    def _whole(self, rows: Sequence[StoredDeadLetter]) -> list[StoredDeadLetter]:
        """Load those of the rows that are still dead with their content."""
        return list(self._dead([row.id for row in rows])) if rows else []

    def _end(self, ids: list[int]) -> int:
        return self._mark(self._dead(ids), DeadLetterStatus.HANDLED) if ids else 0

    def _recall(
        self, queue: str, inboxes: Inboxes, rows: Sequence[StoredDeadLetter]
    ) -> defaultdict[Memory, list[int]]:
        """Group the ids of the rows by what their inboxes say. Unreadable rows are left out."""
        __traceback_hide__ = True
        letters = [it for row in rows if (it := self._with_body(queue, row)).headers or it.body]
        answers = inboxes.recall(letters, {row.id for row in rows if row.protects_inbox})
        found = defaultdict[Memory, list[int]](list)
        for letter, memory in zip(letters, answers, strict=True):
            found[memory].append(letter.row_id)
        return found

    def _belongs(self, shown: str, name: str) -> bool:
        queue = self._configured.get(shown)
        if name == shown or queue is None:
            return name == shown
        own = name.removeprefix(f"{queue.alias}:")
        return queue.name in queue.store.queues([own])

    def _store(self, queue: str) -> MovableStore:
        found = self._configured.get(queue)
        if found is None or not isinstance(found.store, MovableStore):
            raise DeadLettersUnavailable(
                f"The queue of {queue!r} is no longer in the settings. Add it again, or discard its"
                " dead letters."
            )
        return found.store

    def _returning(self, queue: str) -> AbstractContextManager[SendBack]:
        return self._store(queue).returning(self._configured[queue].name)

    def _with_body(self, queue: str, row: StoredDeadLetter) -> DeadLetter:
        __traceback_hide__ = True
        try:
            whole = self._store(queue).restore(raw_in(row))
        except (EncryptionError, DeadLettersUnavailable) as error:
            return replace(_letter(row), decode=partial(_unreadable, f"cannot be read: {error}"))
        return replace(_letter(row), headers=whole.headers, body=whole.body, decode=whole.decode)

    def _requeue(
        self, queue: str, step: QuerySet[StoredDeadLetter], send: SendBack, visit: Visit
    ) -> None:
        """Publish the dead letters in ``step`` to their original queue by calling ``send``.

        Those that the broker confirms are marked as requeued. The numbers of requeued and refused
        dead letters are added to ``visit``. No database lock is held during the wait for the
        broker.
        """
        __traceback_hide__ = True
        rows: list[StoredDeadLetter] = []
        raws: list[RawLetter] = []
        for row in step.order_by("id"):
            try:
                if configured():  # A clone's copy would run in the original tenant.
                    with bound_to_outbox(), suppress(MalformedMessage):
                        refuse_misplaced(read(self._with_body(queue, row)))
                raws.append(raw_in(row))
            except TenantRefused as error:
                visit.refused[str(error)] += 1
            except EncryptionError as error:
                visit.refused[f"the content cannot be decrypted ({type(error).__name__})"] += 1
            else:
                rows.append(row)
        by_arrivals: defaultdict[int, list[int]] = defaultdict(list)
        sent = send(raws, visit)
        for position in sent:
            by_arrivals[rows[position].arrivals].append(rows[position].id)
            visit.requeued += 1
            visit.requeued_ids.add(rows[position].message_id)
        for arrivals, ids in by_arrivals.items():
            # A message that has already failed again keeps its row.
            self._mark(step.filter(id__in=ids, arrivals=arrivals), DeadLetterStatus.REQUEUED)
        note_changes("requeue", [(rows[position].message_id, queue) for position in sent])

    def _mark(self, rows: QuerySet[StoredDeadLetter], status: DeadLetterStatus) -> int:
        now = as_parameter(read_clock(self.alias), connections[self.alias])
        return rows.update(status=status, content=None, changed_at=now)


def end_handled(alias: str, seconds: float = _GLANCE) -> None:
    """Call ``DeadLetterTable.end_handled()`` if this database has dead letters and allows it."""
    # The caller reports an outage or wrong settings itself, and a list must work on a read-only server.
    with suppress(DatabaseError, OutboxError, ImportError):
        if has_table(StoredDeadLetter, alias) and any(stored_queues(alias)):
            DeadLetterTable(alias).end_handled(seconds)


def _parts(rows: QuerySet[StoredDeadLetter], after: int = 0) -> Iterator[list[StoredDeadLetter]]:
    """Yield the rows after this id in chunks, without their content."""
    rows = rows.only("message_id", "topic", "reason", "protects_inbox").order_by("id")
    while part := list(rows.filter(id__gt=after)[:STEP]):
        yield part
        after = part[-1].id


def redis_queues(alias: str) -> set[str]:
    """Return the ``alias:name`` of each queue of Celery tasks on Redis that has rows in the table.

    Requeued and discarded rows count too, so that a queue does not vanish when it becomes empty.
    """
    keys = (key for status in DeadLetterStatus for key in stored_queues(alias, status))
    return {key for key in keys if key.startswith(f"{ON_REDIS}:")}


def stored_queues(alias: str, status: DeadLetterStatus = DeadLetterStatus.DEAD) -> Iterator[str]:
    """Yield the ``alias:name`` of each queue that has rows with this status in the table.

    This needs one index lookup for each queue.
    """
    rows = StoredDeadLetter.objects.using(alias).filter(status=status)
    keys, key = rows.order_by("queue").values_list("queue", flat=True), ""
    while key := keys.filter(queue__gt=key).first() or "":
        yield key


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


def _letter(row: StoredDeadLetter) -> DeadLetter:
    return DeadLetter(
        id=row.message_id,
        topic=row.topic,
        reason=row.reason,
        queue=row.original_queue,
        given_up_at=as_utc(row.dead_at),
        cause=row.cause,
        row_id=row.id,
        headers={},
        body=b"",
        decode=partial(_unreadable, "was not loaded"),
    )


def _unreadable(why: str) -> NoReturn:
    raise MalformedMessage("the stored content", why)
