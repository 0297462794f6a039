"""Stop ``migrate``, relays and workers if the tables are another project's, or a consumer may have been renamed.

Every ``migrate`` and every test run imports this module, so it imports little.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from typing import Any

from django.core.management.base import CommandError
from django.db import connections, router

from django_outbox.conf import settings_problems
from django_outbox.consumers.ownership import (
    TablesOfAnotherProject,
    refuse_other_owner,
    require_ownership,
)
from django_outbox.consumers.registry import registry_problems
from django_outbox.databases import outbox_alias
from django_outbox.databases.features import uses_sql
from django_outbox.databases.outboxes import serving_if_listed
from django_outbox.deliveries.destinations import routed_consumers, store_after_migrate
from django_outbox.deliveries.renames import ConsumerMayBeRenamed, refuse_renamed
from django_outbox.foundation.orm.tables import has_table
from django_outbox.foundation.startup.test_runs import is_running_tests
from django_outbox.models import Destination, Owner

_REFUSALS = (TablesOfAnotherProject, ConsumerMayBeRenamed)


def before_migrate(*, using: str, plan: Iterable[Any] = (), **kwargs: Any) -> None:
    """Refuse before anything is migrated. This is a ``pre_migrate`` receiver.

    The commands that settle a rename need the present tables. So if those are still to be migrated, a
    rename is left to ``after_migrate()``.
    """
    if not is_running_tests() and _is_migrated_in(using):
        with _as_command_error(), serving_if_listed(using):
            refuse_other_owner(using)
            if not any(migration.app_label == Owner._meta.app_label for migration, _ in plan):
                _refuse_renamed(using)


def after_migrate(*, using: str, **kwargs: Any) -> None:
    """Store the owner and the consumers. This is a ``post_migrate`` receiver."""
    with _as_command_error():
        if _is_migrated_in(using):
            with serving_if_listed(using):
                # Without a router, every database gets the tables. After migrating backwards, they are gone.
                if using == outbox_alias() and has_table(Owner, using):
                    require_ownership(using)
        store_after_migrate(using=using)


def refuse_to_start(aliases: Iterable[str], *, has_consumers: bool = False) -> None:
    """Raise ``ImproperlyConfiguredOutbox`` if this process must not serve one of these outboxes.

    A database that is down does not prevent the start. The loops check it before their first claim.
    """
    if is_running_tests():
        return
    from django_outbox.runtime.visiting import read_each

    def check(alias: str) -> None:
        refuse_other_owner(alias)
        if has_consumers:
            _refuse_renamed(alias)

    for result in read_each(aliases, check).values():
        if isinstance(result, _REFUSALS):
            raise result


def _is_migrated_in(alias: str) -> bool:
    """Return whether this database gets the tables. The system checks report invalid settings."""
    return router.allow_migrate_model(alias, Owner) and not settings_problems()


def _refuse_renamed(alias: str) -> None:
    if uses_sql(connections[alias]) and has_table(Destination, alias) and not registry_problems():
        refuse_renamed({each.name: each.patterns for each in routed_consumers()}, alias)


@contextmanager
def _as_command_error() -> Iterator[None]:
    try:
        yield
    except _REFUSALS as error:
        raise CommandError(str(error)) from error
