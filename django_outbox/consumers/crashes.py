"""Detect that a message has crashed its worker, so that it runs out of attempts like any other.

The broker's redelivery count is not enough, because restarts, crashes caused by other messages
and lost connections increase it too. So each attempt on a redelivered message is recorded as a
row of ``StartedAttempt``. The row is committed before the handler is called, and deleted when the
attempt has a result. If such a row already exists, either that attempt crashed its process, or it
is still running in a worker that lost its broker connection.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, field
from datetime import timedelta
from typing import Final
from uuid import UUID

from django.db import Error as DatabaseError
from django.db.models import QuerySet

from django_outbox.causes import Cause
from django_outbox.conf import outbox_settings
from django_outbox.consumers.inbox import inbox_alias, inbox_for, inbox_name
from django_outbox.consumers.policy import Failed, Failure, Processed, Result
from django_outbox.consumers.registry import Consumer, Mode
from django_outbox.context import fitted
from django_outbox.databases import database_for
from django_outbox.databases.clock import DatabaseNow
from django_outbox.exceptions import MessageInProgress, RejectMessage
from django_outbox.foundation.orm.inserting import unless_stored
from django_outbox.messages import Message
from django_outbox.models import StartedAttempt
from django_outbox.runtime.limits import process
from django_outbox.tenants import in_tenant_of, scoped_id, tenant_of

#: How long to postpone a message that another worker may still be processing.
_ASK_AGAIN: Final = timedelta(seconds=5)
#: The result of an attempt that killed its worker.
PROCESS_ENDED: Final = Failed(
    Failure.RAISED, "its worker's process ended", specific_cause=Cause.CRASHED
)


@dataclass(frozen=True, slots=True)
class AttemptRecord:
    """A database row that marks an attempt as started, so that a crash can be detected later.

    Database errors are ignored here, because the attempt itself will report the outage.
    """

    message: Message = field(repr=False)
    consumers: Sequence[Consumer]
    queue: str = field(default="", kw_only=True)
    """The queue that has redelivered the message, if the record is to detect a crash."""
    consumer: str = field(default="", kw_only=True)
    """The name of the consumer, if the record shows that it has used its only attempt."""

    def unfinished(self, max_attempts: int) -> tuple[int, Result] | None:
        """Look for an earlier attempt that started but did not finish.

        Return None if there is none, in which case the message can be handled. Otherwise return
        that attempt's number, and a result to use instead of calling the handlers: ``DUPLICATE`` if
        all consumers have processed the message, a postponement if another worker may still be
        processing it, or else the failure ``PROCESS_ENDED``, which means that the worker died.

        ``max_attempts`` is the number of the last allowed attempt. If that attempt is unfinished, a
        consumer with ``mode="seen"``, which holds no lock, is assumed to be running until
        ``CONSUMER_TIMEOUT`` has passed.
        """
        with self._in_tenant() as is_active:
            if not is_active:
                return None
            return self._unfinished(max_attempts)

    def _unfinished(self, max_attempts: int) -> tuple[int, Result] | None:
        attempt = self._recorded_attempt()
        if not attempt:
            return None
        # Check the locks first. If another worker commits between the two checks, the second one
        # sees it.
        is_locked = any(self._is_locked(consumer) for consumer in self.consumers)
        missing = [consumer for consumer in self.consumers if not self._is_processed(consumer)]
        if not missing:
            self._delete()
            return attempt, Processed.DUPLICATE
        if is_locked or (attempt >= max_attempts and self._may_be_running(missing)):
            reason = "another worker may still be processing the message"
            return attempt, Failed(Failure.POSTPONED, reason, _ASK_AGAIN)
        self._delete()
        return attempt, PROCESS_ENDED

    @contextmanager
    def recorded(self, attempt: int) -> Iterator[None]:
        """Record the attempt while the block runs. If the process crashes, the record remains."""
        with self._in_tenant() as is_active:
            if not is_active:
                yield
                return
            self._add(attempt)
            try:
                yield
            except BaseException as error:
                if isinstance(error, Exception) or process.is_shutdown(error):
                    self._delete()
                raise
            self._delete()

    def claim(self) -> None:
        """Record the start of a handler that must not run twice. Database errors are raised here.

        :raises RejectMessage: The handler has started before.
        """
        if not self._insert(self.message.attempt):
            rejection = RejectMessage("its only attempt has already started, and has not succeeded")
            rejection.outbox_cause = Cause.RAISED
            raise rejection

    def leave(self, attempt: int | None) -> None:
        """Record this unfinished attempt for the next worker, or delete the record if ``attempt`` is None."""
        with self._in_tenant() as is_active:
            if not is_active:
                return
            if attempt is None:
                self._delete()
            else:
                self._add(attempt)

    @contextmanager
    def _in_tenant(self) -> Iterator[bool]:
        """Activate the message's tenant inside the block, and yield whether that succeeded.

        An error is ignored here, because it occurs again and is reported when the message is
        processed.
        """
        with ExitStack() as stack:
            is_active = False
            with suppress(Exception):
                stack.enter_context(in_tenant_of(self.message))
                is_active = True
            yield is_active

    def _add(self, attempt: int) -> None:
        with suppress(DatabaseError):
            self._insert(attempt)

    def _insert(self, attempt: int) -> bool:
        """Insert the row and return True, or return False if it exists."""
        rows = StartedAttempt.objects.using(self._alias)
        with unless_stored(self._rows), database_for(self._alias).atomic():
            rows.create(**self._identity, topic=self.message.topic[:255], attempt=attempt)
            return True
        return False

    def _recorded_attempt(self) -> int:
        with suppress(DatabaseError):
            return self._rows.values_list("attempt", flat=True).first() or 0
        return 0

    def _is_locked(self, consumer: Consumer) -> bool:
        """Return whether another open transaction has inserted the consumer's inbox row."""
        database = database_for(inbox_alias(consumer))
        row = {"message_id": self._message_id}
        try:
            with database.rolled_back():
                database.insert_new(inbox_name(consumer), [row])
        except DatabaseError, MessageInProgress:
            # Also assume a lock if the database is down or the SQLite file is locked.
            return True
        return False

    def _is_processed(self, consumer: Consumer) -> bool:
        try:
            processed = inbox_for(inbox_alias(consumer), consumer.mode)
            return processed.contains(inbox_name(consumer), self.message)
        except Exception:  # Each cache backend raises its own errors when it is down.
            return False

    def _may_be_running(self, consumers: Sequence[Consumer]) -> bool:
        """Return whether another worker may still be running the handler of a ``mode="seen"``
        consumer.

        Such a consumer holds no lock, so it counts as running until the consumer timeout has
        passed.
        """
        if all(consumer.mode is not Mode.SEEN for consumer in consumers):
            return False
        timeout = outbox_settings().consumers.consumer_timeout
        return not self._rows.filter(started_at__lt=DatabaseNow() - timeout).exists()

    def _delete(self) -> None:
        with suppress(DatabaseError):
            self._rows.delete()

    @property
    def _message_id(self) -> UUID:
        return self.message.identified().id

    @property
    def _identity(self) -> dict[str, object]:
        return {
            "message_id": scoped_id(self._message_id, tenant_of(self.message)),
            "queue": fitted(self.queue),
            "consumer": self.consumer,
        }

    @property
    def _alias(self) -> str:
        return inbox_alias(self.consumers[0])

    @property
    def _rows(self) -> QuerySet[StartedAttempt]:
        return StartedAttempt.objects.using(self._alias).filter(**self._identity)
