"""Poison messages: one that ends the process of its worker runs out of attempts like any other that fails.

A broker tells how often a delivery came back; restarts, neighbours and lost connections cause that as well.
So an attempt on a message that came back has a row in the inbox's table, committed before the handler is
called and deleted with the result. A row that is found is of an attempt that ended its process, or that a
worker is still at, whose connection to the broker was lost.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from datetime import timedelta
from typing import Final
from uuid import UUID

from django.db import Error as DatabaseError

from django_outbox.conf import outbox_settings
from django_outbox.consumers.inbox import InboxTable, inbox_alias, inbox_for
from django_outbox.consumers.policy import Failed, Failure, Processed, Result
from django_outbox.consumers.registry import Consumer, Mode
from django_outbox.databases import database_for
from django_outbox.exceptions import MessageInProgress
from django_outbox.messages import Message
from django_outbox.models import ProcessedMessage, ProcessedMessageQuerySet

#: How long a message waits while another worker may be at it.
_ASK_AGAIN: Final = timedelta(seconds=5)


@dataclass(frozen=True, slots=True)
class AttemptRecord:
    """The record of the attempt on one delivery.

    A database that is away stops nothing here: the attempt itself will find out.
    """

    message: Message = field(repr=False)
    consumers: Sequence[Consumer]
    name: str
    """Stands where inbox rows have their consumer: each queue or task has a record of its own."""
    is_kept: bool = False
    """Whether the record of an attempt that ended its process stays until the next attempt, or until it is pruned.

    For receivers that cannot flush their acks: a delivery whose ack is lost would make the same attempt again.
    """

    def unfinished(self, max_attempts: int) -> tuple[int, Result] | None:
        """The number of the attempt that was recorded before and has no result, and what became of it.

        None: there is none, and the message can be handled.
        """
        attempt = self._recorded_attempt()
        if not attempt or (self.is_kept and attempt < self.message.attempt):
            return None
        # In this order: what is committed in between is found by the second.
        at_work = any(self._is_locked(each) for each in self.consumers)
        missing = [each for each in self.consumers if not self._is_processed(each)]
        if missing and (at_work or (attempt >= max_attempts and self._may_be_at_work(missing))):
            reason = "another worker may still be at this attempt"
            return attempt, Failed(Failure.POSTPONED, reason, _ASK_AGAIN)
        if not missing:
            self._delete()
            return attempt, Processed.DUPLICATE
        if not self.is_kept:
            self._delete()
        return attempt, Failed(Failure.RAISED, "its worker's process ended")

    @contextmanager
    def recorded(self, attempt: int) -> Iterator[None]:
        """Record the attempt that is made in this block. What ends the process leaves the record."""
        row = {
            "message_id": self._message_id,
            "topic": self.message.topic[:255],
            "sequence": attempt,
        }
        with suppress(DatabaseError, MessageInProgress):
            InboxTable(self._alias).add(self.name[:100], row)
            if self.is_kept:
                self._rows.filter(sequence__lt=attempt).update(sequence=attempt)
        try:
            yield
        except Exception:
            self._delete()
            raise
        self._delete()

    def _recorded_attempt(self) -> int:
        with suppress(DatabaseError):
            return self._rows.values_list("sequence", flat=True).first() or 0
        return 0

    def _is_locked(self, consumer: Consumer) -> bool:
        """Whether a transaction that is open elsewhere has inserted the consumer's inbox row."""
        database = database_for(inbox_alias(consumer))
        row = {"message_id": self._message_id}
        try:
            with database.rolled_back():
                database.insert_new(consumer.name, [row])
        except (DatabaseError, MessageInProgress):
            return (
                True  # also where nobody can tell: the database is away, or SQLite's file is locked
            )
        return False

    def _is_processed(self, consumer: Consumer) -> bool:
        try:
            processed = inbox_for(inbox_alias(consumer), consumer.mode)
            return processed.contains(consumer.name, self.message)
        except Exception:  # a cache that is away raises errors of its own
            return False

    def _may_be_at_work(self, consumers: Sequence[Consumer]) -> bool:
        """Whether a consumer in mode "seen", which locks nothing, has had less time than the broker gives it."""
        if all(each.mode is not Mode.SEEN for each in consumers):
            return False
        timeout = outbox_settings().consumers.consumer_timeout
        return not self._rows.older_than(timeout).exists()

    def _delete(self) -> None:
        with suppress(DatabaseError):
            self._rows.delete()

    @property
    def _message_id(self) -> UUID:
        return self.message.identified().id

    @property
    def _alias(self) -> str:
        return inbox_alias(self.consumers[0])

    @property
    def _rows(self) -> ProcessedMessageQuerySet:
        rows = ProcessedMessage.objects.using(self._alias)
        return rows.filter(consumer=self.name[:100], message_id=self._message_id)
