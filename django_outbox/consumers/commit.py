"""The transaction in which a consumer's handler runs.

It distinguishes an error in an ``on_commit`` callback from a failed commit, and retries conflicts.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import update_wrapper
from time import monotonic

from django_outbox.consumers.early_commits import RefusingEarlyCommit
from django_outbox.consumers.guard import restoring_state
from django_outbox.consumers.hooks import hooks
from django_outbox.consumers.lost_connections import count_lost_connection
from django_outbox.consumers.registry import Consumer
from django_outbox.consumers.replies import one_run
from django_outbox.consumers.sessions import note_failure
from django_outbox.databases import Database, compat
from django_outbox.databases.errors import (
    is_deadlock,
    is_lock_timeout,
    is_retryable,
    is_serialization_failure,
    lost_connection,
)
from django_outbox.databases.joining import Joinable
from django_outbox.exceptions import is_interrupt
from django_outbox.foundation.logs import Traceback, class_name, raised_at
from django_outbox.foundation.logs.safety import get_logger
from django_outbox.messages import Message

logger = get_logger("django_outbox.consumers")

#: A function that is called just before a handler's transaction commits, with the messages and the
#: database alias. If it raises, the transaction is rolled back.
type BeforeCommit = Callable[[Sequence[Message], str], object]


@contextmanager
def effect_transaction(
    database: Database,
    consumer: Consumer,
    messages: Sequence[Message],
    before_commit: BeforeCommit | None,
    early_commit: RefusingEarlyCommit,
) -> Iterator[list[Message]]:
    """Open the transaction in which a consumer's handler runs.

    This works like ``atomic()``, except that an error in an ``on_commit`` callback is logged
    instead of raised.

    When the callbacks run, the messages are already recorded as processed, so a retry would skip
    them as duplicates. If the caller has a transaction open, the callbacks run when that
    transaction commits, and their errors are not caught here.

    When the handler has returned, add its messages to the list that is yielded. A connection that
    turns out to be lost after that, for example at the commit, is counted against them. Call
    ``early_commit.begin()`` before the handler.
    """
    began = monotonic()
    handled: list[Message] = []
    is_outermost = not database.is_in_transaction
    is_committed = False

    def note_commit() -> None:
        nonlocal is_committed
        is_committed = True

    def guard(callback: Callable[[], object]) -> Callable[[], object]:
        def wrapped() -> None:
            with restoring_state(consumer, messages) as call:
                call.is_committed = True
                call.invoke(callback)

        return update_wrapper(wrapped, callback)  # Django logs the name of a callback that fails.

    try:
        with one_run(consumer), database.sharing_write_lock(), early_commit, database.atomic():
            if is_outermost:
                # Callbacks run in the order of their registration, so this one precedes the handler's.
                database.connection.on_commit(note_commit)
            with Joinable(database), hooks.storing_calls(database):
                yield handled
            if is_outermost and compat.commit_callbacks(database.connection) > 1:
                compat.wrap_commit_callbacks(database.connection, 1, guard)
            if before_commit:
                before_commit(messages, database.alias)
            if is_outermost:
                early_commit.end()
    except BaseException as error:
        note_failure()
        if handled and not is_committed and isinstance(error, Exception) and lost_connection(error):
            seconds = monotonic() - began
            count_lost_connection(consumer.name, database.alias, handled, error, seconds)
        if not is_committed or is_interrupt(error):
            raise
        _log_failed_callback(consumer.name, messages, error)


def _log_failed_callback(consumer: str, messages: Sequence[Message], error: BaseException) -> None:
    first = messages[0]
    subject: object = first.id
    if len(messages) > 1:
        subject = f"the batch that starts with {first.id}"
    logger.error(
        "%s: %s (%r) is processed, but an on_commit callback raised %s. Neither that callback nor the"
        " ones after it are retried, so do their work by hand. Work that must not be lost belongs in"
        " an event or a task.\n%s",
        consumer,
        subject,
        first.topic,
        class_name(error),
        Traceback(error),
        extra={
            "event": "on_commit_failed",
            "consumer": consumer,
            "message_id": str(first.id),
            "topic": first.topic,
            "error": class_name(error),
            "raised_at": raised_at(error),
        },
    )


class RetryingConflicts:
    """Suppresses a conflict such as a deadlock a few times, so that a loop can repeat its transaction.

    The conflict is logged. It counts no attempt, so nothing else shows why a consumer is slow.
    """

    __slots__ = ("_consumer", "_message", "_retries", "is_in_handler")

    def __init__(self, database: Database, consumer: Consumer, messages: Sequence[Message]) -> None:
        self._retries = database.retries()
        self._consumer = consumer.name
        self._message = messages[0]

    def __enter__(self) -> None:
        self._retries.__enter__()
        self.is_in_handler = False
        """Whether the handler has begun. Before that, waiting for another worker's inbox row is normal."""

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> bool:
        if error is not None and is_retryable(error):
            self._log(error)
        return self._retries.__exit__(kind, error, traceback)

    def _log(self, error: BaseException) -> None:
        if is_deadlock(error):
            reason = "a deadlock"
        elif not self.is_in_handler:
            return
        elif is_serialization_failure(error):
            reason = "a serialization failure"
        elif is_lock_timeout(error):
            reason = "a lock timeout"
        else:
            reason = "a conflict"
        logger.warning(
            "%s: the transaction for %s (%r) was rolled back by %s at %s. If this happens often, make all"
            " transactions change their rows in the same order, or lock a common row first.",
            self._consumer,
            self._message.id,
            self._message.topic,
            reason,
            raised_at(error),
            extra={
                "event": "transaction_conflict",
                "consumer": self._consumer,
                "message_id": str(self._message.id),
                "topic": self._message.topic,
                "reason": reason,
                "raised_at": raised_at(error),
            },
        )
