"""Decide which Celery task calls go straight to the broker instead of through the outbox.

Such calls are counted in a metric and logged.
"""

from __future__ import annotations

import logging
from contextlib import suppress
from enum import StrEnum
from typing import Any, Final

from django.db import Error as DatabaseError

from django_outbox import observers
from django_outbox.brokers.celery import state
from django_outbox.brokers.celery.log import logger
from django_outbox.conf import outbox_settings
from django_outbox.databases import database_for, outbox_alias
from django_outbox.durable.calls.once import is_first
from django_outbox.durable.calls.tables import lacks_tables
from django_outbox.exceptions import InvalidKey
from django_outbox.messages.routing import CELERY_TASKS, fitting_topic, matches_any
from django_outbox.producer.placement import database_to_write
from django_outbox.producer.storing import require_transaction

#: These tasks always bypass the outbox. If beat runs the relay, a stored call of the relay task
#: would never be sent.
_OWN_TASKS: Final = "django_outbox.tasks.*"
#: The maximum number of different task names in the bypass metric. Further names are reported as
#: "other", because ``send_task`` accepts any name and each one adds a time series.
_MAX_NAMES: Final = 500


class Bypass(StrEnum):
    """The reasons why a task call bypasses the outbox, as they appear in the metric and the log."""

    OUTSIDE_TRANSACTION = "outside_transaction"
    SENT_BY_CELERY = "sent_by_celery"
    EXCLUDED = "excluded"
    RETRY = "retry"
    NOT_MIGRATED = "not_migrated"
    DATABASE_DOWN = "database_down"
    UNKNOWN_TASK = "unknown_task"
    NO_SINGLE_QUEUE = "no_single_queue"
    TOO_LARGE = "too_large"
    UNUSABLE_TRANSACTION = "unusable_transaction"
    OWN_STRATEGY = "own_strategy"


_EXPLANATIONS: Final = {
    Bypass.OUTSIDE_TRANSACTION: (
        logging.WARNING,
        (
            "it was made outside a transaction, for example in an on_commit callback. Set"
            " OUTBOX['CELERY']['OUTSIDE_TRANSACTION'] to 'enqueue' to store such calls too"
        ),
    ),
    Bypass.SENT_BY_CELERY: (logging.INFO, "beat or the main process of a worker made it"),
    Bypass.EXCLUDED: (logging.INFO, "the task is excluded"),
    Bypass.RETRY: (logging.INFO, "it retries or replaces a running task"),
    Bypass.NOT_MIGRATED: (logging.WARNING, "the migrations of django_outbox are not applied yet"),
    Bypass.DATABASE_DOWN: (logging.WARNING, "the database is unreachable, or cannot write now"),
    Bypass.UNKNOWN_TASK: (
        logging.WARNING,
        (
            "neither this process nor the database knows a durable task of that name. If it is one of"
            " this project's tasks, run migrate. Otherwise list it in OUTBOX['CELERY']['EXCLUDE']"
        ),
    ),
    Bypass.NO_SINGLE_QUEUE: (
        logging.WARNING,
        (
            "it is a broadcast, or its exchange and routing key do not lead to exactly one of the app's"
            " queues. Route it to a queue whose name has at most 100 characters, or list it in"
            " OUTBOX['CELERY']['EXCLUDE']"
        ),
    ),
    Bypass.TOO_LARGE: (
        logging.WARNING,
        "it is too large for the database. On MySQL and MariaDB, raise max_allowed_packet",
    ),
    Bypass.UNUSABLE_TRANSACTION: (
        logging.WARNING,
        (
            "its transaction has failed or is read-only, and no second connection can write beside"
            " it. Call the task after the atomic() block"
        ),
    ),
    Bypass.OWN_STRATEGY: (
        logging.WARNING,
        ("a task with its own Strategy cannot be durable. List it in OUTBOX['CELERY']['EXCLUDE']"),
    ),
}


def explain(reason: Bypass) -> str:
    """Return the reason in words that can follow "because"."""
    return _EXPLANATIONS[reason][1]


def is_excluded(task: str) -> bool:
    """Return whether calls of the named task never go through the outbox.

    This is true for this library's own tasks and those in ``OUTBOX["CELERY"]["EXCLUDE"]``.
    """
    return matches_any((_OWN_TASKS, *outbox_settings().celery.exclude), task)


def reason_to_bypass(
    app: Any, task: str, *, has_key: bool = False, is_durable: bool = False
) -> Bypass | None:
    """Return why a task call made now bypasses the outbox, or None if it is to be stored there.

    ``has_key`` says whether the call has a ``Replace`` or ``Unique`` key. Such a call is stored
    even outside a transaction, because these keys only work in the outbox. So is the call of a task
    that ``is_durable``.

    :raises InvalidKey: The call has a key, but the task is excluded.
    :raises NotInTransaction: The call would bypass the outbox because no transaction is open, and
        ``OUTSIDE_TRANSACTION`` is ``"error"``. Calls from a Celery worker, beat or a migration
        never raise this.
    """
    if state.is_resending() and (not is_durable or database_for(outbox_alias()).is_in_transaction):
        return Bypass.RETRY
    if is_excluded(task):
        if has_key:
            reason = "the task is listed in OUTBOX['CELERY']['EXCLUDE']. Remove it there, or omit the key."
            raise InvalidKey(fitting_topic(CELERY_TASKS, task), "key", reason)
        return Bypass.EXCLUDED
    database, outside = database_to_write(), outbox_settings().celery.outside_transaction
    if not (database.is_in_transaction or outside == "enqueue" or has_key):
        is_in_task = app.current_worker_task is not None
        is_by_celery = not is_in_task and state.is_worker_or_beat()
        # A migration cannot always open a transaction, and old migrations are not edited.
        if outside == "error" and not (is_in_task or is_by_celery or state.is_migrating()):
            require_transaction(fitting_topic(CELERY_TASKS, task))
        if not is_durable:
            return Bypass.SENT_BY_CELERY if is_by_celery else Bypass.OUTSIDE_TRANSACTION
    # If the database is down, storing the call fails too, and the caller handles that.
    with suppress(DatabaseError):
        if lacks_tables(database.alias, is_durable=is_durable):
            return Bypass.NOT_MIGRATED
    return None


#: The task names in the bypass metric.
_names: set[str] = set()


def report_bypass(task: str, reason: Bypass) -> None:
    """Count a task call that bypasses the outbox, and log it once per task and reason."""
    name = task if task in _names or len(_names) < _MAX_NAMES else "other"
    observers.task_bypassed(name, reason.value)
    _names.add(name)
    if is_first("task_bypassed", name, reason):
        level, explanation = _EXPLANATIONS[reason]
        text = "A call of the task %r bypasses the outbox, because %s. This is logged once per process."
        extra = {"event": "task_bypassed", "task": task, "reason": reason.value}
        if level == logging.WARNING:
            logger.warning(text, task, explanation, extra=extra)
        else:
            logger.info(text, task, explanation, extra=extra)
