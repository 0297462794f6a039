"""Read and change the rows that one dead-letter queue has in the table. table.py decides which rows."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable
from contextlib import AbstractContextManager, suppress
from dataclasses import dataclass, replace
from functools import partial
from typing import NoReturn

from django.db import connections
from django.db.models import Q, QuerySet

from django_outbox.conf import outbox_settings
from django_outbox.databases import alias_for
from django_outbox.databases.clock import as_moment, as_parameter, read_clock
from django_outbox.deliveries import placeholders
from django_outbox.encryption.exceptions import EncryptionError
from django_outbox.exceptions import DeadLettersUnavailable, MalformedMessage
from django_outbox.foundation.logs.text import storable_text
from django_outbox.foundation.orm.tenancy import configured
from django_outbox.models import DeadLetterStatus, StoredDeadLetter
from django_outbox.operations.audit_trail import forced_among, note_changes
from django_outbox.operations.dead_letters.content import raw_in
from django_outbox.operations.dead_letters.inboxes import Inboxes
from django_outbox.operations.dead_letters.queues import (
    OF_CELERY,
    DeadLetterQueue,
)
from django_outbox.operations.dead_letters.reading import outline
from django_outbox.operations.inbox_retention import Memory
from django_outbox.operations.messages.selection import Selection
from django_outbox.tenants import TenantRefused, bound_to_outbox, refuse_misplaced
from django_outbox.transports.dead_letters import (
    DeadLetter,
    RawLetter,
    SendBack,
    Visit,
)


@dataclass(frozen=True, slots=True)
class TableQueue:
    """The rows of ``StoredDeadLetter`` that belong to one dead-letter queue."""

    alias: str
    """The alias of the database."""
    name: str
    """The name that users see."""
    key: str
    """The value of the column ``queue``."""
    configured: DeadLetterQueue | None
    """None if the queue is no longer in the settings. Its dead letters can then only be listed and discarded."""

    def has_name(self, name: str) -> bool:
        """Return whether this is the name of this queue, or of the queue whose failed messages it receives."""
        queue = self.configured
        if name == self.name or queue is None:
            return name == self.name
        return queue.name in queue.store.queues([name.removeprefix(f"{queue.alias}:")])

    def matching(self, selection: Selection) -> QuerySet[StoredDeadLetter]:
        """Return the rows that match the selection and have the status ``dead``."""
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
            queue=self.key,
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

    def dead(self, ids: list[int]) -> QuerySet[StoredDeadLetter]:
        """Return those of these rows that are still dead."""
        rows = StoredDeadLetter.objects.using(self.alias)
        return rows.filter(id__in=ids, status=DeadLetterStatus.DEAD)

    def letter(self, row: StoredDeadLetter) -> DeadLetter:
        """Return the row's dead letter with its headers and its body, which are empty if they cannot be read."""
        __traceback_hide__ = True
        letter = letter_without_body(row)
        try:
            whole = self._in_settings().store.restore(raw_in(row))
        except (EncryptionError, DeadLettersUnavailable) as error:
            return replace(letter, decode=partial(_unreadable, f"cannot be read: {error}"))
        return replace(letter, headers=whole.headers, body=whole.body, decode=whole.decode)

    def recall(
        self, rows: Iterable[StoredDeadLetter], inboxes: Inboxes
    ) -> defaultdict[Memory, list[int]]:
        """Group the ids of the rows by what their inboxes say. Unreadable rows are left out."""
        __traceback_hide__ = True
        rows = list(rows)
        letters = [each for each in map(self.letter, rows) if each.headers or each.body]
        answers = inboxes.recall(letters, {row.id for row in rows if row.protects_inbox})
        found = defaultdict[Memory, list[int]](list)
        for letter, memory in zip(letters, answers, strict=True):
            found[memory].append(letter.row_id)
        return found

    def end(self, ids: list[int], inboxes: Inboxes) -> int:
        """Give these rows the status ``handled``, release their placeholders, and return their number."""
        if not ids:
            return 0
        if letters := self._of_reader(self.dead(ids), inboxes):
            placeholders.release(self.alias, letters)
        if inboxes.has_places:
            inboxes.end_places(map(self.letter, self.dead(ids)))
        return self._mark(self.dead(ids), DeadLetterStatus.HANDLED)

    def discard(self, step: QuerySet[StoredDeadLetter], inboxes: Inboxes, reason: str) -> int:
        """Discard the dead letters in ``step`` with their placeholders, and return their number."""
        named = list(step.values_list("message_id", flat=True))
        if forced := [each for each, _ in forced_among(named)]:
            replays = step.filter(message_id__in=forced)
            inboxes.restore_successes([self.letter(row) for row in replays])
        note_changes("discard", [(each, self.name) for each in named])
        if letters := self._of_reader(step, inboxes):
            # A placeholder stays if another dead letter has the same event.
            twins = self.matching(Selection(message_ids=tuple(it.id for it in letters)))
            others = twins.exclude(id__in=list(step.values_list("id", flat=True)))
            kept = set(self._of_reader(others, inboxes))
            placeholders.discard(self.alias, [it for it in letters if it not in kept], reason)
        if inboxes.has_places:
            inboxes.end_places(map(self.letter, step))
        return self._mark(step, DeadLetterStatus.DISCARDED)

    def returning(self) -> AbstractContextManager[SendBack]:
        """Return a context manager that yields the argument ``send`` of ``requeue()``."""
        queue = self._in_settings()
        return queue.store.returning(queue.name)

    def requeue(self, step: QuerySet[StoredDeadLetter], send: SendBack, visit: Visit) -> None:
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
                        refuse_misplaced(outline(self.letter(row)))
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
        note_changes("requeue", [(rows[position].message_id, self.name) for position in sent])

    def _mark(self, rows: QuerySet[StoredDeadLetter], status: DeadLetterStatus) -> int:
        now = as_parameter(read_clock(self.alias), connections[self.alias])
        return rows.update(status=status, content=None, changed_at=now)

    def _in_settings(self) -> DeadLetterQueue:
        if self.configured is None:
            raise DeadLettersUnavailable(
                f"The queue of {self.name!r} is no longer in the settings. Add it again, or discard"
                " its dead letters."
            )
        return self.configured

    def _of_reader(
        self, rows: QuerySet[StoredDeadLetter], inboxes: Inboxes
    ) -> list[placeholders.Letter]:
        __traceback_hide__ = True
        if not self.key.startswith(OF_CELERY):
            rows = rows.filter(original_queue__in=outbox_settings().celery.receive_from)
        return inboxes.of_reader(map(self.letter, rows))


def letter_without_body(row: StoredDeadLetter) -> DeadLetter:
    """Return the dead letter as far as the row's columns show it."""
    return DeadLetter(
        id=row.message_id,
        topic=row.topic,
        reason=row.reason,
        queue=row.original_queue,
        given_up_at=as_moment(
            row.dead_at, connections[row._state.db or alias_for(StoredDeadLetter)]
        ),
        cause=row.cause,
        row_id=row.id,
        stored_task=row.task,
        headers={},
        body=b"",
        decode=partial(_unreadable, "was not loaded"),
    )


def _unreadable(why: str, _body: bytes) -> NoReturn:
    raise MalformedMessage("the stored content", why)
