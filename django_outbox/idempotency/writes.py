"""Notice whether a part of a request has written, and count attempts again after its rollback.

A failed request must still count for a throttle in the database cache, and for the receivers of
``user_login_failed``. Otherwise a client could guess passwords or vouchers without limit.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from typing import Any

from django.conf import settings
from django.contrib.auth.signals import user_login_failed
from django.core.cache import caches
from django.core.cache.backends.db import DatabaseCache
from django.db import Error as DatabaseError
from django.db import connections, transaction

from django_outbox.databases import compat
from django_outbox.databases.statements import written_tables

_Statement = tuple[str, Any]


class Writes:
    """What a request writes through this thread's connection to one database."""

    def __init__(self, alias: str) -> None:
        self.changes: set[tuple[str, ...]] = set()
        """The savepoints that were open during each write, except for those to the cache."""
        self.counts: list[Callable[[], object]] = []
        """For each count of an attempt, a function that repeats it."""
        self._script: list[_Statement] | None = None
        self._connection = connections[alias]
        self._cache_tables = [
            self._connection.ops.quote_name(str(options["LOCATION"]))
            for name, options in settings.CACHES.items()
            if isinstance(caches[name], DatabaseCache)
        ]

    @contextmanager
    def noticed(self) -> Iterator[None]:
        """Fill ``changes`` and ``counts`` while the block runs."""
        user_login_failed.connect(self._notice_failed_login, weak=False)
        try:
            with self._connection.execute_wrapper(self._notice_statement):
                yield
        finally:
            user_login_failed.disconnect(self._notice_failed_login)

    def begin_script(self) -> None:
        """Record every statement from now on, including one that only sets a role or a schema."""
        self._script = []

    def end_script(self) -> None:
        """Treat the recorded statements as one count, if they have written."""
        if self._script and self.changes:
            self.counts.append(partial(self._run_again, self._script))
        self._script = None

    def _notice_statement(
        self, execute: Callable[..., Any], sql: Any, params: Any, many: bool, context: Any
    ) -> Any:
        __traceback_hide__ = True  # The parameters may be personal data.
        result = execute(sql, params, many, context)
        text = str(sql)
        cursor = context["cursor"]
        may_have_rows = cursor.rowcount or cursor.description  # SQLite counts returned rows later.
        savepoints = compat.savepoints(self._connection)
        if any(table in text for table in self._cache_tables):
            if not many and list(written_tables(text, None)):
                self.counts.append(partial(self._run_again, [(sql, params)]))
            return result
        if self._script is not None and not many:
            self._script.append((sql, params))
        if text.startswith("ROLLBACK TO"):
            undone = text.split()[-1].strip('"`')
            self.changes = {each for each in self.changes if undone not in each}
        elif may_have_rows and savepoints not in self.changes and list(written_tables(text, None)):
            self.changes.add(savepoints)
        return result

    def _run_again(self, statements: list[_Statement]) -> None:
        __traceback_hide__ = True
        # An error, such as a conflict with another request's count, must not replace the response.
        with (
            suppress(DatabaseError),
            transaction.atomic(using=self._connection.alias),
            self._connection.cursor() as cursor,
        ):
            for sql, params in statements:
                cursor.execute(sql, params)

    def _notice_failed_login(self, signal: Any, **arguments: Any) -> None:
        # This receiver comes last. If nothing has been written, the others count elsewhere.
        is_own = connections[self._connection.alias] is self._connection
        if is_own and self.changes and self._script is None:
            self.counts.append(partial(signal.send_robust, **arguments))
