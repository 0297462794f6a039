"""Search, requeue and discard the dead letters that were moved from the brokers to the database."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, suppress
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from functools import partial
from math import inf
from time import monotonic
from typing import Final, NoReturn
from uuid import UUID

from django.db import Error as DatabaseError
from django.db import connections
from django.db.models import Count, Max, Min, Q, QuerySet

from django_outbox.conf import outbox_settings
from django_outbox.databases import database_for
from django_outbox.databases.clock import DatabaseNow, as_parameter, as_utc, read_clock
from django_outbox.deliveries import placeholders
from django_outbox.encryption.exceptions import EncryptionError
from django_outbox.exceptions import DeadLettersUnavailable, MalformedMessage, OutboxError
from django_outbox.foundation.logs.text import storable_text
from django_outbox.foundation.orm.tables import has_table
from django_outbox.foundation.orm.tenancy import configured
from django_outbox.models import DeadLetterStatus, StoredDeadLetter
from django_outbox.operations.audit_trail import forced_among, note_changes
from django_outbox.operations.dead_letters.actions import (
    GROUPS,
    FoundLetters,
    chunks_of,
    groups_of,
    log_change,
    outline,
    page_of,
    unsent_of,
)
from django_outbox.operations.dead_letters.content import raw_in
from django_outbox.operations.dead_letters.inboxes import HandledCandidates, Inboxes
from django_outbox.operations.dead_letters.queues import (
    IN_TABLE,
    OF_CELERY,
    dead_letter_queues,
    keeps_in_table,
    own_stores,
)
from django_outbox.operations.inbox_retention import Memory
from django_outbox.operations.messages.forgotten import Include
from django_outbox.operations.messages.selection import Selection
from django_outbox.tenants import TenantRefused, bound_to_outbox, current_tenant, refuse_misplaced
from django_outbox.transports.dead_letters import (
    DeadLetter,
    Decision,
    LetterOrigin,
    RawLetter,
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
        self._filled: set[str] = set()
        """The values of that column that had dead letters when this object was created."""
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
        rows = self._in_queues(queues, Selection()).order_by()
        numbers = dict(rows.values_list("queue").annotate(Count("id")))
        return {queue: numbers.get(self._keys[queue], 0) for queue in queues}

    def filled_queues(self) -> list[str]:
        """Return the names of the queues that had dead letters when this object was created."""
        return [shown for shown, key in self._keys.items() if key in self._filled]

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
            inboxes, candidates = self._inboxes(queue), HandledCandidates()
            for part in _parts(matching):
                maybe_handled = candidates.among({it: inboxes.likely_consumers(it) for it in part})
                unsure = {*inboxes.maybe_forgotten(part), *maybe_handled}
                answers = self._recall(queue, inboxes, self._whole(list(unsure)))
                visit.handled += len(answers[Memory.HANDLED])
                visit.forgotten += len(answers[Memory.FORGOTTEN])
        return FoundLetters(
            queue,
            tuple(self._with_body(queue, row) if with_bodies else _letter(row) for row in rows),
            visit,
            groups=groups_of(matching, error="reason", dead_at="dead_at", task="task"),
            matching=total,
            causes=tuple(causes.most_common(GROUPS)),
            next_after=next_after,
            moved_until=max((as_utc(moved_at) for *_, moved_at in by_cause), default=None),
        )

    def reasons(
        self, queues: Sequence[str], selection: Selection
    ) -> Iterator[tuple[str, str, int, datetime, datetime]]:
        """Yield the queue, the reason, the number, and the first and last time of each group of matches."""
        names = {self._keys[queue]: queue for queue in queues}
        rows = self._in_queues(queues, selection).order_by().values_list("queue", "reason")
        for key, reason, number, first, last in rows.annotate(
            Count("id"), Min("dead_at"), Max("dead_at")
        ):
            yield names[key], reason, number, as_utc(first), as_utc(last)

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
                    visit.handled += self._end(queue, answers[Memory.HANDLED])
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
                    self._discard_placeholders(queue, step, reason)
                    visit.discarded += self._mark(step, DeadLetterStatus.DISCARDED)
                progress(visit.seen)
        log_change(queue, visit, reason)
        return visit

    def end_handled(self, seconds: float = inf) -> None:
        """Give the status ``handled`` to the dead letters whose message all of their consumers have handled.

        After ``seconds``, only one more chunk of each queue is read. The next call with a time limit
        continues from there.
        """
        ends, tenant = monotonic() + seconds, current_tenant()
        queues = [each for each in self.filled_queues() if each in self._configured]
        # The time only decides what counts as forgotten, so the database's clock is not needed.
        inboxes = {each: Inboxes(self._keys[each], datetime.now(UTC)) for each in queues}
        candidates, after = HandledCandidates(), dict.fromkeys(queues, 0)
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
        tasks = [storable_text(name, 255) for name in selection.tasks]
        rows = StoredDeadLetter.objects.using(self.alias).filter(
            selection.common_filter(
                self.alias,
                time="dead_at",
                error="reason",
                cause="cause",
                of_tasks=Q(task__in=tasks) if tasks else None,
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
        rows = _without_content(self._dead(list(queue_of)))
        likely = {row: inboxes[queue_of[row.id]].likely_consumers(row) for row in rows}
        by_queue = defaultdict[str, list[StoredDeadLetter]](list)
        for row in candidates.among(likely):
            by_queue[queue_of[row.id]].append(row)
        for queue, own in by_queue.items():
            self._end(queue, self._recall(queue, inboxes[queue], self._whole(own))[Memory.HANDLED])

    def _in_queues(self, queues: Sequence[str], selection: Selection) -> QuerySet[StoredDeadLetter]:
        found = StoredDeadLetter.objects.using(self.alias).none()
        for queue in queues:
            found |= self.matching(queue, selection)
        return found

    def _inboxes(self, queue: str) -> Inboxes:
        return Inboxes(self._keys[queue], read_clock(self.alias))

    def _dead(self, ids: list[int]) -> QuerySet[StoredDeadLetter]:
        rows = StoredDeadLetter.objects.using(self.alias)
        return rows.filter(id__in=ids, status=DeadLetterStatus.DEAD)

    def _whole(self, rows: Sequence[StoredDeadLetter]) -> list[StoredDeadLetter]:
        """Load those of the rows that are still dead with their content."""
        return list(self._dead([row.id for row in rows])) if rows else []

    def _end(self, queue: str, ids: list[int]) -> int:
        if not ids:
            return 0
        if letters := self._of_reader(queue, self._dead(ids)):
            placeholders.release(self.alias, letters)
        return self._mark(self._dead(ids), DeadLetterStatus.HANDLED)

    def _discard_placeholders(
        self, queue: str, step: QuerySet[StoredDeadLetter], reason: str
    ) -> None:
        """Discard the placeholders of these rows, unless another dead letter has the same event."""
        if letters := self._of_reader(queue, step):
            twins = self.matching(queue, Selection(message_ids=tuple(it.id for it in letters)))
            others = twins.exclude(id__in=list(step.values_list("id", flat=True)))
            kept = set(self._of_reader(queue, others))
            placeholders.discard(self.alias, [it for it in letters if it not in kept], reason)

    def _of_reader(self, queue: str, rows: QuerySet[StoredDeadLetter]) -> list[placeholders.Letter]:
        __traceback_hide__ = True
        if not self._keys[queue].startswith(OF_CELERY):
            rows = rows.filter(original_queue__in=outbox_settings().celery.receive_from)
        return self._inboxes(queue).of_reader(self._with_body(queue, row) for row in rows)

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

    def _store(self, queue: str) -> LetterOrigin:
        found = self._configured.get(queue)
        if found is None:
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
                        refuse_misplaced(outline(self._with_body(queue, row)))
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
    """Call ``DeadLetterTable.end_handled()`` if this database allows it."""
    # The caller reports an outage or wrong settings itself, and a list must work on a read-only server.
    with suppress(DatabaseError, OutboxError, ImportError):
        DeadLetterTable(alias).end_handled(seconds)


def _without_content(rows: QuerySet[StoredDeadLetter]) -> QuerySet[StoredDeadLetter]:
    return rows.only("message_id", "topic", "task", "protects_inbox")


def _parts(rows: QuerySet[StoredDeadLetter]) -> Iterator[list[StoredDeadLetter]]:
    """Yield the rows in chunks, without their content."""
    rows, after = _without_content(rows).order_by("id"), 0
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


def _letter(row: StoredDeadLetter) -> DeadLetter:
    return DeadLetter(
        id=row.message_id,
        topic=row.topic,
        reason=row.reason,
        queue=row.original_queue,
        given_up_at=as_utc(row.dead_at),
        cause=row.cause,
        row_id=row.id,
        stored_task=row.task,
        headers={},
        body=b"",
        decode=partial(_unreadable, "was not loaded"),
    )


def _unreadable(why: str, _body: bytes) -> NoReturn:
    raise MalformedMessage("the stored content", why)
