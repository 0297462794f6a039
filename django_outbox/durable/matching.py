"""Decide which tasks are durable.

A web process does not import the task modules for this. If it is asked for a name that it does not know,
it consults the names that ``migrate`` and the workers have stored.
"""

from __future__ import annotations

from contextlib import suppress
from functools import partial
from math import inf
from time import monotonic
from typing import Any, Final

from celery import Task
from django.db import Error as DatabaseError

from django_outbox.brokers.celery.project import project_app
from django_outbox.brokers.celery.state import durable_apps, is_ordinary, uses_outbox
from django_outbox.conf import outbox_settings
from django_outbox.databases import database_for, outbox_alias
from django_outbox.deliveries.destinations import has_deliveries, store_destinations
from django_outbox.durable.calls.bypass import is_excluded
from django_outbox.durable.calls.side_connection import on_usable_connection
from django_outbox.durable.calls.tables import may_precede_migrations
from django_outbox.foundation.libraries.guards import needs
from django_outbox.foundation.libraries.names import DURABLE_RUNS
from django_outbox.messages.routing import DURABLE_CONSUMER, matches_any
from django_outbox.models import Destination
from django_outbox.tenants import current_tenant

#: The kind of the ``Destination`` row whose patterns are the names of the durable tasks. It is stored.
_NAMES: Final = "task-names"
#: The seconds after which an unknown name makes a process read the stored names again.
_READ_AGAIN: Final = 30.0
#: By outbox, the stored names and the monotonic time at which they were read.
_stored: dict[tuple[str, str | None], tuple[frozenset[str], float]] = {}


def is_selected(name: str) -> bool:
    """Return whether ``DURABLE`` matches the name, and it is neither excluded nor one of our own."""
    patterns = outbox_settings().celery.durable or ()
    return matches_any(patterns, name) and not is_excluded(name)


@needs(DURABLE_RUNS)
def has_own_strategy(task: Any) -> bool:
    """Return whether the task decides itself how a worker runs its messages, as in celery-batches."""
    return bool(task.Strategy != Task.Strategy)


def is_durable(app: Any, name: str) -> bool:
    """Return whether the calls of the named task stay in the database until they have run.

    A name that neither this process nor the database knows may belong to another project.
    """
    if app not in durable_apps or not is_selected(name):
        return False
    if (task := app.tasks.get(name)) is not None:
        return is_ordinary(task) and not has_own_strategy(task)
    return _is_known(name)


def is_stored(app: Any, name: str) -> bool:
    """Return whether the calls of the named task are stored because of ``DURABLE``.

    If the task is not durable, because it is unknown, is a consumer task or has its own strategy, they are
    stored only until a relay sends them to the broker. ``OutboxCelery`` does that by itself.
    """
    if app not in durable_apps or not is_selected(name):
        return False
    return not uses_outbox(app) or is_durable(app, name)


def durable_tasks(app: Any) -> dict[str, Any]:
    """Return the durable tasks among those that the app has loaded, by name."""
    tasks = sorted(app.tasks.items())
    return {
        name: task
        for name, task in tasks
        if is_selected(name) and is_ordinary(task) and not has_own_strategy(task)
    }


def store_names(using: str) -> None:
    """Add the names of the app's durable tasks to those that the database knows."""
    if names := tuple(durable_tasks(project_app())):
        store_destinations(_NAMES, {DURABLE_CONSUMER: names}, using=using)
    # A task may have had no strategy of its own when its name was stored.
    tasks = project_app().tasks.items()
    if unfit := {name for name, it in tasks if is_selected(name) and is_ordinary(it)} - {*names}:
        with database_for(using).atomic():
            for row in Destination.objects.using(using).filter(kind=_NAMES).select_for_update():
                row.patterns = sorted({*row.patterns} - unfit)
                row.save(using=using, update_fields=["patterns"])


def _is_known(name: str) -> bool:
    key = alias, _ = outbox_alias(), current_tenant()
    names, read_at = _stored.get(key, (frozenset(), -inf))
    if name in names or monotonic() < read_at + _READ_AGAIN:
        return name in names
    with suppress(DatabaseError):  # The call could not be stored either.
        if (found := on_usable_connection(partial(_read_names, alias))) is not None:
            names = found
            _stored[key] = names, monotonic()
    return name in names


def _read_names(alias: str) -> frozenset[str] | None:
    if may_precede_migrations() and not has_deliveries(alias):
        return None
    rows = Destination.objects.using(alias).filter(kind=_NAMES)
    return frozenset(rows.values_list("patterns", flat=True).first() or ())
