"""Connect the project's Celery app to durable tasks, once both the app and Django's settings exist.

Either may come first, so ``add_periodic_tasks()`` and the start of Django both call ``follow_setting()``.
This module can be imported before Django has its settings.
"""

from __future__ import annotations

import sys
from typing import Any

from celery import Celery
from celery.app.control import Control
from django.apps import apps

from django_outbox.brokers.celery import compat
from django_outbox.brokers.celery.log import logger
from django_outbox.brokers.celery.names import PURGE_ADVICE
from django_outbox.brokers.celery.state import durable_apps, periodic_apps
from django_outbox.conf import celery_app_path, has_durable_setting
from django_outbox.durable.calls.app import intercept_sending


def follow_setting(**kwargs: Any) -> None:
    """Make the tasks durable if the settings ask for that. The app's module is not imported for this."""
    if not (apps.models_ready and apps.is_installed("django_outbox") and has_durable_setting()):
        return
    module, _, name = celery_app_path().partition(":")
    named = getattr(sys.modules.get(module), name or "app", None)
    for app in [named] if isinstance(named, Celery) else periodic_apps:
        intercept_calls(app)


def intercept_calls(app: Any) -> None:
    """Let this package see the app's calls, its revokes, and its waits for results."""
    if app in durable_apps:
        return
    durable_apps.add(app)
    intercept_sending(app)
    compat.replace_class(app, "control", _with_revoking)
    compat.for_every_task(app, _surround_if_atomic)
    compat.for_every_backend(app, _watch_chords)
    compat.for_every_backend(app, _guard_waiting)


def _watch_chords(backend: Any) -> None:
    from django_outbox.durable.chords import watch_chords

    watch_chords(backend)


def _guard_waiting(backend: Any) -> None:
    from django_outbox.durable.results import guard_waiting

    guard_waiting(backend)


def _surround_if_atomic(task: Any) -> None:
    if getattr(task, "atomic", None) is True and not hasattr(type(task), "outbox_consumer"):
        from django_outbox.durable.run import surround

        surround(task)


class _RevokesStoredCalls:
    """A mixin for the class of ``app.control``."""

    app: Any

    def revoke(
        self,
        task_id: Any,
        destination: Any = None,
        terminate: bool = False,
        signal: Any = None,
        **kwargs: Any,
    ) -> Any:
        """Revoke the calls in the database, and tell the workers as Celery does."""
        stops = terminate and not signal
        if not self.app.conf.task_always_eager:  # Such tests may have no database.
            from django_outbox.durable.revoking import revoke_stored

            kwargs |= revoke_stored(task_id, terminate=stops)
        parent: Any = super()
        return parent.revoke(task_id, destination, terminate, signal, **kwargs)

    def purge(self, *args: Any, **kwargs: Any) -> Any:
        """Empty the queues as Celery does, and log that the stored calls remain."""
        logger.warning(PURGE_ADVICE, extra={"event": "calls_not_purged"})
        parent: Any = super()
        return parent.purge(*args, **kwargs)

    discard_all = purge


class DurableControl(_RevokesStoredCalls, Control):
    """Celery's ``app.control`` class, under a name that a spawned process can import."""


def _with_revoking(cls: Any) -> Any:
    if issubclass(cls, _RevokesStoredCalls):
        return cls
    return DurableControl if cls is Control else type(cls.__name__, (_RevokesStoredCalls, cls), {})
