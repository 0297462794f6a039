"""The transaction of an idempotent view. It rolls back the view's work, and nothing before it.

REST framework and django-ninja run their checks inside the decorator. A throttle or a counter of
failed logins must keep its count although the view fails, so the checks' work is separated from the
view's when the checks end. Normally it is committed then, because other requests must see the count
and must not wait for its row. If the checks need the view's transaction, a savepoint separates the two.

If the project's own code has written before the checks, nothing is separated, because each retry would
repeat that write.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, nullcontext
from functools import cache
from http import HTTPStatus
from typing import Any

from django.db import connections, transaction
from django.http import HttpRequest
from django.http.response import HttpResponseBase

from django_outbox.databases import compat, database_for
from django_outbox.exceptions import EffectUndone, TransactionMisused
from django_outbox.foundation.logs.safety import get_logger
from django_outbox.idempotency import frameworks

logger = get_logger("django_outbox.consumers")

_COMMITTED_EARLY = (
    "A statement in a view with @idempotent_request has committed its transaction early, so a part of"
    " the request may have taken effect, and a retry repeats it. On MySQL and MariaDB, TRUNCATE, LOCK"
    " TABLES, other DDL and some procedures do that. Remove that statement from the view."
)
#: Statements whose effect ends with the transaction. A permission may lock a row for the view, and
#: an authentication may choose the tenant for row-level security. A false match costs only the
#: early commit.
_LASTS_UNTIL_COMMIT = re.compile(
    r"\b(FOR\s+(NO\s+KEY\s+|KEY\s+)?(UPDATE|SHARE)|LOCK|SET\s+(LOCAL|CONSTRAINTS|TRANSACTION)"
    r"|set_config|pg_(try_)?advisory_xact_lock\w*)\b",
    re.IGNORECASE,
)
_CHANGES_NOTHING = re.compile(r"\W*(SELECT|SAVEPOINT|RELEASE|ROLLBACK|SET|SHOW)\b", re.IGNORECASE)


class ViewTransaction:
    """The transaction of one request on one database."""

    def __init__(
        self, request: HttpRequest, alias: str, *, has_checks: bool, is_atomic_request: bool
    ) -> None:
        """Prepare the transaction.

        ``has_checks`` says that a framework's checks run before the view. ``is_atomic_request`` says
        that the project expects one transaction for both, because of ``ATOMIC_REQUESTS``.
        """
        self.alias = alias
        #: Whether the framework's checks have refused the request, so that the view has not run.
        self.is_refused = False
        self._has_checks = has_checks
        self._stays_open = is_atomic_request
        self._watch = frameworks.watch(request)
        self._transaction = ExitStack()
        self._savepoint = ExitStack()
        self._has_savepoint = False
        self._has_view_written = False
        self._have_checks_written = False
        self._depth = 0
        self._effect: str | None = None

    @contextmanager
    def opened(self) -> Iterator[None]:
        """Run the block in the transaction. An exception rolls back the view's work."""
        self._connection = connections[self.alias]
        self._database = database_for(self.alias)
        with self._transaction:
            self._transaction.enter_context(transaction.atomic(using=self.alias))
            self._depth = compat.transaction_depth(self._connection) or 0
            self._effect = self._database.begin_effect()
            try:
                with (
                    self._savepoint,
                    self._awaiting_checks() if self._has_checks else nullcontext(),
                ):
                    try:
                        yield
                    except Exception:
                        self._refuse_early_commit()
                        raise
                    if self._has_savepoint:
                        compat.skip_release(self._connection)
            except BaseException:
                if self._has_savepoint:
                    self._transaction.close()  # Commit what came before the savepoint.
                raise

    def judge(self, response: Any, *, may_be_undone: bool = False) -> None:
        """Mark the view's work for rollback if the view has failed.

        A view has failed if its status is 500 or above, or if its framework has converted its
        exception into the response. Unless ``may_be_undone`` is true, raise ``EffectUndone`` if the
        view reports success although its changes cannot be committed.
        """
        if self.has_failed(response) or transaction.get_rollback(using=self.alias):
            self._refuse_early_commit()
        if self.has_failed(response):
            transaction.set_rollback(True, using=self.alias)
        elif _status(response) < HTTPStatus.BAD_REQUEST and not (may_be_undone or self.is_refused):
            self._refuse_early_commit()
            self._database.refuse_undone(self._effect)

    def _refuse_early_commit(self) -> None:
        """Raise ``TransactionMisused`` if a statement of the view has ended the transaction on MySQL.

        A deadlock removes the savepoint too, so this decides nothing after a database error.
        """
        connection = self._connection
        if self._effect is None or compat.had_errors(connection):
            return
        if compat.was_closed_in_transaction(connection):
            return
        effect = self._effect
        self._effect = None  # The check releases the savepoint.
        # With ATOMIC_REQUESTS, REST framework marks the transaction, which would refuse the check.
        is_marked = transaction.get_rollback(using=self.alias)
        transaction.set_rollback(False, using=self.alias)
        try:
            self._database.refuse_undone(effect)
        except EffectUndone:
            logger.error(_COMMITTED_EARLY, extra={"event": "view_partly_committed"})
            raise TransactionMisused(_COMMITTED_EARLY) from None
        finally:
            transaction.set_rollback(is_marked, using=self.alias)

    def has_failed(self, response: Any) -> bool:
        """Return whether the response means that the view's work must be rolled back."""
        status = _status(response)
        # Compare the status, because a response may be replaced on its way here, and because a view
        # may recover from the failure of another view that it has called.
        has_raised = any(each.status_code == status for each in self._watch.converted)
        return (has_raised and not self.is_refused) or status >= HTTPStatus.INTERNAL_SERVER_ERROR

    def is_broken(self) -> bool:
        """Return whether the transaction is known to end with a rollback. This makes no query."""
        try:
            self._database.refuse_undone(None)
        except EffectUndone:
            return True
        return False

    @contextmanager
    def _awaiting_checks(self) -> Iterator[None]:
        self._watch.after_checks[self.alias] = self._begin_view
        try:
            with self._connection.execute_wrapper(self._notice_statement):
                yield
        finally:
            self._watch.after_checks.pop(self.alias, None)

    def _notice_statement(self, execute: Callable[..., Any], sql: Any, *arguments: Any) -> Any:
        __traceback_hide__ = True  # The parameters may be personal data.
        if self.alias in self._watch.after_checks:
            if _LASTS_UNTIL_COMMIT.search(str(sql)):
                self._stays_open = True
            is_write = not _CHANGES_NOTHING.match(str(sql))
            if is_write and self._watch.have_checks_begun:
                self._have_checks_written = True
            elif is_write:
                self._has_view_written = True
        return execute(sql, *arguments)

    def _begin_view(self, *, is_refused: bool) -> None:
        """Put the work that has been done so far beyond the reach of the view's rollback."""
        if connections[self.alias] is not self._connection or self.is_broken():
            return  # This is another thread, or nothing is left to keep.
        if self._has_view_written:
            if self._have_checks_written:
                _warn_of_inseparable_work()
            return
        self.is_refused = is_refused
        has_inner_blocks = compat.transaction_depth(self._connection) != self._depth
        if self._stays_open or has_inner_blocks:
            # The project may have put atomic() between the decorator and the framework.
            with compat.outside_atomic_blocks(self._connection, self._depth):
                self._savepoint.enter_context(transaction.atomic(using=self.alias))
                self._has_savepoint = True
                self._effect = self._database.begin_effect()
            return
        try:
            self._transaction.close()
        finally:  # An on_commit() callback may have raised an exception.
            self._transaction.enter_context(transaction.atomic(using=self.alias))
            self._effect = self._database.begin_effect()


@cache  # Each process warns once.
def _warn_of_inseparable_work() -> None:
    logger.warning(
        "Code below @idempotent_request writes to the database before the framework's authentication and"
        " throttles. If the request fails, their counts are therefore rolled back too. Move that write"
        " into the view's handler, or above the decorator.",
        extra={"event": "view_writes_early"},
    )


def _status(response: Any) -> int:
    # Without a key, the view may leave it to its framework to build the response.
    return response.status_code if isinstance(response, HttpResponseBase) else HTTPStatus.OK
