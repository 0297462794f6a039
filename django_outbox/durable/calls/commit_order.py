"""Keep Celery's meaning of ``delay_on_commit()``, although its call is stored before the commit.

Celery makes the call in an ``on_commit`` callback. So it reads the arguments only then, and the task
cannot start before the earlier callbacks have ended. If either can matter, the row is held back for a
lease, and a callback in the same position releases it. After a crash, or if an earlier callback raises,
the call runs when the lease has ended.
"""

from __future__ import annotations

import base64
import json
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from datetime import date
from decimal import Decimal
from functools import partial
from itertools import batched
from types import NoneType
from typing import Any, Final, Protocol
from uuid import UUID

from kombu import compression, serialization
from kombu.exceptions import KombuError

from django_outbox.brokers.celery.log import logger
from django_outbox.brokers.celery.state import calls_to_hold, is_for_commit
from django_outbox.causes import Cause
from django_outbox.conf import outbox_settings
from django_outbox.databases import Database, compat, database_for, lifecycle, outbox_alias, set_to
from django_outbox.databases.features import uses_sql
from django_outbox.databases.outboxes import outbox_in
from django_outbox.durable.calls.writing import has_transaction
from django_outbox.encryption.compat import is_in_test_case
from django_outbox.foundation.logs import class_name
from django_outbox.foundation.orm.tenancy import same_tenant
from django_outbox.models import OutboxMessage

_IMMUTABLE: Final = (int, str, NoneType, float, bytes, UUID, Decimal, date)
#: The number of rows that one statement names.
_CHUNK: Final = 100
_UNSERIALIZABLE: Final = "An argument was changed after the call, and could no longer be serialized"


class _Call(Protocol):
    """What this module needs of a ``Captured``."""

    message: dict[str, Any]
    source: tuple[Any, str | None]

    def stored_like(self, row: OutboxMessage) -> Any: ...


@contextmanager
def storing_for_commit(args: Any, kwargs: Any, *, is_callers: bool) -> Iterator[None]:
    """Surround the call that ``delay_on_commit()`` or ``apply_async_on_commit()`` makes.

    ``args`` and ``kwargs`` are the task's. ``is_callers`` says whether the caller has passed these
    containers, and so can change them too.
    """
    __traceback_hide__ = True
    values = [args, kwargs] if is_callers else [*args, *kwargs.values()]
    may_change = not all(map(_is_immutable, values))
    release = _register_release(database_for(outbox_alias()), may_change=may_change)
    written: list[tuple[OutboxMessage, _Call]] = []
    with set_to(is_for_commit, True), set_to(calls_to_hold, written if release else None):
        yield
    if release and written:
        # The calls of signal receivers come first.
        row, call = written[-1]
        body, serializer = call.source
        if isinstance(body, tuple):  # Celery replaces an empty container.
            own_args = body[0] if body[0] or args is None else args
            own_kwargs = body[1] if body[1] or kwargs is None else kwargs
            call.source = ((own_args, own_kwargs, *body[2:]), serializer)
        release.hold(row, call if may_change else None)


def _is_immutable(value: object) -> bool:
    if isinstance(value, tuple):
        return all(map(_is_immutable, value))
    return isinstance(value, _IMMUTABLE)


def _register_release(database: Database, *, may_change: bool) -> _Release | None:
    """Register the callback that precedes the call's wake-up, and return it if the call has to be held."""
    connection = database.connection
    if not (has_transaction(database) and compat.commits_at_block_end(connection)):
        return None
    # A TestCase never commits, and may count its callbacks.
    if is_in_test_case(database.alias) or not uses_sql(connection):
        return None
    release = _Release(database)
    for _, callback in compat.latest_commit_callbacks(connection):
        if isinstance(callback, _Release):
            if callback.outbox == release.outbox:
                release = callback
            release.is_needed = callback.is_needed
            break
        function = callback.func if isinstance(callback, partial) else callback
        # Our own callbacks do nothing that a task could need.
        if not str(getattr(function, "__module__", "")).startswith("django_outbox."):
            release.is_needed = True
            break
    release.is_needed |= may_change
    connection.on_commit(release)
    return release if release.is_needed else None


class _Release:
    """The ``on_commit`` callback that consecutive calls share. Its first run releases them all."""

    def __init__(self, database: Database) -> None:
        self.is_needed = False
        """Once one call is held, so are the next ones, which would otherwise overtake it."""
        self.outbox = outbox_in(database.alias)
        self._database = database
        self._in_callers_tenant = same_tenant()
        self._lease = outbox_settings().lease
        self._held: list[tuple[OutboxMessage, _Call | None]] = []

    def hold(self, row: OutboxMessage, call: _Call | None) -> None:
        """Hold back a row that has just been written. ``call`` is given if its arguments may change."""
        keeps_place = bool(row.aggregate_id) and row.available_at <= row.created_at
        lifecycle.hold(self._rows([row]), self._lease, keeps_place=keeps_place)
        self._held.append((row, call))

    def __call__(self) -> None:
        __traceback_hide__ = True
        held = self._held
        self._held = []
        if not held:
            return
        try:
            with self._in_callers_tenant():
                for row, call in held:
                    if call:
                        self._update_arguments(row, call)
                for some in batched((row for row, _ in held), _CHUNK, strict=False):
                    lifecycle.release_held(self._rows(some), self._lease)
                self._database.wake_relays()
        except Exception as error:  # The transaction has committed, so its caller must not fail.
            logger.warning(
                "The calls of delay_on_commit() could not be released after the commit (%s). They"
                " are stored, and run when LEASE has passed.",
                class_name(error),
                extra={"event": "wake_up_failed", "error": class_name(error)},
            )

    def _rows(self, rows: Iterable[OutboxMessage]) -> Any:
        # After the rollback of a savepoint, SQLite gives a row's id to the next row.
        ids = [row.message_id for row in rows]
        return OutboxMessage.objects.using(self._database.alias).filter(message_id__in=ids)

    def _update_arguments(self, row: OutboxMessage, call: _Call) -> None:
        """Store the present values of the call's arguments, if they have changed."""
        __traceback_hide__ = True
        try:
            body = _serialized_again(call)
        except KombuError, TypeError:
            lifecycle.mark_dead(self._rows([row]), _UNSERIALIZABLE, Cause.INVALID)
            return
        if body == call.message["body"]:
            return
        call.message["body"] = body
        stored = call.stored_like(row)
        own = self._rows([row])
        with self._database.atomic():
            for payload in own.select_for_update().values_list("payload", flat=True):
                # The envelope is copied from this instance.
                row.payload = {**payload, "call": stored}
                row.size = len(json.dumps(row.payload))
                own.update(payload=row.payload, size=row.size)


def _serialized_again(call: _Call) -> str:
    """Return the body that the call would have now, in the form of ``Captured.message``."""
    __traceback_hide__ = True
    body, serializer = call.source
    _, encoding, data = serialization.dumps(body, serializer)
    raw = data.encode(encoding) if isinstance(data, str) else data
    if method := call.message["headers"].get("compression"):
        raw, _ = compression.compress(raw, method)
    return base64.b64encode(raw).decode()
