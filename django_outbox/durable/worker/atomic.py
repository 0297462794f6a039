"""The transaction of a task with ``atomic=True``, and those that a task leaves open."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext, suppress
from typing import Any

from celery.backends.base import DisabledBackend
from celery.exceptions import Ignore
from django.db import Error as DatabaseError
from kombu.exceptions import EncodeError

from django_outbox.brokers.celery.state import is_worker_or_beat
from django_outbox.consumers.commit import effect_transaction
from django_outbox.consumers.cut_statements import NoticingCutStatements
from django_outbox.consumers.early_commits import RefusingEarlyCommit
from django_outbox.context import uncommitted_consumer
from django_outbox.databases import Database, compat, set_to
from django_outbox.databases.connection_cache import watched_connection
from django_outbox.databases.guarding import Remedies, TransactionGuard
from django_outbox.durable import rows
from django_outbox.durable.consumer import CONSUMER
from django_outbox.durable.run import Run, ending_with_retry, in_transaction
from django_outbox.durable.worker.settling import record
from django_outbox.exceptions import MessageInProgress
from django_outbox.messages import Message

_REMEDIES = Remedies(without_transaction="remove the task's atomic=True")


class TaskTransaction:
    """Commits a task's changes together with its inbox row, and with what a crash must not lose."""

    def __init__(self, database: Database, message: Message) -> None:
        self._database = database
        self._message = message
        self.has_begun = False
        """Whether the function has been called."""
        self.is_committed = False
        """Whether the inbox row is committed, by this run or by an earlier one."""
        self.has_value = bool(message.payload.get(rows.HAS_RETURNED))
        """Whether the return value has been stored with it, because next steps are waiting."""

    def call(self, run: Run, function: Callable[[], Any]) -> Any:
        """Return ``function()``, once its transaction has committed."""
        __traceback_hide__ = True
        database = self._database
        message = self._message
        savepoint = None
        early_commit = RefusingEarlyCommit(database, CONSUMER)

        def effect() -> Any:
            __traceback_hide__ = True
            nonlocal savepoint
            if not record(database, message):
                raise MessageInProgress
            early_commit.begin([message])
            savepoint = database.begin_effect()
            self.has_begun = True
            with (
                set_to(uncommitted_consumer, run.task.name),
                TransactionGuard(database, _REMEDIES),
                NoticingCutStatements(),
            ):
                returned = ending_with_retry(run.task, function)
            if run.owed:
                rows.CallRow(database, message.id).keep_returned(encoded_result(run, returned))
                self.has_value = True
            return returned

        def before_commit(*args: object) -> None:
            for each in run.take_calls():
                each.new.write(database)
            database.refuse_undone(savepoint)

        transaction = effect_transaction(database, CONSUMER, [message], before_commit, early_commit)
        try:
            with watched_connection(database.alias) if is_worker_or_beat() else nullcontext():
                returned = in_transaction(transaction, effect)
        except Ignore:
            self.is_committed = True
            raise
        self.is_committed = True
        return returned


def encoded_result(run: Run, value: Any) -> list[str]:
    """Encode the task's return value. As in Celery, one that nobody reads need not be serializable.

    :raises kombu.exceptions.EncodeError: The serializer cannot encode a value that is read.
    """
    __traceback_hide__ = True
    try:
        return rows.encoded_value(value, run.task.serializer)
    except EncodeError:
        if _is_value_read(run):
            raise
        return rows.encoded_value(None, run.task.serializer)


def _is_value_read(run: Run) -> bool:
    fields = run.request
    has_backend = not isinstance(run.task.backend, DisabledBackend)
    if fields.get("chord") or (has_backend and not fields.get("ignore_result")):
        return True
    # Celery keeps the rest of a chain in reverse order.
    steps = [*(fields.get("callbacks") or ()), *(fields.get("chain") or ())[-1:]]
    return not all(each.get("immutable") for each in steps)


@contextmanager
def ending_transactions(database: Database) -> Iterator[None]:
    """Close the connection after the block if a task has left it unusable for the next one."""
    was_in_transaction = database.is_in_transaction
    try:
        yield
    finally:
        # If the task's session was closed with autocommit off, Django believes that of the next one,
        # until it opens a connection itself.
        if database.is_in_transaction and not was_in_transaction:
            compat.take_closed_in_transaction(database.connection)  # Or close() would do nothing.
            with suppress(DatabaseError):
                database.connection.close()
