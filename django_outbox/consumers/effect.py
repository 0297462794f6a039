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
from django_outbox.consumers.early_commits import RefusingEarlyCommit
from django_outbox.consumers.guard import restoring_state
from django_outbox.consumers.inbox import (
    inbox_alias,
    inbox_for,
    inbox_name,
    inbox_row,
    processed_unbound,
    record,
    refuse_clashes,
)
from django_outbox.consumers.lost_connections import CountingLosses, record_success
from django_outbox.consumers.policy import Processed
from django_outbox.consumers.reasons import mask_reason
from django_outbox.consumers.registry import Consumer, Mode
from django_outbox.context import HandlingContext, InContext, context, uncommitted_consumer
from django_outbox.databases import Database, database_for, set_to
from django_outbox.databases.guarding import Remedies, TransactionGuard
from django_outbox.databases.outboxes import enqueuing_in
from django_outbox.databases.transactions import INBOX_LOCK_TIMEOUT
from django_outbox.event_types.reading import read_message
from django_outbox.foundation.logs.safety import get_logger
from django_outbox.messages import Message
from django_outbox.tenants import restoring_tenant

logger = get_logger("django_outbox.consumers")


def apply_once(
    consumer: Consumer,
    messages: Sequence[Message],
    effect: Effect,
    max_wait: float = INBOX_LOCK_TIMEOUT,
    *,
    before_commit: BeforeCommit | None = None,
    refuses_clashes: bool = False,
) -> list[Processed]:
    """Record the messages in the inbox and handle the new ones, in one transaction.

    Return the outcome of each message. ``max_wait`` is the seconds to wait for another worker.
    ``before_commit`` runs last in the transaction. With it, ``DatabaseSource.ack_in_transaction()``
    marks the delivery as done. With ``refuses_clashes``, a duplicate must have the recorded topic.
    """
    __traceback_hide__ = True
    work = _InboxTransaction(consumer, messages, max_wait, before_commit)
    if work.is_known_from_older_release:
        return [Processed.DUPLICATE] * len(messages)
    while True:  # retrying_conflicts suppresses a deadlock, and the transaction is repeated.
        with work.retrying_conflicts, work.transaction():
            has_new = work.record_in_inbox()
            if refuses_clashes:
                work.refuse_clashes()
            if has_new:
                with work.guarding_handler(effect) as handler:
                    work.returned = handler()
            return work.outcomes


class _InboxTransaction:
    """The steps of ``apply_once()``, in their order."""

    def __init__(
        self,
        consumer: Consumer,
        messages: Sequence[Message],
        max_wait: float,
        before_commit: BeforeCommit | None,
    ) -> None:
        self._consumer = consumer
        self._messages = messages
        self._max_wait = max_wait
        self._before_commit = before_commit
        self._database = database_for(inbox_alias(consumer))
        self._database.notice_lost_client()
        self._known = processed_unbound(self._database.alias, inbox_name(consumer), messages)
        self._new: list[Message] = []
        self._handled: list[Message] = []
        self._early_commit = RefusingEarlyCommit(self._database, consumer)
        # This must stay a block of its own around transaction(). If one context manager both committed
        # and suppressed a conflict of the commit, the block's return statement would still succeed.
        self.retrying_conflicts = RetryingConflicts(self._database, consumer, messages)
        self.outcomes: list[Processed] = []
        """The outcome of each message, if the transaction commits."""
        self.returned: object = None
        """The handler's return value, which ``Effect.store()`` gets."""

    @property
    def is_known_from_older_release(self) -> bool:
        """Whether an older release has recorded all the messages, under the ids that it used."""
        return len(self._known) == len(self._messages)

    @contextmanager
    def transaction(self) -> Iterator[None]:
        """Open the database transaction. At its end, it calls ``before_commit``."""
        __traceback_hide__ = True
        with effect_transaction(
            self._database, self._consumer, self._messages, self._before_commit, self._early_commit
        ) as handled:
            self._handled = handled
            yield

    def record_in_inbox(self) -> bool:
        """Insert the inbox rows, and return whether any message is neither a duplicate nor stale."""
        self.outcomes = record(
            self._database, self._consumer, self._messages, self._known, self._max_wait
        )
        self._new = []
        for message, outcome in zip(self._messages, self.outcomes, strict=True):
            if outcome is Processed.HANDLED:
                self._new.append(message)
        return bool(self._new)

    def refuse_clashes(self) -> None:
        """Raise ``IdClash`` if a duplicate is really another event. Without duplicates, this needs no query."""
        duplicates = []
        for message, outcome in zip(self._messages, self.outcomes, strict=True):
            if outcome is Processed.DUPLICATE:
                duplicates.append(message)
        refuse_clashes(self._consumer, duplicates)

    @contextmanager
    def guarding_handler(self, effect: Effect) -> Iterator[Callable[[], object]]:
        """Yield a function that calls the handler for the new messages, with its time limit.

        Afterwards, restore the thread's state, store the result, and check that the handler's changes can
        commit. A database connection that is lost in the block is counted against the messages.
        """
        __traceback_hide__ = True
        consumer = self._consumer
        alias = self._database.alias
        new = self._new
        self._early_commit.begin(new)
        savepoint = self._database.begin_effect()
        self.retrying_conflicts.is_in_handler = True
        with effect.prepared(consumer, new) as handler, CountingLosses(consumer.name, alias, new):
            with (
                restoring_tenant(),
                set_to(uncommitted_consumer, consumer.name),  # enqueue() joins this transaction.
                enqueuing_in(alias),
                effect.guard(consumer, self._database),
                restoring_state(consumer, new, effect.on_abandon) as call,
            ):
                yield partial(call.invoke, handler)
            effect.store(self.returned)
        self._handled.extend(new)
        self._database.refuse_undone(savepoint)


def apply_without_transaction(consumer: Consumer, message: Message, effect: Effect) -> object:
    """Handle the message outside any transaction, and return what the handler has returned.

    These are the blocks of ``apply_once()``, without those that concern its transaction.
    """
    __traceback_hide__ = True
    with (
        effect.prepared(consumer, [message]) as handler,
        CountingLosses(consumer.name, inbox_alias(consumer), [message]),
        restoring_tenant(),
        restoring_state(consumer, [message], effect.on_abandon) as call,
    ):
        return call.invoke(handler)


def apply_unless_seen(consumer: Consumer, message: Message, *, refuses_clashes: bool) -> Processed:
    """Handle the message without a transaction unless the inbox has it, and then record it."""
    alias = inbox_alias(consumer)
    name = inbox_name(consumer)
    seen = inbox_for(alias, Mode.SEEN)
    if seen.contains(name, message):
        if refuses_clashes:
            refuse_clashes(consumer, [message])
        return Processed.DUPLICATE
    apply_without_transaction(consumer, message, Effect())
    try:
        record_success(alias, partial(seen.add, name, inbox_row(message)))
    except IntegrityError:
        if database_for(alias).is_in_transaction:
            raise
        report_unrecorded(consumer, message)
    return Processed.HANDLED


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
        stored = new
        if not self._is_read:
            new = [read_message(message, may_decrypt=consumer.open) for message in new]
        copies = [message.unread() for message in new]
        argument = copies if consumer.batch else copies[0]
        if len(copies) == 1:
            cause: AbstractContextManager[object] = caused_by(consumer.name, copies[0])
        else:  # A batch has no single causation id. The handler can choose one with handling().
            cause = context(consumer=consumer.name)
        with cause:
            try:
                yield partial(consumer.call, argument)
            except Exception as error:
                mask_reason(error, stored, new)
                raise

    def guard(self, consumer: Consumer, database: Database) -> TransactionGuard:
        """Return the block that refuses what the handler's transaction in ``database`` could not undo."""
        needs_transaction = consumer.batch or consumer.drop_stale
        remedies = Remedies(
            without_transaction="" if needs_transaction else 'give the consumer mode="seen"',
            has_database_option=True,
        )
        return TransactionGuard(database, remedies, allows_other_databases=bool(consumer.database))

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
