"""Register commit callbacks in a project's transaction, however the project manages it."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import nullcontext

from django.db import connections, transaction

from django_outbox.databases import compat


def on_commit(callback: Callable[[], object], using: str, *, robust: bool = False) -> None:
    """Do what ``transaction.on_commit()`` does, but also after ``set_autocommit(False)``.

    Django refuses a callback there unless an ``atomic()`` block is open. It then calls it when
    autocommit is turned on again after a commit.
    """
    is_manual = compat.is_managed_by_hand(connections[using])
    with transaction.atomic(using, savepoint=False) if is_manual else nullcontext():
        transaction.on_commit(callback, using=using, robust=robust)
