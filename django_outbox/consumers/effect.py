"""Apply the effect of a message once: the inbox row and the handler's changes.

``apply_once`` is the transaction of an attempt (attempt.py) and of a batch (batches.py). It calls the
handler itself and has context managers for everything else, which keeps a handler's traceback short.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from functools import partial

from django.db import IntegrityError

from django_outbox.consumers.commit import BeforeCommit, RetryingConflicts, effect_transaction
from django_outbox.consumers.guard import RefusingUndoneErasure, restoring_state
from django_outbox.consumers.inbox import (
    inbox_alias,
    inbox_for,
    inbox_name,
    inbox_row,
    processed_unbound,
    record,
)
from django_outbox.consumers.lost_connections import CountingLosses, record_success
from django_outbox.consumers.other_databases import in_database
from django_outbox.consumers.policy import Processed
from django_outbox.consumers.registry import Consumer, Mode
from django_outbox.context import HandlingContext, InContext, context, uncommitted_consumer
from django_outbox.databases import Database, database_for
from django_outbox.databases.transactions import INBOX_LOCK_TIMEOUT
from django_outbox.encryption.exceptions import is_about_erased
from django_outbox.event_types.reading import read_message
from django_outbox.foundation.logs.safety import get_logger
from django_outbox.messages import Message
from django_outbox.runtime.limits import Call
from django_outbox.tenants import restoring_tenant

logger = get_logger("django_outbox.consumers")


def apply_once(
    consumer: Consumer,
    messages: Sequence[Message],
    effect: Effect | None,
    max_wait: float = INBOX_LOCK_TIMEOUT,
    *,
    before_commit: BeforeCommit | None = None,
) -> list[Processed]:
    """Record the messages in the inbox and handle the new ones, in one transaction.

    Return the outcome of each message. If ``effect`` is None, the messages are about an erased
    person and are only recorded. ``max_wait`` is the seconds to wait for another worker.
    ``before_commit`` runs last in the transaction. A worker uses it to mark the delivery as done.
    """
    __traceback_hide__ = True
    database = database_for(inbox_alias(consumer))
    database.notice_lost_client()
    known = processed_unbound(database.alias, inbox_name(consumer), messages)
    if len(known) == len(messages):
        return [Processed.DUPLICATE] * len(messages)
    transaction = _InboxTransaction(database, consumer, messages, before_commit)
    try:
        with RefusingUndoneErasure():
            while True:  # The transaction is repeated after a deadlock.
                with transaction.retrying_conflicts, transaction.atomic() as handled:
                    outcomes = record(database, consumer, messages, known, max_wait)
                    new = _new_messages(messages, outcomes)
                    if effect is None or not new:
                        return _as_erased(outcomes)
                    with transaction.applying(effect, new, handled) as handler:
                        with transaction.guarding_handler(effect, new) as call:
                            returned = call.invoke(handler)
                        effect.store(returned)
                    return outcomes
    except Exception as error:
        # A batch is split first, to find the message about the erased person.
        if effect is None or len(messages) > 1 or not is_about_erased(error):
            raise
    return apply_once(consumer, messages, None, max_wait, before_commit=before_commit)


class _InboxTransaction:
    """The blocks of ``apply_once()``, from the outermost to the innermost."""

    def __init__(
        self,
        database: Database,
        consumer: Consumer,
        messages: Sequence[Message],
        before_commit: BeforeCommit | None,
    ) -> None:
        self._database = database
        self._consumer = consumer
        self._messages = messages
        self._before_commit = before_commit
        # This must stay a block of its own around atomic(). If one context manager both committed
        # and suppressed a conflict of the commit, the block's return statement would still succeed.
        self.retrying_conflicts = RetryingConflicts(database, consumer, messages)

    def atomic(self) -> AbstractContextManager[list[Message]]:
        """Return the transaction. It yields the list of handled messages, which ``applying()`` fills."""
        return effect_transaction(
            self._database, self._consumer, self._messages, self._before_commit
        )

    @contextmanager
    def applying(
        self, effect: Effect, new: list[Message], handled: list[Message]
    ) -> Iterator[Callable[[], object]]:
        """Yield the handler for the new messages, and afterwards check that its changes can commit.

        A database connection that is lost in the block is counted against the messages.
        """
        __traceback_hide__ = True
        savepoint = self._database.begin_effect()
        self.retrying_conflicts.is_in_handler = True
        with (
            effect.prepared(self._consumer, new) as handler,
            CountingLosses(self._consumer.name, self._database.alias, new),
        ):
            yield handler
        handled.extend(new)
        self._database.refuse_undone(savepoint)

    @contextmanager
    def guarding_handler(self, effect: Effect, new: list[Message]) -> Iterator[Call]:
        """Yield the ``Call`` that runs the handler with its time limit, and restore the thread's state.

        Messages that the handler enqueues are written in this transaction.
        """
        __traceback_hide__ = True
        name = self._consumer.name
        with restoring_tenant():
            token = uncommitted_consumer.set(name)
            try:
                with (
                    in_database(self._database.alias, name, new[0]),
                    restoring_state(self._consumer, new, effect.on_abandon) as call,
                ):
                    yield call
            finally:
                uncommitted_consumer.reset(token)


def _new_messages(messages: Sequence[Message], outcomes: Sequence[Processed]) -> list[Message]:
    """Return the messages that are neither duplicates nor stale."""
    new = []
    for position, outcome in enumerate(outcomes):
        if outcome is Processed.HANDLED:
            new.append(messages[position])
    return new


def _as_erased(outcomes: Sequence[Processed]) -> list[Processed]:
    """Return the outcomes of messages that were only recorded, with ``ERASED`` for the new ones."""
    result = list(outcomes)
    for position, outcome in enumerate(outcomes):
        if outcome is Processed.HANDLED:
            result[position] = Processed.ERASED
    return result


def apply_without_transaction(consumer: Consumer, message: Message, effect: Effect) -> object:
    """Handle the message outside any transaction, and return what the handler has returned.

    These are the blocks of ``apply_once()``, without those that concern its transaction.
    """
    __traceback_hide__ = True
    with (
        RefusingUndoneErasure(),
        effect.prepared(consumer, [message]) as handler,
        CountingLosses(consumer.name, inbox_alias(consumer), [message]),
        restoring_tenant(),
        restoring_state(consumer, [message], effect.on_abandon) as call,
    ):
        return call.invoke(handler)


def apply_unless_seen(consumer: Consumer, message: Message) -> Processed:
    """Handle the message without a transaction unless the inbox has it, and then record it."""
    alias = inbox_alias(consumer)
    name = inbox_name(consumer)
    seen = inbox_for(alias, Mode.SEEN)
    if seen.contains(name, message):
        return Processed.DUPLICATE
    processed = Processed.HANDLED
    try:
        apply_without_transaction(consumer, message, Effect())
    except Exception as error:
        if not is_about_erased(error):
            raise
        processed = Processed.ERASED
    try:
        record_success(alias, partial(seen.add, name, inbox_row(message)))
    except IntegrityError:
        if database_for(alias).is_in_transaction:
            raise
        report_unrecorded(consumer, message)
    return processed


def report_unrecorded(consumer: Consumer, message: Message) -> None:
    """Log that a handler without a transaction has succeeded, but its inbox row's id was already in use.

    The message must still be acknowledged, because each retry would repeat the effect.
    """
    logger.error(
        "%s has handled the message %s, but the id of its inbox row is taken, so a replay would repeat"
        " it. Reset the sequences with sqlsequencereset.",
        consumer.name,
        message.id,
        extra={
            "event": "success_not_recorded",
            "consumer": consumer.name,
            "message_id": str(message.id),
        },
    )


class Effect:
    """What an attempt does with new messages: call the consumer's handler.

    A Django task has a subclass, which calls the task and stores its result.
    """

    on_abandon: Callable[[Exception], None] | None = None
    """Stores the error of a handler that ignores its interruption. Another thread calls it."""

    def __init__(self, *, is_read: bool = False) -> None:
        """``is_read`` says that the payloads are already validated and decrypted."""
        self._is_read = is_read

    @contextmanager
    def prepared(self, consumer: Consumer, new: list[Message]) -> Iterator[Callable[[], object]]:
        """Yield the function to call. The messages are the cause of what is enqueued in the block.

        The handler gets its own copy of each payload, so its changes do not affect other handlers.
        """
        if not self._is_read:
            new = [read_message(message, may_decrypt=consumer.open) for message in new]
        copies = [message.unread() for message in new]
        argument = copies if consumer.batch else copies[0]
        if len(copies) == 1:
            cause: AbstractContextManager[object] = caused_by(consumer.name, copies[0])
        else:  # A batch has no single causation id. The handler can choose one with handling().
            cause = context(consumer=consumer.name)
        with cause:
            yield partial(consumer.call, argument)

    def store(self, returned: object) -> None:
        """Store the handler's return value in its transaction. Only a Django task has one."""


@contextmanager
def handling(consumer: str, message: Message) -> Iterator[HandlingContext]:
    """Return a context manager that marks the message as the cause of events enqueued inside it.

    These events inherit the message's ``correlation_id``, and their ``causation_id`` is the
    message's id. If the message has no correlation id, its own id is used instead. You only need
    this in a batch handler, because it is applied automatically around other handlers.

    :param consumer: The name of the consumer.
    :param message: The message that is being handled.
    :returns: A context manager that yields the ``HandlingContext``.
    """
    with caused_by(consumer, message) as entered:
        yield entered


def caused_by(consumer: str, message: Message) -> InContext:
    """Do the same as ``handling()``, but faster. The result cannot be used as a decorator."""
    event_id = message.canonical_event_id
    return InContext(message.correlation_id or event_id, event_id, consumer, message.scheduled_for)
