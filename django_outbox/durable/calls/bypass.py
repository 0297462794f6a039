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
    EXCLUDED = "excluded"
    RETRY = "retry"
    OTHER_BROKER = "other_broker"
    NOT_MIGRATED = "not_migrated"
    DATABASE_DOWN = "database_down"
    TOO_LARGE = "too_large"
    UNUSABLE_TRANSACTION = "unusable_transaction"


_EXPLANATIONS: Final = {
    Bypass.OUTSIDE_TRANSACTION: (
        logging.INFO,
        "it was made outside a transaction, and OUTBOX['CELERY']['OUTSIDE_TRANSACTION'] is 'send'",
    ),
    Bypass.EXCLUDED: (logging.INFO, "the task is excluded"),
    Bypass.RETRY: (logging.INFO, "it retries or replaces a running task"),
    Bypass.OTHER_BROKER: (logging.INFO, "it is for another broker than the app's"),
    Bypass.NOT_MIGRATED: (logging.WARNING, "the migrations of django_outbox are not applied yet"),
    Bypass.DATABASE_DOWN: (logging.WARNING, "the database is unreachable, or cannot write now"),
    Bypass.TOO_LARGE: (
        logging.WARNING,
        (
            "it is too large for the database. Pass less data, raise max_allowed_packet on MySQL and"
            " MariaDB, or list the task in OUTBOX['CELERY']['EXCLUDE']"
        ),
    ),
    Bypass.UNUSABLE_TRANSACTION: (
        logging.WARNING,
        (
            "its transaction has failed or is read-only, and no second connection can write beside"
            " it. Call the task after the atomic() block"
        ),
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
    :raises NotInTransaction: No transaction is open, and ``OUTSIDE_TRANSACTION`` is ``"error"``.
        Calls from a Celery worker, beat or a migration never raise this.
    """
    if state.is_resending() and (not is_durable or database_for(outbox_alias()).is_in_transaction):
        return Bypass.RETRY
    if is_excluded(task):
        if has_key:
            reason = "the task is listed in OUTBOX['CELERY']['EXCLUDE']. Remove it there, or omit the key."
            raise InvalidKey(fitting_topic(CELERY_TASKS, task), "key", reason)
        return Bypass.EXCLUDED
    database, outside = database_to_write(), outbox_settings().celery.outside_transaction
    if not (database.is_in_transaction or has_key):
        if outside == "send" and not is_durable:
            return Bypass.OUTSIDE_TRANSACTION
        # A migration cannot always open a transaction, and old migrations are not edited.
        is_by_celery = app.current_worker_task is not None or state.is_worker_or_beat()
        if outside == "error" and not (is_by_celery or state.is_migrating()):
            require_transaction(fitting_topic(CELERY_TASKS, task))
    # If the database is down, storing the call fails too, and the caller handles that.
    with suppress(DatabaseError):
        if lacks_tables(database.alias, is_durable=is_durable or not state.uses_outbox(app)):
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
