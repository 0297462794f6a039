"""The hooks through which other parts and apps add their tables to pruning."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from django.db.models import QuerySet

expired_rows: dict[str, Callable[[str], QuerySet[Any] | None]] = {}


def register_expired(name: str, expired: Callable[[str], QuerySet[Any] | None]) -> None:
    """Make pruning delete the rows of another table. Call this in an app's ``ready()``.

    :param name: The name under which ``Pruned.others`` and the command's output count the rows.
    :param expired: A function that takes the alias of the outbox's database. It returns a queryset
        of the rows to delete, ordered by indexed columns, or None to delete nothing.
    """
    expired_rows[name] = expired
