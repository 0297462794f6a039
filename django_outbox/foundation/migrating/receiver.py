"""The ``pre_migrate`` receiver that adds the rules to the plan."""

from __future__ import annotations

from typing import Any

from django.apps import AppConfig, apps
from django.db.models.signals import pre_migrate

from django_outbox.foundation.migrating import APPS


def install() -> None:
    """Apply the rules whenever ``migrate`` runs. Calling this twice has no further effect."""
    pre_migrate.connect(_before_migrating)


def _before_migrating(sender: AppConfig, plan: Any = None, **kwargs: Any) -> None:
    # Django sends the signal once for each app, with the same plan.
    if not plan or sender.label != next(label for label in APPS if label in apps.app_configs):
        return
    from django_outbox.foundation.migrating import locks, rollback  # Only ``migrate`` needs them.

    # In this order, a step that has waited for a lock checks the data again.
    rollback.guard(plan, kwargs["apps"], kwargs["using"])
    stdout = kwargs.get("stdout") if kwargs.get("verbosity") else None
    locks.limit_waits(plan, kwargs["using"], stdout)
