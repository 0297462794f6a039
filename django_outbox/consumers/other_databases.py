"""Keep a handler's messages in its transaction, and warn if it writes to another database or in another thread."""

from __future__ import annotations

import re
import threading
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from contextvars import ContextVar
from typing import Any, Final

from django.db import connections
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.backends.signals import connection_created

from django_outbox.conf import outbox_settings
from django_outbox.consumers.history.recorder import task_in
from django_outbox.context import uncommitted_consumer
from django_outbox.databases import Choice, chosen, compat, outbox_alias, set_to
from django_outbox.foundation.logs.safety import get_logger
from django_outbox.messages import Message
from django_outbox.runtime.limits import running_in

logger = get_logger("django_outbox.consumers")

_UNCHANGED: Final = nullcontext()
#: A statement that changes a table, unless the table belongs to this package.
_WRITE: Final = re.compile(
    r"\s*(INSERT|UPDATE|DELETE|MERGE|REPLACE)\b(?![\w\s]{0,24}[\"`]?django_outbox_)", re.IGNORECASE
)
#: The consumers or tasks that this process has warned about, each with the other database, or
#: with "" for another thread.
_warned: set[tuple[str, str]] = set()


def in_database(alias: str, consumer: str, message: Message) -> AbstractContextManager[None]:
    """Return the block around a handler whose transaction is in the database ``alias``."""
    if len(connections.settings) == 1:
        return _UNCHANGED
    return _in_database(alias, task_in(message) or consumer)


@contextmanager
def _in_database(alias: str, handler: str) -> Iterator[None]:
    watch = _Watch(alias, handler)
    with set_to(_watch, watch), set_to(chosen, None):
        if alias in outbox_settings().databases and alias != outbox_alias():
            chosen.set(Choice(alias, is_named=False))
        try:
            for connection in connections.all(initialized_only=True):
                watch.add(connection)
            yield
        finally:
            watch.close()


class _Watch:
    """An execute wrapper for the connections to the other databases."""

    def __init__(self, inbox: str, handler: str) -> None:
        self._inbox = inbox
        self._handler = handler
        self._watched: list[list[Any]] = []

    def add(self, connection: BaseDatabaseWrapper) -> None:
        wrappers = compat.execute_wrappers(connection)
        if connection.alias != self._inbox and self not in wrappers:
            # It goes first, because Django's execute_wrapper() removes the last one when it ends.
            wrappers.insert(0, self)
            self._watched.append(wrappers)

    def close(self) -> None:
        while self._watched:
            self._watched.pop().remove(self)

    def __call__(
        self, execute: Callable[..., Any], sql: Any, params: Any, many: bool, context: Any
    ) -> Any:
        __traceback_hide__ = True
        alias = context["connection"].alias
        key = (self._handler, alias)
        is_running = _watch.get() is self  # A nested handler has its own inbox.
        if is_running and key not in _warned and isinstance(sql, str) and _WRITE.match(sql):
            _warned.add(key)
            logger.warning(
                "%s writes to the database %r, but its inbox is in %r, so a retry repeats that write."
                " Give the consumer database=%r, enqueue the task in that database, or make the write"
                " idempotent.",
                self._handler,
                alias,
                self._inbox,
                alias,
                extra={"event": "write_beside_inbox", "consumer": self._handler, "database": alias},
            )
        return execute(sql, params, many, context)


_watch: ContextVar[_Watch | None] = ContextVar("django_outbox_watch", default=None)


def _watch_new(connection: BaseDatabaseWrapper, **kwargs: Any) -> None:
    if watch := _watch.get():
        watch.add(connection)
    # Code under asyncio.run() queries in a thread that gets the handler's context, and keeps its connection.
    if uncommitted_consumer.get() and running_in(threading.get_ident()) is None:
        wrappers = compat.execute_wrappers(connection)
        if _watch_other_thread not in wrappers:
            wrappers.insert(0, _watch_other_thread)


def _watch_other_thread(
    execute: Callable[..., Any], sql: Any, params: Any, many: bool, context: Any
) -> Any:
    __traceback_hide__ = True
    handler = uncommitted_consumer.get()
    is_new = handler and (handler, "") not in _warned
    is_beside = is_new and running_in(threading.get_ident()) is None
    if is_beside and isinstance(sql, str) and _WRITE.match(sql):
        _warned.add((handler, ""))
        alias = context["connection"].alias
        logger.warning(
            "%s writes to the database %r in another thread, so a retry repeats that write. Call async"
            " code with async_to_sync() instead of asyncio.run(), or make the write idempotent.",
            handler,
            alias,
            extra={"event": "write_beside_inbox", "consumer": handler, "database": alias},
        )
    return execute(sql, params, many, context)


connection_created.connect(_watch_new)
