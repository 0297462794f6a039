"""Decide which durable calls are too large or too deep, and which may not bypass the outbox."""

from __future__ import annotations

import pickle
from collections.abc import Mapping
from contextlib import suppress
from functools import partial
from typing import Any, Final

from django.db import Error as DatabaseError

from django_outbox.brokers.celery import state
from django_outbox.conf import outbox_settings
from django_outbox.databases import database_for, outbox_alias
from django_outbox.databases.outboxes import outbox_in
from django_outbox.durable.calls.side_connection import on_usable_connection
from django_outbox.durable.calls.storing import ORDER_KEY, NewCall
from django_outbox.exceptions import InvalidPayload, MessageTooLarge
from django_outbox.producer.packed import ALWAYS_FITS, refuse_unstorable

#: PostgreSQL's ``jsonb`` holds 256 MiB.
_LARGEST_ROW: Final = 250 * 1024 * 1024
#: The levels of nesting that a worker needs for its own stack, and for what it puts around a call.
_SPARE_LEVELS: Final = 50
_CONTAINERS: Final = (dict, list, tuple)


def may_be_sequel(app: Any, *, is_in_stored_call: bool) -> bool:
    """Return whether Celery may be making this call by itself, so that nobody would handle a refusal.

    If a task came through the broker, its next steps cannot be told from the calls that it makes.
    """
    task = app.current_worker_task
    if task is None:
        return state.is_worker_or_beat() and not is_in_stored_call
    if state.is_resending() or task.name.startswith("celery."):
        return True
    return not is_in_stored_call and state.is_from_broker(task.request)


def refuse_too_deep(topic: str, message: Any) -> None:
    """Raise ``InvalidPayload`` if a worker could not pickle the call for its pool, which would stop it.

    The limit depends on Python's version, so this function tries an empty list of the same depth.
    """
    __traceback_hide__ = True
    depth = _depth_of([message.headers, message.body])
    if depth < _SPARE_LEVELS:
        return
    nested: list[Any] = []
    for _ in range(depth + _SPARE_LEVELS):
        nested = [nested]
    try:
        pickle.dumps(nested)
    except RecursionError:
        problem = "is nested too deeply for a Celery worker. Flatten its arguments."
        raise InvalidPayload(topic, "the call", problem) from None


def _depth_of(value: Any) -> int:
    """Return the levels of lists and dicts in the value. With pickle, they may contain themselves."""
    __traceback_hide__ = True
    depth = 0
    level = {id(value): value}
    seen: set[int] = set()
    while level:
        depth += 1
        seen.update(level)
        level = {
            id(member): member
            for each in level.values()
            for member in (each.values() if isinstance(each, dict) else each)
            if isinstance(member, _CONTAINERS) and id(member) not in seen
        }
    return depth


def fits_database(new: NewCall) -> bool:
    """Return whether the server would accept a row of this size."""
    __traceback_hide__ = True
    row = new.row
    if row.size > ALWAYS_FITS:
        database = database_for(outbox_alias())
        try:
            with suppress(DatabaseError):  # Writing the row deals with that.
                on_usable_connection(partial(refuse_unstorable, database, row.topic, row.payload))
        except MessageTooLarge:
            return False
    return row.size <= _LARGEST_ROW


def promises_of(task: Any, headers: Mapping[str, Any], *, has_key: bool) -> list[str]:
    """Return what the project has asked for that only a stored call has. ``task`` is None if unknown."""
    asked = {
        "atomic=True": getattr(task, "atomic", None) is True,
        "its key": has_key,
        "its order": headers.get(ORDER_KEY) is not None,
        "max_concurrency": getattr(task, "max_concurrency", None),
        "max_rate": getattr(task, "max_rate", None),
        "OUTBOX['CELERY']['SEAL']": outbox_settings().celery.seal,
    }
    return [name for name, is_asked in asked.items() if is_asked]


def would_lose_tenant(headers: Mapping[str, Any]) -> bool:
    """Return whether only its place in a tenant's own outbox would make the call run in that tenant."""
    # tenant-schemas-celery adds this header.
    return "_schema_name" not in headers and outbox_in(outbox_alias()).tenant is not None
