"""Warn of a statement that locks rows by a blind index on MySQL or MariaDB while the index has several keys.

It looks for the tag of each key in turn. If it has to wait for a row, and the other transaction gives that row
a tag that was already passed, the statement matches nothing.
"""

from __future__ import annotations

from typing import Any

from django.db.models.sql import DeleteQuery, UpdateQuery

from django_outbox.encryption.conf import INDEX, keyring
from django_outbox.encryption.databases import misses_moved_entries
from django_outbox.encryption.guards.queries import label_of
from django_outbox.foundation.libraries.loggers import lasting_logger

logger = lasting_logger("django_outbox.encryption")

#: The fields that this process has warned about.
_warned: set[str] = set()


def warn_if_racy(field: Any, query: Any, connection: Any) -> None:
    """Log once for each field that such a statement can miss a row."""
    if not misses_moved_entries(connection) or field.seal_context in _warned:
        return
    locks = query.select_for_update or isinstance(query, UpdateQuery | DeleteQuery)
    if not locks or len(keyring(INDEX).active) == 1:
        return
    _warned.add(field.seal_context)
    logger.warning(
        "A statement locks or changes rows that it finds by %s. Until the rotation of the index key is"
        " complete, it can miss a row that another transaction is saving. Look up the primary key first,"
        " and filter by that.",
        label_of(field),
        extra={"event": "lookup_may_miss", "context": field.seal_context},
    )
