"""Take part in a project's transaction, even one that began with ``set_autocommit(False)``."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from typing import Any

from django.db import connections, transaction

from django_outbox.foundation.orm.databases import begin


def is_managed_by_hand(connection: Any) -> bool:
    """Return whether autocommit is off although no ``atomic()`` block is open, without connecting."""
    if connection.in_atomic_block:
        return False
    is_open = connection.connection is not None
    return not (connection.autocommit if is_open else connection.settings_dict["AUTOCOMMIT"])


def atomic(connection: Any) -> AbstractContextManager[object]:
    """Return ``transaction.atomic()``, whose end never commits a transaction that is managed by hand."""
    if is_managed_by_hand(connection):
        begin(connection)
    block: AbstractContextManager[object] = transaction.atomic(connection.alias)
    return block


def joined(connection: Any) -> AbstractContextManager[object]:
    """Return a context manager in which a transaction that is managed by hand is an ``atomic()`` block."""
    return atomic(connection) if is_managed_by_hand(connection) else nullcontext()


def on_commit(callback: Callable[[], object], using: str, *, robust: bool = False) -> None:
    """Do what ``transaction.on_commit()`` does, but also in a transaction that is managed by hand.

    Django refuses a callback there unless an ``atomic()`` block is open. It then calls it when
    autocommit is turned on again after a commit.
    """
    if is_managed_by_hand(connections[using]):
        with transaction.atomic(using, savepoint=False):
            transaction.on_commit(callback, using=using, robust=robust)
    else:
        transaction.on_commit(callback, using=using, robust=robust)


def outside_transactions[View: Callable[..., Any]](view: View) -> View:
    """Exempt the view from ``ATOMIC_REQUESTS`` on every database."""
    for alias in connections:
        view = transaction.non_atomic_requests(alias)(view)
    return view
