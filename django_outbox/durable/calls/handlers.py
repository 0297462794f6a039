"""Make the Celery calls of a handler commit or roll back with the handler's changes.

A call is stored in the handler's transaction, in the same form as one of ``OutboxCelery``, and
after_commit.py sends it. If the outbox cannot take the call, because the handler works in another
database or calls another app, the call waits for the commit in memory.

Only the app's ``amqp`` class is replaced for this. ``delay_on_commit()`` needs no patch, because its
callback is found when the handler has returned.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from dataclasses import replace
from functools import partial
from typing import Any

from celery import Task
from celery.signals import task_postrun, task_prerun

from django_outbox.brokers.celery import compat as celery_compat
from django_outbox.brokers.celery.project import project_app
from django_outbox.brokers.celery.state import is_ordinary, running_handler, uses_outbox
from django_outbox.conf import outbox_settings, with_call_route
from django_outbox.databases import (
    Choice,
    Database,
    chosen,
    compat,
    database_for,
    outbox_alias,
    set_to,
)
from django_outbox.databases.event_loops import hiding_event_loop
from django_outbox.databases.guarding import refuse_other_thread, suspend
from django_outbox.databases.joining import is_handlers_thread, join
from django_outbox.durable.calls.after_commit import send_after_commit
from django_outbox.durable.calls.app import intercept_messages
from django_outbox.durable.calls.bypass import Bypass, explain, is_excluded
from django_outbox.durable.calls.keys import KEY_OPTION
from django_outbox.durable.calls.origin import note_origin
from django_outbox.durable.calls.other_broker import wait_for_commit
from django_outbox.durable.calls.snapshots import require_broker, snapshot
from django_outbox.durable.calls.storing import Captured, call_for_broker, capture, details_of
from django_outbox.durable.calls.task_classes import is_for_outbox, takes_a_lock
from django_outbox.durable.calls.writing import has_transaction
from django_outbox.durable.matching import is_durable, is_stored
from django_outbox.durable.refusals import fits_database
from django_outbox.durable.results import guarding_waits
from django_outbox.encryption.compat import is_in_test_case
from django_outbox.exceptions import CallNotStored
from django_outbox.foundation.orm.tenancy import same_tenant
from django_outbox.messages.routing import CELERY_TASKS
from django_outbox.parts import has_keyring


@contextmanager
def storing_calls(database: Database) -> Iterator[None]:
    """Surround a handler whose transaction is open in this database."""
    __traceback_hide__ = True
    for app in celery_compat.loaded_apps():
        intercept_messages(app)
        if app.conf.task_always_eager:
            task_prerun.connect(_enter_eager_task)
            task_postrun.connect(_leave_eager_task)
    earlier_callbacks = compat.commit_callbacks(database.connection)
    with ExitStack() as until_end:
        calls = HandlerCalls(database, until_end)
        with set_to(running_handler, calls):
            yield
            # A TestCase never commits, so it expects that these calls are not made.
            if not (database.must_roll_back or is_in_test_case(database.alias)):
                compat.call_commit_callbacks(
                    database.connection, earlier_callbacks, calls.is_storable_callback
                )


def _enter_eager_task(task: Any, **kwargs: Any) -> None:
    """Let a task write anywhere if it runs inside a handler only because of ``task_always_eager``."""
    if task.app.conf.task_always_eager:
        task.request.outbox_suspension = suspend()


def _leave_eager_task(task: Any, **kwargs: Any) -> None:
    if token := vars(task.request).pop("outbox_suspension", None):
        token.var.reset(token)


class HandlerCalls:
    """Decides what happens to each task message that one running handler sends."""

    def __init__(self, database: Database, until_end: ExitStack) -> None:
        self._database = database
        self._until_end = until_end
        self._in_handlers_tenant = same_tenant()
        self._is_running = True
        """A thread can keep the handler's context after the handler has ended."""
        until_end.callback(setattr, self, "_is_running", False)

    def route(
        self,
        as_usual: Callable[[], Any],
        app: Any,
        send: Callable[..., Any],
        producer: Any,
        name: str,
        message: Any,
        options: Mapping[str, Any],
    ) -> Any:
        """Tie the call to the handler's transaction, or return ``as_usual()`` if that is not needed.

        :raises CallNotStored: The call is too large, or has a key and comes from another thread.
        """
        __traceback_hide__ = True
        if not self._takes(app, name, message):
            return as_usual()
        with _in_handlers_transaction():
            if self._is_tied_anyway(app, name, has_key=KEY_OPTION in options):
                return as_usual()
            if not is_durable(app, name) and self._can_store(app):
                if uses_outbox(app):
                    note_origin(name, message.headers, is_stored=True)
                call = capture(send, producer, name, message, options)
                step = partial(self._store, app, call)
            else:
                kept = snapshot(app, message, options)
                if not is_for_outbox(app, name):
                    require_broker(producer.connection)
                later = partial(_send_again, app, chosen.get(), name, kept, options)
                step = partial(wait_for_commit, message, later, self._database)
            return None if self._add(app, step) else as_usual()

    def tie(self, app: Any, name: str, message: Any, step: Callable[[Database], None]) -> bool:
        """Run ``step`` in the handler's transaction if the call belongs to that, and return whether it does."""
        __traceback_hide__ = True
        with _in_handlers_transaction():
            return self._takes(app, name, message) and self._add(app, partial(step, self._database))

    def _takes(self, app: Any, name: str, message: Any) -> bool:
        if not self._is_running:
            return False
        return not (_is_left_to_celery(app, name) or _continues_task(app, message))

    def _add(self, app: Any, step: Callable[[], None]) -> bool:
        """Run the step in the handler's transaction. Return False if the handler has just ended."""
        __traceback_hide__ = True
        if not is_handlers_thread():
            return join(self._database.alias, step)
        step()
        self._until_end.enter_context(guarding_waits(app.backend))
        return True

    def is_storable_callback(self, callback: object) -> bool:
        """Return whether this ``on_commit`` callback only calls a task, as that of ``delay_on_commit()`` does."""
        method = callback.func if isinstance(callback, partial) else callback
        task = getattr(method, "__self__", None)
        if not isinstance(task, Task) or method not in (task.delay, task.apply_async):
            return False
        app: Any = task.app
        name = str(task.name)
        if app.conf.task_always_eager or is_for_outbox(app, name):
            return False
        return self._can_store(app) and not _is_left_to_celery(app, name)

    def _is_tied_anyway(self, app: Any, name: str, *, has_key: bool) -> bool:
        """Return whether the call is durable or goes through ``OutboxCelery``, and needs nothing from here."""
        if not is_for_outbox(app, name):
            return False
        database = database_for(outbox_alias())
        if has_transaction(database):
            refuse_other_thread(database)  # Its transaction would commit the call by itself.
            return True
        if has_key and not is_handlers_thread():
            reason = (
                "it has a key, and another thread than the handler's has made it. Use async_to_sync()"
                " and, inside it, sync_to_async(send_with_key)"
            )
            raise CallNotStored(name, reason, ["the handler's transaction"])
        return has_key or (is_stored(app, name) and outbox_alias() == self._database.alias)

    def _can_store(self, app: Any) -> bool:
        """Return whether the handler's database has an outbox whose relays send this app's calls."""
        settings = outbox_settings()
        alias = self._database.alias
        publisher = with_call_route(settings).publishers.get(CELERY_TASKS)
        if publisher is None or (alias != outbox_alias() and alias not in settings.databases):
            return False
        of_relays = publisher.options["APP"]
        return app is (project_app() if isinstance(of_relays, str) else of_relays)

    def _store(self, app: Any, call: Captured) -> None:
        __traceback_hide__ = True
        settings = outbox_settings()
        if self._database.must_roll_back:
            return
        if call.due_at is not None:  # The project may have no relay that would send it later.
            call.message["is_delayed_by_broker"] = True
        with self._in_handlers_tenant():
            new = call_for_broker(
                app, call, None, is_encrypted=settings.celery.seal or has_keyring()
            )
            if not fits_database(new):
                raise CallNotStored(call.task, explain(Bypass.TOO_LARGE), [])
            # Relays leave the call alone while this process may still send it.
            row = new.row._replace(available_at=None, delay=settings.lease)
            send_after_commit(self._database, replace(new, row=row))


def _in_handlers_transaction() -> AbstractContextManager[object]:
    """Hide the event loop of ``asyncio.run()``, which would hide the handler's transaction."""
    return hiding_event_loop() if is_handlers_thread() else nullcontext()


def _is_left_to_celery(app: Any, name: str) -> bool:
    """Return whether the task is excluded, or takes a lock when it is called.

    After a rollback, such a lock would drop the call of the next attempt.
    """
    if is_excluded(name):
        return True
    return app.finalized and takes_a_lock(app.tasks.get(name)) and not is_for_outbox(app, name)


def _continues_task(app: Any, message: Any) -> bool:
    """Return whether the message retries or replaces a task with an exception that rolls the handler back."""
    details = details_of(message)
    if details.get("retries"):
        return True
    task = app.current_worker_task
    if task is None or not is_ordinary(task) or getattr(task, "atomic", None) is True:
        return False
    return bool(details["id"] == task.request.id)


def _send_again(
    app: Any,
    outbox: Choice | None,
    name: str,
    message: Any,
    options: Mapping[str, Any],
) -> None:
    """Make the call after the commit, for the outbox that its caller had chosen.

    By then, the caller's producer is back in its pool.
    """
    __traceback_hide__ = True
    with set_to(chosen, outbox), app.producer_or_acquire() as producer:
        app.amqp.send_task_message(producer, name, message, **options)
