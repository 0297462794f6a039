"""Notice that a handler has committed its transaction early, and take its inbox rows back.

MySQL and MariaDB commit at statements such as TRUNCATE, and an SQL script can contain a COMMIT. That saves
the inbox rows, so the retry of an attempt that then fails would be skipped as a duplicate.

Only a row that this attempt has inserted, and that has survived the rollback, proves such a commit. A missing
savepoint also follows a caught deadlock, after which another worker may have recorded the same message.

A process that is killed after the commit cannot take anything back. So the usual statements are also logged,
before they are sent.
"""

from __future__ import annotations

import shlex
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Any

from django.db import Error as DatabaseError

from django_outbox.consumers.history.recorder import task_in
from django_outbox.consumers.inbox import unrecord
from django_outbox.consumers.registry import Consumer
from django_outbox.databases import Database, compat
from django_outbox.exceptions import PartlyCommitted, is_interrupt
from django_outbox.foundation.logs.safety import get_logger
from django_outbox.messages import Message
from django_outbox.tenants import UnknownTenant, restoring_tenant

logger = get_logger("django_outbox.consumers")


class RefusingEarlyCommit:
    """Surrounds a handler's transaction, and replaces its error with ``PartlyCommitted`` after such a commit.

    It makes no query unless the block raises.
    """

    __slots__ = ("_consumer", "_database", "_messages", "_row", "_wrappers")

    def __init__(self, database: Database, consumer: Consumer) -> None:
        self._database = database
        self._consumer = consumer

    def __enter__(self) -> None:
        self._row: Mapping[str, object] | None = None
        self._wrappers: list[Any] = []

    def begin(self, messages: Sequence[Message]) -> None:
        """Start to watch, after the inbox rows of these messages were inserted and before their handler."""
        self._messages = messages
        self._row = self._database.last_inbox_row
        if self._database.committing_statement:
            self._wrappers = compat.execute_wrappers(self._database.connection)
            # It goes first, because Django's execute_wrapper() removes the last one when it ends.
            self._wrappers.insert(0, self._announce)

    def _announce(
        self, execute: Callable[..., Any], sql: Any, params: Any, many: bool, context: Any
    ) -> Any:
        """Log a statement that commits, and then run it. This is an execute wrapper."""
        __traceback_hide__ = True
        pattern = self._database.committing_statement
        if pattern and isinstance(sql, str) and (found := pattern.match(sql)):
            self._log(found[1].upper())
        return execute(sql, params, many, context)

    def _log(self, keyword: str) -> None:
        name = self._consumer.name
        first = self._messages[0]
        replay = ["outbox_replay", "--consumer", name, "--force"]
        for message in self._messages:
            replay += ["--id", str(message.id)]
        logger.error(
            "%s runs %s, which commits its transaction early. Remove that statement. If the process is"
            " killed now, the unfinished work counts as handled. To run it again, including the part"
            " that was saved: manage.py %s",
            task_in(first) or name,
            keyword,
            shlex.join(replay),
            extra={"event": "handler_commits_early", "consumer": name, "message_id": str(first.id)},
        )

    def end(self) -> None:
        """Stop watching before the intended commit, which may succeed although it raises an error."""
        self._row = None
        self._stop_announcing()

    def _stop_announcing(self) -> None:
        if self._announce in self._wrappers:
            self._wrappers.remove(self._announce)

    def __exit__(self, _kind: object, error: BaseException | None, _traceback: object) -> None:
        __traceback_hide__ = True
        self._stop_announcing()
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
