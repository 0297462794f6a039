"""Prepare the connections of all threads, including those that are already open.

Django lists only the calling thread's connections, so each one is noted when it opens. That costs a
process nothing until it asks for a preparation.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final
from weakref import WeakValueDictionary

from django.db.backends.base.base import BaseDatabaseWrapper

from django_outbox.databases import compat

_opened: Final[WeakValueDictionary[int, BaseDatabaseWrapper]] = WeakValueDictionary()
_preparations: Final[list[Callable[[BaseDatabaseWrapper], None]]] = []


def note_connection(connection: BaseDatabaseWrapper, **kwargs: Any) -> None:
    """Note the connection, and prepare it. This receives ``connection_created``."""
    _opened[id(connection)] = connection
    for prepare in _preparations:
        prepare(connection)


def prepare_all(prepare: Callable[[BaseDatabaseWrapper], None]) -> None:
    """Call ``prepare`` for every connection now, and whenever one opens."""
    if prepare in _preparations:
        return
    _preparations.append(prepare)
    for reference in _opened.valuerefs():  # This is a copy, so other threads may connect meanwhile.
        if connection := reference():
            prepare(connection)


def wrap(connection: BaseDatabaseWrapper, wrapper: Callable[..., Any]) -> None:
    """Give the connection the execute wrapper, unless it has it."""
    wrappers = compat.execute_wrappers(connection)
    if wrapper not in wrappers:
        # It goes first, because Django's execute_wrapper() removes the last one when it ends.
        wrappers.insert(0, wrapper)
