"""Store the call of a durable task in the outbox, in place of sending it."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import nullcontext
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any, Final

from django_outbox.brokers.celery import state
from django_outbox.brokers.celery.names import CHORD_TASK
from django_outbox.conf import outbox_settings
from django_outbox.databases import Database, database_for, outbox_alias
from django_outbox.databases.event_loops import hiding_event_loop, uses_greenlets
from django_outbox.databases.joining import is_handlers_thread, join
from django_outbox.databases.outboxes import outbox_in
from django_outbox.deliveries.fan_out import OFFERED
from django_outbox.durable import broker_options, refusals, steps, transactions
from django_outbox.durable.beat import ending_beat_without_keys, waits_for_database
from django_outbox.durable.calls.bypass import (
    Bypass,
    explain,
    reason_to_bypass,
    report_bypass,
)
from django_outbox.durable.calls.keys import KEY_OPTION
from django_outbox.durable.calls.origin import note_origin
from django_outbox.durable.calls.snapshots import snapshot
from django_outbox.durable.calls.storing import (
    Captured,
    NewCall,
    call_for_broker,
    capture,
    new_call,
    topic_of_task,
)
from django_outbox.durable.calls.writing import has_transaction, write_call
from django_outbox.durable.matching import is_durable, is_selected, is_stored
from django_outbox.durable.queues import queue_of_call, urgency_of
from django_outbox.durable.results import note_uncommitted
from django_outbox.durable.run import NextCall, current_run
from django_outbox.durable.waking import is_offered_at_once
from django_outbox.exceptions import CallNotStored, MessageTooLarge
from django_outbox.foundation.orm.transactions import on_commit
from django_outbox.messages.routing import Kind
from django_outbox.parts import has_keyring

_NO_SINGLE_QUEUE: Final = (
    "it is a broadcast, or its exchange and routing key do not lead to exactly one of the app's"
    " queues. Route it to a queue whose name has at most 100 characters"
)
_NEEDS_BROKER: Final = (
    "only the broker can apply its option {option}. Remove that option, and use send_with_key(),"
    " countdown, expires or one call for each queue instead"
)


@dataclass(frozen=True, slots=True)
class Outgoing:
    """The arguments of Celery's ``send_task_message()``, and that function itself."""

    app: Any
    send: Callable[..., Any]
    producer: Any
    name: str
    message: Any = field(repr=False)
    options: Mapping[str, Any] = field(repr=False)

    def bypass(self, reason: Bypass, new: NewCall) -> None:
        """Send a call that cannot be stored to the broker, unless it is too large or that would break a promise."""
        promises = []
        if new.row.kind == Kind.DURABLE_TASK:
            promises = self.promises
            if refusals.would_lose_tenant(self.message.headers):
                promises.append("its tenant")
        if (promises or reason is Bypass.TOO_LARGE) and self.may_be_refused:
            raise CallNotStored(self.name, explain(reason), promises)
        self.send_directly(reason)

    @property
    def promises(self) -> list[str]:
        """What the project has asked for that only the call of a durable task has."""
        task = self.app.tasks.get(self.name)
        return refusals.promises_of(task, self.message.headers, has_key=KEY_OPTION in self.options)

    @property
    def may_be_refused(self) -> bool:
        """False for the retry of a task from the broker, because Celery would then drop that task."""
        return not (state.is_resending() and current_run.get() is None)

    def send_directly(self, reason: Bypass) -> None:
        """Send the message as Celery would have, but only after the commit if it needs that."""
        report_bypass(self.name, reason)
        database = database_for(outbox_alias())
        kept = replace(self, message=snapshot(self.app, self.message, self.options))
        after_commit = partial(on_commit, partial(kept._send, None), database.alias)
        if self.joins_handler(database, after_commit):
            return
        if not (has_transaction(database) and self.needs_commit):
            self._send(self.producer)
        elif not database.must_roll_back:
            after_commit()

    def joins_handler(self, database: Database, write: Callable[[], object]) -> bool:
        """Leave ``write`` with the handler if its async code makes this call, and return whether it does."""
        return self.can_wait and not has_transaction(database) and join(database.alias, write)

    @property
    def can_wait(self) -> bool:
        """Whether the call may be stored after it has returned. With a key, the caller gets an outcome."""
        return KEY_OPTION not in self.options and not state.is_resending()

    @property
    def needs_commit(self) -> bool:
        """Whether the call must not survive a rollback. A retry has to."""
        return transactions.needs_commit(self.app) and not state.is_resending()

    def _send(self, producer: Any) -> None:
        options = {name: value for name, value in self.options.items() if name != KEY_OPTION}
        with self.app.producer_or_acquire(producer) as acquired:
            self.send(acquired, self.name, self.message, **options)


def store_if_durable(*arguments: Any) -> bool:
    """Take care of a call and return True, or return False if ``DURABLE`` does not cover its task.

    :param arguments: The fields of an ``Outgoing``.
    :raises MessageTooLarge: The call exceeds the size limit. Nothing is stored.
    :raises InvalidPayload: The call is nested too deeply. Nothing is stored.
    :raises CallNotStored: The call can neither be stored nor bypass the outbox.
    """
    __traceback_hide__ = True
    outgoing, run = Outgoing(*arguments), current_run.get()
    if run is None and not is_selected(outgoing.name):
        return False
    # A running loop would hide the caller's transaction. Under gevent, it may even be another task's.
    with (
        hiding_event_loop() if uses_greenlets() or is_handlers_thread() else nullcontext(),
        run.unguarded() if run else nullcontext(),
        ending_beat_without_keys(),
    ):
        return _store_if_durable(outgoing)


def _store_if_durable(outgoing: Outgoing) -> bool:
    __traceback_hide__ = True
    app, name, message = outgoing.app, outgoing.name, outgoing.message
    run = current_run.get()
    is_retry = run is not None and run.is_retried_by(name, message)
    stays = is_retry or name == CHORD_TASK or is_durable(app, name)
    if stays:
        refusals.refuse_too_deep(topic_of_task(name, Kind.DURABLE_TASK), message)
    elif not is_stored(app, name):
        return False
    is_held = run is not None and (is_retry or run.holds_calls)
    keyed = outgoing.options.get(KEY_OPTION)
    reason = None
    if not is_held and name != CHORD_TASK:
        reason = reason_to_bypass(app, name, has_key=keyed is not None, is_durable=stays)
    note_origin(name, message.headers, is_stored=reason is None)
    if reason:
        outgoing.send_directly(reason)
        return True
    options = {key: value for key, value in outgoing.options.items() if key != KEY_OPTION}
    call = capture(outgoing.send, outgoing.producer, name, message, options)
    queue = queue_of_call(app, call) if stays else None
    obstacle = _NO_SINGLE_QUEUE
    connection = outgoing.producer.connection
    if (
        queue
        and not is_retry
        and (option := broker_options.option_for_broker(call, queue, connection))
    ):
        queue = None
        obstacle = _NEEDS_BROKER.format(option=option)
    if queue is not None:
        new = _row_of(outgoing, call, queue, is_sequel=is_retry or bool(run and run.has_ended))
    elif stays and outgoing.promises and outgoing.may_be_refused:
        raise CallNotStored(name, obstacle, outgoing.promises)
    else:
        new = call_for_broker(app, call, keyed, is_encrypted=_is_encrypted())
    if not refusals.fits_database(new):
        outgoing.bypass(Bypass.TOO_LARGE, new)
    elif run is not None and is_held and keyed is None:
        run.hold(NextCall(call, new), is_retry=is_retry and queue is not None)
    else:
        try:
            _write(outgoing, new)
        except CallNotStored:
            # After the function's end, a refusal would only be logged. The outcome waits for the database.
            if keyed or not (run and run.has_ended and run.outbox == outbox_in(outbox_alias())):
                raise
            run.hold(NextCall(call, new), is_retry=False)
    return True


def _row_of(outgoing: Outgoing, call: Captured, queue: str, *, is_sequel: bool) -> NewCall:
    """Return the outbox row of a call that stays in the database until it has run.

    A retry or a next step ``is_sequel``. Refusing it for its size would fail a task that has finished.
    """
    __traceback_hide__ = True
    run, limit = current_run.get(), outbox_settings().max_call_bytes
    is_too_large = call.size > limit and not is_sequel
    if is_too_large and not refusals.may_be_sequel(outgoing.app, is_in_stored_call=run is not None):
        raise MessageTooLarge(topic_of_task(call.task, Kind.DURABLE_TASK), call.size, limit)
    priority = urgency_of(call, outgoing.producer.connection)
    fields = {"task": call.task, "queue_name": queue, "priority": priority}
    fields |= broker_options.apply(call, queue, outgoing.producer.connection)
    fields[OFFERED] = is_offered_at_once(outgoing.app, call, has_key=KEY_OPTION in outgoing.options)
    revoked = run.revoked_steps if run else ()
    fields |= steps.fields_for(call.task, outgoing.message.body, revoked)
    keyed = outgoing.options.get(KEY_OPTION)
    new = new_call(call, Kind.DURABLE_TASK, fields, keyed, is_encrypted=_is_encrypted())
    return replace(new, is_revoked=True) if str(call.details["id"]) in revoked else new


def _is_encrypted() -> bool:
    return outbox_settings().celery.seal or has_keyring()


def _write(outgoing: Outgoing, new: NewCall) -> None:
    """Insert the row in the caller's transaction if that can take it, and otherwise in a new one."""
    __traceback_hide__ = True
    database = database_for(outbox_alias())
    write = partial(new.write, database)
    if not has_transaction(database):
        if not outgoing.joins_handler(database, write):
            transactions.name_if_called_late(outgoing.name)
            _commit(outgoing, database, new)
    elif not database.must_roll_back and database.try_writing(write):
        note_uncommitted(database, new.row.correlation_id)
        transactions.watch_for_rollback(outgoing.app, database, outgoing.name)
    elif not outgoing.needs_commit:
        _commit(outgoing, database, new)
    elif not database.must_roll_back:
        # The transaction is read-only. By its end, the producer is back in the pool.
        on_commit(partial(_commit, replace(outgoing, producer=None), database, new), database.alias)
    elif not state.is_for_commit.get():
        transactions.name_rolled_back(outgoing.name)


def _commit(outgoing: Outgoing, database: Database, new: NewCall) -> None:
    """Store the row in its own transaction, or else bypass the outbox."""
    __traceback_hide__ = True
    connection = database.connection
    was_open = connection.connection is not None
    write = partial(write_call, database, new, is_beside=has_transaction(database))
    reason = write()
    while (
        reason is Bypass.DATABASE_DOWN and outgoing.promises and waits_for_database(outgoing.name)
    ):
        reason = write()
    if reason:
        outgoing.bypass(reason, new)
    has_opened = not was_open and connection.connection is not None
    if has_opened and state.is_worker_or_beat() and outgoing.app.current_worker_task is None:
        connection.close()  # Nothing else would, and the pool forks from this process.
