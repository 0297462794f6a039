"""Use the database for a caller that cannot: async code, or code whose transaction has failed.

The caller waits for a background job. All callers of the process share one connection.
"""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import Future, wait
from contextvars import copy_context
from functools import partial
from typing import Final

from django.db import Error as DatabaseError
from django.db import connections

from django_outbox.databases import database_for, outbox_alias
from django_outbox.databases.connection_cache import in_background, shared_connection
from django_outbox.databases.event_loops import is_async
from django_outbox.databases.features import uses_sql
from django_outbox.foundation.background.agenda import Track, agenda
from django_outbox.foundation.orm.tenancy import same_tenant

_TRACK: Final = Track("calls", is_urgent=True)
#: The seconds for which a caller waits. Behind PgBouncer, the callers themselves may hold all connections.
_PATIENCE: Final = 10.0


class SideConnectionBusy(DatabaseError):
    """The caller has stopped waiting for the side connection. Its work may still run."""


def cannot_connect() -> bool:
    """Return whether the caller is async, or would have to take a connection from Django's pool.

    An executor's thread would never give that back, and the requests that wait for it may hold them all.
    While the database is down, the pool also makes each caller wait for its timeout.
    """
    if is_async():
        return True
    database = database_for(outbox_alias())
    own = database.connection
    needs_pool = own.connection is None and own.settings_dict["OPTIONS"].get("pool")
    return bool(needs_pool) and not database.is_in_transaction


def outside_event_loop[T](work: Callable[[], T]) -> T:
    """Return ``work()``, which runs on the side connection if the caller is async."""
    return on_side_connection(work) if is_async() else work()


def on_usable_connection[T](read: Callable[[], T]) -> T:
    """Return ``read()``, which runs on the side connection if the caller's own accepts no query."""
    if cannot_connect() or database_for(outbox_alias()).must_roll_back:
        return on_side_connection(read)
    return read()


def on_side_connection[T](work: Callable[[], T], may_leave: Callable[[], bool] = lambda: True) -> T:
    """Return ``work()``, which runs in the caller's context and tenant, but outside its transaction.

    :raises SideConnectionBusy: That takes too long, and ``may_leave()`` returns True.
    """
    __traceback_hide__ = True
    in_same_tenant = same_tenant()
    original, answer = connections[outbox_alias()], Future[T]()

    def job() -> None:
        try:
            with in_background():
                if uses_sql(original):  # MongoDB's client has its own pool.
                    connections[original.alias] = type(original)(
                        original.settings_dict, original.alias
                    )
                # The work may wait for a lock, which must not delay a worker's claims.
                with shared_connection(original.alias, group="calls"), in_same_tenant():
                    result = work()
            answer.set_result(result)
        except BaseException as error:  # It is raised in the caller.
            answer.set_exception(error)

    agenda.plan(partial(copy_context().run, job), track=_TRACK)
    if not wait([answer], _PATIENCE).done and may_leave():
        raise SideConnectionBusy
    return answer.result()
