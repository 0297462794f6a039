"""System checks, which report a misconfiguration before it causes a failure.

Ids are never reused; each has a line in docs/reference/checks.md. A check's module is imported when
the check runs. Most commands run the checks, so a check imports what it needs for an optional part
only after it has found that part in the settings.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import cache, partial, wraps
from typing import Any, Final

from django.core import checks
from django.core.checks import CheckMessage

from django_outbox import parts
from django_outbox.conf import celery_app_path, outbox_settings, settings_problems, task_backends
from django_outbox.databases import has_outbox_without_sql
from django_outbox.encryption.subjects import topic_subjects
from django_outbox.foundation.startup.lazy import on_use

__all__ = ["register_checks"]

_EVEN_WITH_INVALID_SETTINGS: Final = (
    "checks.settings.check_settings",
    "checks.settings.check_environment",
    "checks.settings.check_consumers",
    "checks.settings.check_personal_members",
    "django_tasks.checks.check_options",
    "checks.tenants.check_hook",
    "foundation.libraries.secret_settings.check_secrets",
)
_WITH_VALID_SETTINGS: Final = (
    "checks.settings.check_publishers",
    "checks.libraries.check_private_names",
    "checks.settings.check_lease",
    "checks.settings.check_archive",
    "checks.settings.check_routes",
    "checks.settings.check_source",
    "checks.settings.check_source_is_set",
    "checks.event_types.check_discovery",
    "checks.event_types.check_typed_consumers",
    "encryption.erasure.outbox.checks.check_subjects",
    "checks.settings.check_topology",
    "checks.send_to.check_consumers",
    "checks.durable_inbox.check_queues",
    "checks.durable_inbox.check_databases",
    "idempotency.checks.check_sealing",
    "brokers.debezium.checks.check_support",
    "brokers.debezium.checks.check_list",
    "checks.dead_letters.check_own_transports",
    "durable.checks.check_calls",
    "brokers.celery.wakeups.checks.check_set_up",
    "durable.checks.check_tasks",
    "brokers.celery.checks.check_queues",
    "brokers.celery.events.checks.check_publishers",
    "brokers.celery.events.checks.check_consumers",
    "checks.settings.check_task_backend",
    "django_tasks.checks.check_task_routes",
    "mail.checks.check_backends",
    "mail.checks.check_index_keyring",
    "brokers.rabbitmq.checks.check_partitions",
    "brokers.rabbitmq.checks.check_order",
    "checks.retry_schedules.check_retry_schedules",
    "schedules.checks.check_schedules",
    "brokers.kafka.checks.check_config",
    "checks.deliveries.check_consumer_tasks",
    "checks.deliveries.check_reactions",
    "checks.deliveries.check_limits",
    "checks.deliveries.check_local_retries",
    "checks.databases.check_database",
    "checks.databases.check_business_models",
    "checks.databases.check_list",
    "mongodb.checks.check_app",
    "mongodb.checks.check_routes",
    "mongodb.checks.check_list",
)
_FOR_DEPLOYMENT: Final = (
    "checks.settings.check_publishers_for_production",
    "checks.settings.check_seen_in_cache",
    "idempotency.url_checks.check_views",
    "durable.checks.check_task_classes",
    "brokers.celery.events.checks.check_brokers",
    "durable.checks.check_relay_queue",
    "checks.durable_inbox.check_cluster",
    "checks.arguments.check_encryption",
    "django_tasks.checks.check_encryption",
    "mail.checks.check_encryption",
    "checks.sentry.check_app",
    "brokers.rabbitmq.checks.check_dead_letters",
)
#: Deployment checks that a starting Celery worker runs too, by their second tag.
_FOR_WORKERS: Final = (
    "brokers.celery.events.checks.check_app_is_set",
    "brokers.celery.events.checks.check_tasks",
    "durable.checks.check_ignored_options",
)
_WITH_DATABASE: Final = (
    "checks.databases.check_server",
    "checks.durable_inbox.check_tables",
    "checks.received_options.check_received_topics",
    "checks.tenants.check_routing",
    "mongodb.checks.check_server",
)
_FOR_DEPLOYMENT_WITH_DATABASE: Final = (
    "checks.deliveries.check_stored_consumers",
    "checks.databases.check_autovacuum",
)
#: The checks that look at one outbox, and are repeated for each of ``OUTBOX["DATABASES"]``.
_OF_ONE: Final = (
    "checks.databases.check_database",
    "checks.databases.check_server",
    "checks.databases.check_autovacuum",
    "checks.deliveries.check_stored_consumers",
    "checks.received_options.check_received_topics",
    "mongodb.checks.check_app",
    "mongodb.checks.check_routes",
    "mongodb.checks.check_server",
)
#: The checks in these modules are skipped unless the function returns something true.
_ONLY_IF: Final[Mapping[str, Callable[[], object]]] = {
    "idempotency.checks": parts.encrypts_stored_answers,
    "brokers.celery.checks": parts.uses_celery,
    "brokers.celery.wakeups.checks": celery_app_path,
    "durable.checks": parts.uses_celery,
    "brokers.celery.events.checks": parts.uses_celery,
    "encryption.erasure.outbox.checks": lambda: topic_subjects or outbox_settings().erasure_topic,
    "checks.durable_inbox": celery_app_path,
    "checks.received_options": lambda: outbox_settings().celery.receive_from,
    "django_tasks.checks": task_backends,
    "mail.checks": parts.outbox_mailers,
    "schedules.checks": lambda: parts.uses_schedules() or parts.undiscovered("outbox_schedules"),
    "brokers.kafka.checks": parts.uses_kafka,
    "brokers.debezium.checks": parts.uses_debezium,
    "mongodb.checks": has_outbox_without_sql,
    "brokers.rabbitmq.checks": parts.uses_topology,
}


def register_checks() -> None:
    """Register all system checks of this package. Call this when the apps are ready."""
    for path in (*_EVEN_WITH_INVALID_SETTINGS, *_WITH_VALID_SETTINGS):
        checks.register(_if_it_applies(path), "django_outbox")
    for path in _FOR_DEPLOYMENT:
        checks.register(_if_it_applies(path), "django_outbox", deploy=True)
    for path in _FOR_WORKERS:
        checks.register(_if_it_applies(path), "django_outbox", "django_outbox_worker", deploy=True)
    # These checks do not have the tag "django_outbox". If that tag were requested, Django 6.1 would
    # run them even without --database.
    for path in _WITH_DATABASE:
        checks.register(_if_it_applies(path), checks.Tags.database)
    for path in _FOR_DEPLOYMENT_WITH_DATABASE:
        checks.register(_if_it_applies(path), checks.Tags.database, deploy=True)


# The result is cached because the apps may be loaded more than once, and Django ignores a second
# registration only if it is the same function object.
@cache
def _if_it_applies(path: str) -> Callable[..., list[CheckMessage]]:
    """Wrap a check so that it is skipped if its part is not in use, or if ``OUTBOX`` is invalid.

    ``check_settings`` reports the invalid setting instead. It is among the checks that run all the same.
    """
    check = on_use(path)
    is_in_use = _ONLY_IF.get(path.rpartition(".")[0], lambda: True)

    run = partial(on_use("checks.databases.in_each_outbox"), check) if path in _OF_ONE else check

    @wraps(check)
    def checked(**kwargs: Any) -> list[CheckMessage]:
        if path not in _EVEN_WITH_INVALID_SETTINGS and settings_problems():
            return []
        return list(run(**kwargs)) if is_in_use() else []

    return checked
