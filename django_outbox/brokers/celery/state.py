"""Tells how the running task was called, and what this process is doing.

The process may be a Celery worker, be retrying a task, or be running migrations.

This module can be imported before Django has its settings.
"""

from __future__ import annotations

import atexit
from contextlib import AbstractContextManager, ExitStack
from contextvars import ContextVar
from functools import cache
from typing import Any, Final
from weakref import WeakSet

from celery import signals
from django.apps import apps
from django.db import connections, router
from django.db.models.signals import post_migrate, pre_migrate
from kombu.utils.imports import symbol_by_name

from django_outbox.brokers.celery import compat
from django_outbox.databases import set_to
from django_outbox.databases.features import uses_sql
from django_outbox.foundation.logs.repeats import counting_repeats
from django_outbox.foundation.orm.databases import column_names
from django_outbox.foundation.startup.lazy import on_use

# The running task.


def is_from_broker(request: Any) -> bool:
    """Return whether a broker delivered the task, which is not so for an eager or a direct call."""
    return not (request.called_directly or request.is_eager)


def attempt_number(request: Any) -> int:
    """Return the number of the task's current attempt, starting at 1.

    The broker's delivery count is not used, because it includes messages that were only prefetched.
    """
    return int(request.retries or 0) + 1


def is_ordinary(task: Any) -> bool:
    """Return whether this is not a consumer task, whose events are durable anyway."""
    return not hasattr(type(task), "outbox_consumer")


def is_from_pool(error: BaseException) -> bool:
    """Return whether Celery or its pool may have raised this in order to end the task or the process."""
    packages = {str(each.__module__).partition(".")[0] for each in type(error).__mro__}
    if packages & {"celery", "billiard", "gevent", "eventlet", "greenlet"}:
        return True
    return isinstance(error, SystemExit) and compat.is_pool_process()  # The worker replaces it.


#: Whether ``delay_on_commit()`` or ``apply_async_on_commit()`` is making the current call.
is_for_commit: Final = ContextVar("django_outbox_for_commit", default=False)
#: The list in which that method collects the rows that it has to hold back, each with its call, or None.
calls_to_hold: Final[ContextVar[list[Any] | None]] = ContextVar("django_outbox_held", default=None)

#: The ``HandlerCalls`` of the handler whose transaction is open, or None.
running_handler: Final[ContextVar[Any]] = ContextVar("django_outbox_handler", default=None)

# Retries and replacements.

_is_resending: ContextVar[bool] = ContextVar("django_outbox_resending", default=False)


def resending() -> AbstractContextManager[None]:
    """Make task messages that are sent inside the ``with`` block bypass the outbox.

    This is used when a running task retries or replaces itself.
    """
    return set_to(_is_resending, True)


def is_resending() -> bool:
    """Return whether a running task is now retrying or replacing itself (see ``resending()``)."""
    return _is_resending.get()


# Workers and beat.

#: The apps for which ``add_periodic_tasks()`` was called.
periodic_apps: Final = WeakSet[Any]()
#: Those of them that have passed ``ticks=False``.
apps_without_ticks: Final = WeakSet[Any]()
#: The apps whose tasks can be durable.
durable_apps: Final = WeakSet[Any]()
#: The apps for which ``add_consumer_queue()`` was called.
receiving_apps: Final = WeakSet[Any]()

_is_worker_or_beat = False
_is_worker = False


def uses_outbox(app: Any) -> bool:
    """Return whether the app sends its task calls through the outbox."""
    return getattr(symbol_by_name(app.amqp_cls), "sends_through_outbox", False)


def is_worker_or_beat() -> bool:
    """Return whether this process belongs to ``celery worker`` or ``celery beat``."""
    return _is_worker_or_beat


def is_worker() -> bool:
    """Return whether this process belongs to ``celery worker``, as the beat of ``worker -B`` does."""
    return _is_worker


def mark_as_worker() -> None:
    """Note that this process belongs to ``celery worker``."""
    global _is_worker_or_beat, _is_worker
    _is_worker_or_beat = True
    _is_worker = True


signals.celeryd_init.connect(on_use("celery_workers.installing.note_command"))
signals.worker_init.connect(on_use("celery_workers.installing.install_worker"))


@signals.beat_init.connect
def _on_beat_start(sender: Any, **kwargs: Any) -> None:
    global _is_worker_or_beat
    _is_worker_or_beat = True
    if sender.app in durable_apps:
        on_use("durable.beat.verify_keys")(sender)


@cache
def until_shutdown() -> ExitStack:
    """Return a stack that is closed when this process shuts down.

    Use it only once a task runs, because pool processes are forked from a parent that runs no tasks.
    """
    stack = ExitStack()
    signals.worker_process_shutdown.connect(lambda **kwargs: stack.close(), weak=False)
    # The solo and threads pools do not send that signal. If the garbage collector closed the stack,
    # Python 3.13 would wait forever for a thread that it ends.
    atexit.register(stack.close)
    return stack


@cache
def count_repeats() -> None:
    """Start summarizing repeated log records in this process, until it shuts down."""
    until_shutdown().enter_context(counting_repeats())


# Migrations.

#: The database aliases that are being migrated, or that ``migrate`` left without a complete outbox table.
_migrating: set[str] = set()


def is_migrating() -> bool:
    """Return whether ``migrate`` is running in this process, or left the outbox table incomplete."""
    return bool(_migrating)


def has_outbox_table(alias: str) -> bool:
    """Return whether the database has the outbox table with all its columns."""
    connection = connections[alias]
    options = _message_model()._meta
    if not uses_sql(connection):
        return True  # A collection needs no migration to accept a document.
    with connection.cursor() as cursor:
        if options.db_table not in connection.introspection.table_names(cursor):
            return False
        found = column_names(connection, cursor, options.db_table)
    return {field.column for field in options.concrete_fields} <= found


def _message_model() -> Any:
    return apps.get_model("django_outbox", "OutboxMessage")


def _before_migrating(sender: Any, using: str, **kwargs: Any) -> None:
    if getattr(sender, "label", "") == "django_outbox":
        _migrating.add(using)


def _after_migrating(sender: Any, using: str, **kwargs: Any) -> None:
    if getattr(sender, "label", "") != "django_outbox" or using not in _migrating:
        return
    if not router.allow_migrate_model(using, _message_model()) or has_outbox_table(using):
        _migrating.discard(using)


pre_migrate.connect(_before_migrating)
post_migrate.connect(_after_migrating)
