"""Store the call of a durable task in the outbox, in place of sending it."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext
from contextvars import copy_context
from dataclasses import dataclass, field
from functools import partial
from typing import Any, TypeVar

from django.db import Error as DatabaseError
from django.db import connections

from django_outbox.brokers.celery import state
from django_outbox.brokers.celery.calls.bypass import Bypass, reason_to_bypass, report_bypass
from django_outbox.brokers.celery.calls.keys import KEY_OPTION
from django_outbox.brokers.celery.calls.origin import note_origin
from django_outbox.brokers.celery.calls.storing import Captured, NewCall, capture, new_call
from django_outbox.brokers.celery.durable.matching import is_durable, is_selected
from django_outbox.brokers.celery.durable.queues import queue_of_call, urgency_of
from django_outbox.brokers.celery.durable.results import note_uncommitted
from django_outbox.brokers.celery.durable.run import NextCall, current_run
from django_outbox.brokers.celery.durable.waking import is_offered_at_once
from django_outbox.conf import outbox_settings
from django_outbox.consumers.failures import has_keyring
from django_outbox.databases import Database, database_for, outbox_alias
from django_outbox.databases.errors import lost_connection
from django_outbox.deliveries.fan_out import OFFERED
from django_outbox.encryption.tenancy import configured
from django_outbox.exceptions import MessageTooLarge
from django_outbox.logs.safety import get_logger
from django_outbox.messages.routing import Kind
from django_outbox.producer.placement import runs_commit_hooks

logger = get_logger("django_outbox.contrib.celery")

T = TypeVar("T")

#: The tasks that this process has named for being called after a commit.
_called_late: set[str] = set()


@dataclass(frozen=True, slots=True)
class Outgoing:
    """The arguments of Celery's ``send_task_message()``, and that function itself."""

    app: Any
    send: Callable[..., Any]
    producer: Any
    name: str
    message: Any = field(repr=False)
    options: Mapping[str, Any] = field(repr=False)

    def bypass(self, reason: Bypass) -> None:
        """Send the message to the broker, as Celery would have."""
        report_bypass(self.name, reason)
        options = {name: value for name, value in self.options.items() if name != KEY_OPTION}
        self.send(self.producer, self.name, self.message, **options)


def store_if_durable(*arguments: Any) -> bool:
    """Take care of a call and return True, or return False if its task is not durable.

    :param arguments: The fields of an ``Outgoing``.
    :raises MessageTooLarge: The call exceeds ``MAX_MESSAGE_BYTES``. Nothing is stored.
    """
    outgoing, run = Outgoing(*arguments), current_run.get()
    if run is None and not is_selected(outgoing.name):
        return False
    with run.unguarded() if run else nullcontext():
        return outside_event_loop(partial(_store_if_durable, outgoing))


def _store_if_durable(outgoing: Outgoing) -> bool:
    __traceback_hide__ = True
    app, name, message = outgoing.app, outgoing.name, outgoing.message
    run = current_run.get()
    is_retry = run is not None and run.is_retried_by(name, message)
    if not is_retry and not is_durable(app, name):
        return False
    is_held = run is not None and (is_retry or run.holds_calls)
    keyed = outgoing.options.get(KEY_OPTION)
    reason = None
    if not is_held:
        reason = reason_to_bypass(app, name, has_key=keyed is not None, is_durable=True)
    note_origin(name, message.headers, is_stored=reason is None)
    if reason:
        outgoing.bypass(reason)
        return True
    options = {key: value for key, value in outgoing.options.items() if key != KEY_OPTION}
    call = capture(outgoing.send, outgoing.producer, name, message, options)
    new = _row_of(outgoing, call, is_sequel=is_retry or bool(run and run.has_ended))
    if isinstance(new, Bypass):
        outgoing.bypass(new)
    elif run is not None and is_held and keyed is None:
        run.hold(NextCall(call, new), is_retry=is_retry)
    else:
        _write(outgoing, new)
    return True


def _row_of(outgoing: Outgoing, call: Captured, *, is_sequel: bool) -> NewCall | Bypass:
    """Return the call's outbox row, or the reason why it has none.

    A retry or a next step ``is_sequel``. Refusing it for its size would fail a task that has finished.
    """
    __traceback_hide__ = True
    queue, settings = queue_of_call(outgoing.app, call), outbox_settings()
    if queue is None:
        return Bypass.NO_SINGLE_QUEUE
    priority = urgency_of(call, outgoing.producer.connection)
    fields = {"task": call.task, "queue_name": queue, "priority": priority}
    fields[OFFERED] = is_offered_at_once(outgoing.app, call, has_key=KEY_OPTION in outgoing.options)
    keyed, is_encrypted = outgoing.options.get(KEY_OPTION), settings.celery.seal or has_keyring()
    new = new_call(call, Kind.DURABLE_TASK, fields, keyed, is_encrypted=is_encrypted)
    if new.row.size <= settings.max_message_bytes:
        return new
    if is_sequel or state.is_resending():
        return Bypass.TOO_LARGE
    raise MessageTooLarge(new.row.topic, new.row.size, settings.max_message_bytes)


def _write(outgoing: Outgoing, new: NewCall) -> None:
    """Insert the row in the caller's transaction, or else in a new one."""
    __traceback_hide__ = True
    database = database_for(outbox_alias())
    if database.is_in_transaction:
        new.write(database)
        note_uncommitted(database, new.row.correlation_id)
        return
    _name_if_called_late(outgoing.name)
    # A connection that was open may have ended while it was idle, so a new one gets a chance too.
    was_open = database.connection.connection is not None
    if not _commit(database, new) and not (was_open and _commit(database, new)):
        outgoing.bypass(Bypass.DATABASE_DOWN)
    elif not was_open and state.is_worker_or_beat() and outgoing.app.current_worker_task is None:
        database.connection.close()  # Nothing else would, and the pool forks from this process.


def _commit(database: Database, new: NewCall) -> bool:
    """Write the row in its own transaction. Return False if the database is unreachable."""
    __traceback_hide__ = True
    is_written = False
    try:
        with database.atomic():
            new.write(database)
            is_written = True
    except DatabaseError as error:
        if is_written or not lost_connection(error):  # A failed commit may have succeeded.
            raise
        database.connection.close()
    return is_written


def _name_if_called_late(task: str) -> None:
    if task not in _called_late and runs_commit_hooks():
        _called_late.add(task)
        logger.warning(
            "The durable task %r is called from an on_commit callback, so a crash just after the commit"
            " loses the call. Call it inside the transaction instead. If its task class defers the call"
            " with on_commit(), remove that from the class. This is logged once per process.",
            task,
            extra={"event": "task_called_late", "task": task},
        )


def _is_async() -> bool:
    try:
        asyncio.get_running_loop()
    except RuntimeError:
        return False
    return not os.environ.get("DJANGO_ALLOW_ASYNC_UNSAFE")


def outside_event_loop(work: Callable[[], T]) -> T:
    """Return ``work()``. Async code may call Celery but not the database, so it waits for a thread."""
    if not _is_async():
        return work()
    hook = configured()
    tenant = None if hook is None else hook.current()

    def in_thread() -> T:
        try:
            with nullcontext() if hook is None else hook.activate(tenant):
                return work()
        finally:
            connections.close_all()

    with ThreadPoolExecutor(1, "outbox call") as thread:
        return thread.submit(copy_context().run, in_thread).result()
