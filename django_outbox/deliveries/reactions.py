"""Run a consumer's ``on_give_up`` function exactly once each time a message becomes a dead letter.

The function is a consumer of its own. It gets a delivery of the same outbox message, in the transaction
that marks the first delivery as dead. Retries, pruning and erasure therefore apply unchanged. A broker
cannot offer this, because it does not dead-letter a message in a database transaction.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from typing import Any
from uuid import UUID

from django_outbox.causes import Cause
from django_outbox.consumers.attempt import Attempt, new_attempt
from django_outbox.consumers.effect import Effect, apply_once
from django_outbox.consumers.policy import Processed
from django_outbox.consumers.registry import Consumer
from django_outbox.databases import Database
from django_outbox.databases.guarding import Remedies, TransactionGuard
from django_outbox.deliveries.source import LeasedDelivery
from django_outbox.messages import Message


class ReactionAttempt(Attempt):
    """An attempt to make a delivery's outstanding calls of ``on_give_up``. There is usually one."""

    lease: LeasedDelivery | None

    def apply(self, message: Message) -> Processed:
        """Make each call in a transaction, which records the call's own id in the inbox."""
        __traceback_hide__ = True
        processed = Processed.DUPLICATE
        if self.lease is None:
            return processed
        store = self.lease.store
        delivery = self.lease.delivery
        owed = store.owed_reactions(delivery)
        while owed:
            call_id, cause = owed[0]
            owed = owed[1:]
            recorded = replace(message, id=UUID(call_id), event_id=call_id)
            effect = _Call(message, cause)
            ack = None if owed else self.before_commit  # The last call finishes the delivery.
            [processed] = apply_once(self.consumer, [recorded], effect, before_commit=ack)
            if owed:  # The inbox may be pruned before the next call succeeds.
                store.keep_reactions(delivery, owed)
        return processed


class _Call(Effect):
    def __init__(self, message: Message, cause: str) -> None:
        super().__init__()
        self._message = message
        self._cause = cause
        if cause in list(Cause):  # Newer code may have stored a cause that this release lacks.
            self._cause = Cause(cause)

    def guard(self, consumer: Consumer, database: Database) -> TransactionGuard:
        """The function always has a transaction, but may write to the same databases as its handler."""
        owner = consumer.reacts_for or consumer
        is_free = bool(owner.database) or not new_attempt(owner, self._message).has_transaction
        remedies = Remedies(has_database_option=not owner.runs_tasks)
        return TransactionGuard(database, remedies, allows_other_databases=is_free)

    @contextmanager
    def prepared(self, consumer: Consumer, new: list[Message]) -> Iterator[Callable[[], object]]:
        react: Any = consumer.handler
        with_cause = replace(consumer, handler=lambda message: react(message, self._cause))
        with super().prepared(with_cause, [self._message]) as call:
            yield call
