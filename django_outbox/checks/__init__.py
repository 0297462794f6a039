"""System checks, which report a misconfiguration before it causes a failure.

Ids are never reused; each has a line in docs/reference/checks.md.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import cache, wraps
from typing import Any, TypeAlias

from django.core import checks
from django.core.checks import CheckMessage

from django_outbox.celery import checks as celery
from django_outbox.checks import (
    databases,
    dead_letters,
    deliveries,
    django_tasks,
    event_types,
    idempotency,
    mail,
    retry_schedules,
    settings,
    tenants,
)
from django_outbox.conf import settings_problems
from django_outbox.kafka import checks as kafka
from django_outbox.rabbitmq import checks as rabbitmq

__all__ = ["register_checks"]


_Check: TypeAlias = Callable[..., Iterable[CheckMessage]]

_ALWAYS: tuple[_Check, ...] = (
    settings.check_settings,
    settings.check_environment,
    settings.check_consumers,
    settings.check_personal_members,
    settings.check_tasks,
    tenants.check_hook,
)
_WITH_VALID_SETTINGS: tuple[_Check, ...] = (
    settings.check_publishers,
    settings.check_lease,
    settings.check_archive,
    settings.check_routes,
    settings.check_source,
    settings.check_topics,
    event_types.check_typed_consumers,
    event_types.check_subjects,
    settings.check_topology,
    settings.check_debezium,
    idempotency.check_sealing,
    dead_letters.check_table,
    celery.check_calls,
    django_tasks.check_task_routes,
    mail.check_backends,
    rabbitmq.check_partitions,
    retry_schedules.check_retry_schedules,
    kafka.check_config,
    deliveries.check_routes,
    databases.check_database,
    databases.check_business_models,
)
_FOR_DEPLOYMENT: tuple[_Check, ...] = (
    settings.check_publishers_for_production,
    settings.check_relay_of_its_own,
    settings.check_retention,
    settings.check_source_is_set,
    settings.check_seen_in_cache,
    celery.check_dead_letters,
    celery.check_task_classes,
    mail.check_encryption,
    rabbitmq.check_dead_letters,
)


def register_checks() -> None:
    """Register all system checks of this package. Call this when the apps are ready."""
    for check in _ALWAYS:
        checks.register(check, "django_outbox")
    for check in _WITH_VALID_SETTINGS:
        checks.register(_if_settings_are_valid(check), "django_outbox")
    for check in _FOR_DEPLOYMENT:
        checks.register(_if_settings_are_valid(check), "django_outbox", deploy=True)
    # These checks do not have the tag "django_outbox". If that tag were requested, Django 6.1 would
    # run them even without --database.
    checks.register(_if_settings_are_valid(databases.check_server), checks.Tags.database)
    checks.register(_if_settings_are_valid(tenants.check_routing), checks.Tags.database)
    checks.register(_if_settings_are_valid(event_types.check_index_tags), checks.Tags.database)
    checks.register(_if_settings_are_valid(deliveries.check_relays), checks.Tags.database)
    stored = _if_settings_are_valid(deliveries.check_stored_consumers)
    checks.register(stored, checks.Tags.database, deploy=True)
    operation = _if_settings_are_valid(databases.check_operation)
    checks.register(operation, checks.Tags.database, deploy=True)


# The result is cached because the apps may be loaded more than once, and Django ignores a second
# registration only if it is the same function object.
@cache
def _if_settings_are_valid(
    check: _Check,
) -> Callable[..., list[CheckMessage]]:
    """Wrap a check so that it is skipped while the ``OUTBOX`` setting is invalid.

    ``check_settings`` reports the invalid setting instead.
    """

    @wraps(check)
    def checked(**kwargs: Any) -> list[CheckMessage]:
        return [] if settings_problems() else list(check(**kwargs))

    return checked
