"""Decide whether a database connection that was lost during a handler counts against its message.

Normally it is an outage, and no attempt is counted. But a handler that lets its transaction idle
until the server ends the session has failed, and so has one that loses the connection every time.

The counts are stored in the table of failures, because it has a row for each consumer and message
on every transport.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import suppress
from contextvars import copy_context
from functools import partial
from time import monotonic
from typing import Final
from uuid import UUID

from django.apps import apps
from django.db import DEFAULT_DB_ALIAS, OperationalError, connections, router
from django.db import Error as DatabaseError

from django_outbox.causes import Cause
from django_outbox.conf import outbox_settings
from django_outbox.consumers.failures import add_lost_connections
from django_outbox.databases import alias_for, database_for
from django_outbox.databases.connecting import own_connection
from django_outbox.databases.errors import (
    disconnected_alias,
    idled_out,
    is_disk_full,
    lost_connection,
    names_its_cause,
    read_only_alias,
)
from django_outbox.databases.interrupting import idle_transaction_timeout
from django_outbox.exceptions import (
    PostponeMessage,
    RejectMessage,
    TimeLimitExceeded,
    TransactionMisused,
)
from django_outbox.foundation.background.agenda import agenda
from django_outbox.foundation.orm.tenancy import as_tenant
from django_outbox.messages import Message
from django_outbox.models import ProcessedMessage
from django_outbox.tenants import current_tenant

#: How many times the database connection may be lost for one message before that message is
#: rejected. Restarts and failovers are very unlikely to reach this number.
MAX_LOST_CONNECTIONS = 20
IDLED_OUT: Final = (
    "the database ended the handler's session, because it was idle or in a transaction for too long."
    " Do slow work outside the transaction, or raise the server's timeout"
)
#: The maximum number of messages for which one process keeps counts in memory.
_MAX_COUNTED: Final = 10_000
#: The seconds for which a worker waits for the database in this module.
_PATIENCE: Final = 5.0
#: Only a handler that has run for this many seconds is suspected of having idled out.
_SLOW: Final = 1.0
#: The exceptions that already say what happens to the message.
_DECIDED: Final = (RejectMessage, PostponeMessage, TimeLimitExceeded, TransactionMisused)

#: The losses that could not be stored yet, because the database was down.
_unstored: Counter[tuple[str, UUID]] = Counter()


class CountingLosses:
    """A context manager for calling a handler, which counts a connection that is lost meanwhile.

    If the handler's exception is not the connection error itself, its ``__cause__`` is set to the
    connection error. Nothing is counted if the exception already says what happens to the message.
    """

    def __init__(self, consumer: str, alias: str, messages: Sequence[Message]) -> None:
        self._consumer = consumer
        self._alias = alias
        self._messages = messages

    def __enter__(self) -> None:
        if _unstored:  # First store the losses that an outage has kept in memory.
            affected = [
                message for message in self._messages if (self._consumer, message.id) in _unstored
            ]
            if affected:
                _store(self._consumer, affected)
        self._began = monotonic()

    def __exit__(self, _kind: object, error: BaseException | None, _traceback: object) -> None:
        if not isinstance(error, Exception) or isinstance(error, _DECIDED):
            return
        seconds = monotonic() - self._began
        loss = database_for(self._alias).loss
        if loss is None:
            if other := disconnected_alias(error):
                _refuse_idling(other, error, seconds)
            return
        if not lost_connection(error):
            error.__cause__ = loss
        count_lost_connection(self._consumer, self._alias, self._messages, error, seconds)


def is_outage(error: BaseException, alias: str) -> bool:
    """Return whether the error means an outage of a database. ``alias`` is the handler's database.

    A database is read-only during a failover, but a replica stays so. A replica is a test mirror or has the
    name of the handler's database, and no router chooses it for writes.
    """
    if not lost_connection(error):
        return False
    refusing = read_only_alias(error)
    if refusing is None or refusing in (alias, DEFAULT_DB_ALIAS, *outbox_settings().databases):
        return True
    theirs = connections.settings[refusing]
    if not theirs["TEST"].get("MIRROR") and theirs["NAME"] != connections.settings[alias]["NAME"]:
        return True
    with suppress(Exception):  # A router may need a request or a tenant.
        return any(router.db_for_write(model) == refusing for model in apps.get_models())
    return True


def count_lost_connection(
    consumer: str, alias: str, messages: Sequence[Message], error: Exception, seconds: float
) -> None:
    """Count a lost connection for each of the messages, whose handler has run for ``seconds``.

    :raises TransactionMisused: The server has ended the session because it was idle.
    :raises RejectMessage: A message's count exceeds ``MAX_LOST_CONNECTIONS``. Without this limit, a
        statement that crashes the server or is too large for it would be retried forever.
    """
    _refuse_idling(alias, error, seconds)
    if len(_unstored) > _MAX_COUNTED:
        _unstored.clear()
    _unstored.update((consumer, message.id) for message in messages)
    if _store(consumer, messages) > MAX_LOST_CONNECTIONS:
        rejection = RejectMessage(
            "the handler repeatedly lost its database connection while processing it"
        )
        rejection.outbox_cause = Cause.RAISED
        raise rejection from error


def _refuse_idling(alias: str, error: Exception, seconds: float) -> None:
    if idled_out(error, anywhere=True) or _has_outlasted_timeout(alias, error, seconds):
        raise TransactionMisused(IDLED_OUT) from error


def record_success(alias: str, record: Callable[[], object]) -> None:
    """Call ``record``, which stores that a handler without a transaction has succeeded.

    If the connection was lost meanwhile, call it again on a new one. The handler would otherwise be
    repeated without end if it takes longer than a session may be idle. For the same reason, a full
    disk counts an attempt here, instead of being treated as an outage.
    """
    __traceback_hide__ = True
    try:
        record()
    except DatabaseError as error:
        if not is_disk_full(error):
            if not lost_connection(error) or database_for(alias).is_in_transaction:
                raise
            connections[alias].close()
            record()
            return
    else:
        return
    # This is outside the except block, because the context of an error is examined too.
    raise OperationalError("The disk is full, so the handler's success could not be recorded.")


def _store(consumer: str, messages: Sequence[Message]) -> int:
    """Add the unstored losses to the stored ones, and return the highest total of any message."""
    totals = [_unstored[consumer, message.id] for message in messages]

    def store() -> None:
        for message in messages:
            key = consumer, message.id
            totals.append(add_lost_connections(consumer, message, _unstored[key]))
            del _unstored[key]

    _on_new_connection(alias_for(ProcessedMessage), store)
    return max(totals)


def _has_outlasted_timeout(alias: str, error: Exception, seconds: float) -> bool:
    """Return whether the server is up, and the handler took longer than a transaction may be idle.

    MariaDB never says why it has closed a connection, and PostgreSQL's reason does not always arrive.
    """
    if seconds < _SLOW or names_its_cause(error):
        return False
    timeout: float | None = None

    def read_timeout() -> None:
        nonlocal timeout
        timeout = idle_transaction_timeout(connections[alias])

    _on_new_connection(alias, read_timeout)
    return timeout is not None and seconds > timeout


def _on_new_connection(alias: str, work: Callable[[], object]) -> None:
    """Call ``work`` in another thread, because this one is still inside its broken transaction.

    Errors are ignored, because the database may be down.
    """
    tenant = current_tenant()

    def run() -> None:
        with suppress(Exception):
            connections[alias] = own_connection(alias)
            with as_tenant(tenant):
                work()

    agenda.run("lost connection", partial(copy_context().run, run), _PATIENCE)
