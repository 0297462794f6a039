"""The transaction of an idempotent view. It rolls back the view's work, and nothing before it.

REST framework and django-ninja run their checks inside the decorator. They share its transaction, so a
lock or a role that they take lasts for the view. A savepoint begins when they end, so that a throttle or
a counter of failed logins keeps its count although the view fails.

If the project's own code has written before the checks, there is no savepoint, because each retry would
repeat that write. The checks' statements are then run again after a rollback.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import cached_property
from http import HTTPStatus
from typing import Any

from django.db import connections, transaction
from django.http import HttpRequest
from django.http.response import HttpResponseBase

from django_outbox.databases import compat, database_for
from django_outbox.databases.features import has_one_writer
from django_outbox.databases.guarding import refusing_commits
from django_outbox.exceptions import EffectUndone, TransactionMisused
from django_outbox.foundation.logs.safety import get_logger
from django_outbox.idempotency import frameworks
from django_outbox.idempotency.writes import Writes
from django_outbox.models import StoredResponse

logger = get_logger("django_outbox.consumers")

_COMMITTED_EARLY = (
    "A statement in a view with @idempotent_request has committed its transaction early, so a part of"
    " the request may have taken effect, and a retry repeats it. On MySQL and MariaDB, a procedure or"
    " a prepared statement can do that. Remove that statement from the view."
)


def _would_commit(keyword: str) -> TransactionMisused:
    return TransactionMisused(
        f"{keyword} was refused, because it would commit a part of a view with @idempotent_request, and"
        " a retry would repeat that part. Replace it, for example TRUNCATE with DELETE, or run it with"
        " transaction.on_commit()."
    )


class ViewTransaction:
    """The transaction of one request on one database."""

    def __init__(
        self,
        request: HttpRequest,
        alias: str,
        *,
        has_checks: bool,
        before_view: Callable[[Any], None] = lambda request: None,
    ) -> None:
        """Prepare the transaction.

        ``has_checks`` says that a framework's checks run before the view. ``before_view`` is called
        with the request that has passed them.
        """
        self.alias = alias
        #: Whether the framework's checks have refused the request, so that the view has not run.
        self.is_refused = False
        self._request = request
        self._has_checks = has_checks
        self._before_view = before_view
        self._connection = connections[alias]
        self._database = database_for(alias)
        self._watch = frameworks.watch(request)
        self._writes = Writes(alias)
        self._savepoint = ExitStack()
        self._has_savepoint = False
        self._has_written_early = False
        self._counts_of_checks = 0
        self._earlier_callbacks = 0
        self._depth = 0
        self._effect: str | None = None

    @contextmanager
    def opened(self) -> Iterator[None]:
        """Run the block in the transaction. An exception rolls back the view's work."""
        is_view_kept = False
        kept_counts = 0
        try:
            with ExitStack() as whole:
                whole.enter_context(transaction.atomic(using=self.alias))
                try:
                    with self._savepoint, self._running():
                        yield
                        is_view_kept = not self.is_broken()
                        transaction.set_rollback(not is_view_kept, using=self.alias)
                        if self._has_savepoint:
                            compat.skip_release(self._connection)
                finally:
                    if self._has_savepoint and not self.is_broken():
                        kept_counts = self._counts_of_checks
                        whole.close()  # Commit what came before the savepoint, in any case.
        finally:
            if not is_view_kept:
                for count in self._writes.counts[kept_counts:]:
                    count()

    @contextmanager
    def _running(self) -> Iterator[None]:
        if has_one_writer(self._connection):
            # SQLite waits for its write lock only if the transaction has not read yet.
            StoredResponse.objects.using(self.alias).filter(pk=0).update(method="")
        self._depth = compat.transaction_depth(self._connection) or 0
        self._effect = self._database.begin_effect()
        self._earlier_callbacks = compat.commit_callbacks(self._connection)
        if self._has_checks:
            self._watch.waiting[self.alias] = self
        else:
            self._before_view(self._request)
        try:
            with self._writes.noticed(), refusing_commits(self._connection, _would_commit):
                yield
        except Exception:
            self._refuse_early_commit()
            raise
        finally:
            if self._has_checks:
                self._watch.waiting.pop(self.alias, None)

    def begin_checks(self) -> None:
        """Note whether the project's code has written so far."""
        self._has_written_early = bool(self._writes.changes)
        self._writes.changes.clear()
        if self._has_written_early:
            self._writes.begin_script()

    def end_checks(self) -> None:
        """Put the work that has been done so far beyond the reach of the view's rollback."""
        self._writes.end_script()
        if connections[self.alias] is not self._connection or self.is_broken():
            return  # This is another thread, or nothing is left to keep.
        if not self._has_written_early:
            self.is_refused = True  # Until the view begins.
            self._counts_of_checks = len(self._writes.counts)
            # The project may have put atomic() between the decorator and the framework.
            with compat.outside_atomic_blocks(self._connection, self._depth):
                self._savepoint.enter_context(transaction.atomic(using=self.alias))
                self._has_savepoint = True
                self._effect = self._database.begin_effect()
        self._writes.changes.clear()
        self._earlier_callbacks = compat.commit_callbacks(self._connection)

    def pass_checks(self) -> None:
        """Note that whatever is written from now on is the view's work."""
        self.is_refused = False

    def begin_view(self, request: Any) -> None:
        """Call ``before_view``, unless the framework has moved to another thread."""
        if connections[self.alias] is self._connection:
            self._before_view(request)

    def has_written(self) -> bool:
        """Return whether the view has made changes that can be committed."""
        return bool(self._writes.changes) and not self._is_undone_by_server

    def end_without_writes(self) -> None:
        """Undo any write that cannot be seen, such as one in an SQL function, unless callbacks would be lost."""
        has_callbacks = compat.commit_callbacks(self._connection) > self._earlier_callbacks
        if not has_callbacks or self._is_undone_by_server:
            transaction.set_rollback(True, using=self.alias)

    @cached_property
    def _is_undone_by_server(self) -> bool:
        """Whether MySQL has rolled the view's work back, in a deadlock that the view has caught."""
        if not compat.had_errors(self._connection):
            return False
        try:
            self._database.refuse_undone(self._effect)
        except EffectUndone:
            return True
        return False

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
        # REST framework's own mark covers a view whose methods could not be wrapped.
        has_raised = has_raised or getattr(response, "exception", None) is True
        return (has_raised and not self.is_refused) or status >= HTTPStatus.INTERNAL_SERVER_ERROR

    def is_broken(self) -> bool:
        """Return whether the transaction is known to end with a rollback. This makes no query."""
        try:
            self._database.refuse_undone(None)
        except EffectUndone:
            return True
        return False


def _status(response: Any) -> int:
    # Without a key, the view may leave it to its framework to build the response.
    return response.status_code if isinstance(response, HttpResponseBase) else HTTPStatus.OK
