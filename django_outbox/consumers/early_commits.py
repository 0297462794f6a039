"""Notice that a handler has committed its transaction early, and take its inbox rows back.

A procedure can commit, and an SQL script can contain a COMMIT. That saves the inbox rows, so the retry of
an attempt that then fails would be skipped as a duplicate. The statements with which MySQL and MariaDB
commit are refused before they run, in databases/guarding.py.

Only a row that this attempt has inserted, and that has survived the rollback, proves such a commit. A missing
savepoint also follows a caught deadlock, after which another worker may have recorded the same message.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import partial

from django.db import Error as DatabaseError

from django_outbox.consumers.inbox import unrecord
from django_outbox.consumers.registry import Consumer
from django_outbox.databases import Database, compat
from django_outbox.exceptions import PartlyCommitted, is_interrupt
from django_outbox.messages import Message
from django_outbox.tenants import UnknownTenant, restoring_tenant


class RefusingEarlyCommit:
    """Surrounds a handler's transaction, and replaces its error with ``PartlyCommitted`` after such a commit.

    It makes no query unless the block raises.
    """

    __slots__ = ("_consumer", "_database", "_messages", "_row")

    def __init__(self, database: Database, consumer: Consumer) -> None:
        self._database = database
        self._consumer = consumer

    def __enter__(self) -> None:
        self._row: Mapping[str, object] | None = None

    def begin(self, messages: Sequence[Message]) -> None:
        """Start to watch, after the inbox rows of these messages were inserted and before their handler."""
        self._messages = messages
        self._row = self._database.last_inbox_row

    def end(self) -> None:
        """Stop watching before the intended commit, which may succeed although it raises an error."""
        self._row = None

    def __exit__(self, _kind: object, error: BaseException | None, _traceback: object) -> None:
        __traceback_hide__ = True
        if error is None or self._row is None:
            return
        if self._take_back(self._row) and not is_interrupt(error):
            raise PartlyCommitted(frozenset(message.id for message in self._messages))

    def _take_back(self, row: Mapping[str, object]) -> bool:
        """Delete the inbox rows if they were committed, and return whether they were."""
        database = self._database
        if database.is_in_transaction and not compat.will_roll_back(database.connection):
            return False  # A commit would have removed our savepoint in the caller's transaction.
        was_committed = False
        # If the database is down, the attempt's own error must decide what happens.
        with suppress(DatabaseError, UnknownTenant), database.after_failure():
            if database.connection.connection is None:
                with restoring_tenant():  # The tenant may have been a setting of the session.
                    pass
            was_committed = database.has_inbox_row(row)
            if was_committed:
                database.retrying(partial(unrecord, database, self._consumer, self._messages))
        return was_committed
