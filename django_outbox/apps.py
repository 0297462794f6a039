"""The app configuration, which registers checks and auto-discovers event types and consumers."""

from __future__ import annotations

import sys
from collections.abc import Mapping
from contextlib import nullcontext
from functools import partial
from importlib import import_module
from importlib.util import find_spec
from typing import Any

from django.apps import AppConfig, apps
from django.conf import settings
from django.core.signals import setting_changed
from django.db.backends.signals import connection_created
from django.db.models.signals import post_migrate, pre_migrate, pre_save
from django.utils.module_loading import module_has_submodule
from django.utils.translation import gettext_lazy as _

from django_outbox.conf import (
    DISCOVERED,
    celery_app_path,
    derive_routes,
    excluded_modules,
    has_durable_setting,
    has_receive_setting,
    outbox_settings,
    settings_problems,
    task_backends,
)
from django_outbox.consumers.hooks import hooks as consumer_hooks
from django_outbox.databases.compat import watch_errors
from django_outbox.databases.errors import note_connection_state
from django_outbox.databases.opened import note_connection
from django_outbox.databases.shared_locks import watch_writes
from django_outbox.encryption.query_caches import exclude_from_query_caches
from django_outbox.foundation.libraries.secret_settings import mask_secrets
from django_outbox.foundation.logs import safety as log_safety
from django_outbox.foundation.migrating.receiver import install as install_migration_rules
from django_outbox.foundation.startup.lazy import on_use
from django_outbox.messages.policies import PublisherConfig
from django_outbox.messages.routing import DURABLE_CONSUMER, TASK_CONSUMER, Kind, Route
from django_outbox.messages.task_kinds import add_task_kind
from django_outbox.operations.monitoring.extensions import (
    add_condition,
    add_optional_extension,
    add_reading,
)
from django_outbox.parts import (
    MAIL_SETTINGS,
    outbox_mailers,
    uses_debezium,
    uses_schedules,
)
from django_outbox.relay.jobs import register_job
from django_outbox.signals import message_enqueued


class OutboxConfig(AppConfig):
    """The configuration that Django uses when ``"django_outbox"`` is in ``INSTALLED_APPS``."""

    name = "django_outbox"
    label = "django_outbox"
    verbose_name = _("Transactional outbox")
    default_auto_field = "django.db.models.BigAutoField"

    def __init__(self, *args: Any) -> None:
        super().__init__(*args)
        mask_secrets()
        exclude_from_query_caches()
        consumer_hooks.task_consumers = on_use("brokers.celery.wakeups.discovery.task_consumers")
        consumer_hooks.reaction_attempt = on_use("deliveries.reactions.ReactionAttempt")
        consumer_hooks.storing_calls = _storing_calls
        # Django loads the project before the command, and only runserver survives an error in that.
        if sys.argv[1:2] == ["outbox_consume"] and "--reload" in sys.argv:
            sys.excepthook = on_use("runtime.reloading.reload_after_failed_start")

    def ready(self) -> None:
        """Register the checks, and import the modules in ``DISCOVERED`` from every app."""
        # Every process runs this, so it imports as little as it can: docs/decisions/start-up.md.
        from django_outbox.checks import register_checks

        log_safety.install()
        _register_mail()
        _register_task_kinds()
        _register_debezium()
        register_checks()
        install_migration_rules()
        watch_errors(note_connection_state)
        connection_created.connect(note_connection)
        connection_created.connect(watch_writes)
        pre_migrate.connect(on_use("operations.upgrading.refuse_earlier_processes"), sender=self)
        pre_migrate.connect(on_use("operations.deploying.before_migrate"), sender=self)
        post_migrate.connect(on_use("operations.deploying.after_migrate"), sender=self)
        post_migrate.connect(on_use("operations.upgrading.report_changes"), sender=self)
        pre_save.connect(on_use("operations.loading.make_room"), self.get_model("Destination"))
        pre_save.connect(
            on_use("operations.loading.keep_null_payload"), self.get_model("OutboxMessage")
        )
        _register_operations()
        if apps.is_installed("django_outbox.encryption"):
            _connect_encryption()
            _connect_erasure()
        _register_schedules()
        if settings.DEBUG:
            from django_outbox.relay.on_commit import publish_on_commit

            publish_on_commit()
        _wake_on_commit()
        _autodiscover()
        if has_receive_setting() and find_spec("celery"):
            on_use("brokers.celery.events.queues.add_received_queues")()
        if _has_celery() and not celery_app_path():
            on_use("brokers.celery.project.note_only_app")()
        _install_durable_tasks()
        _register_task_consumer()
        setting_changed.connect(_follow_tasks_setting)
        setting_changed.connect(_wake_on_commit)
        setting_changed.connect(_install_durable_tasks)


def _register_operations() -> None:
    """Register what is pruned, what adds to the statistics, and what follows django-tenants."""
    from django_outbox.models import DeadLetterStatus
    from django_outbox.operations.prunable import register_expired

    stored_letters = on_use("operations.dead_letters.status.StoredLettersStatus")
    add_optional_extension(stored_letters, only_if=lambda: True)  # Only the statistics can tell.
    for status in DeadLetterStatus:
        name = "dead_letters" if status is DeadLetterStatus.DEAD else f"{status}_dead_letters"
        register_expired(name, partial(on_use("operations.dead_letters.table.expired"), status))
    register_expired("sent_numbers", on_use("operations.messages.sent_numbers.expired_numbers"))
    register_expired("spare_ids", on_use("deliveries.replay_places.expired_spare_ids"))
    register_expired("audit_entries", on_use("operations.audit.expired"))
    register_expired("audited_messages", on_use("operations.audit_trail.expired"))
    if apps.is_installed("django_tenants"):
        from django_outbox.operations.tenants import watch_tenants

        watch_tenants()


def _register_mail() -> None:
    """Register the routes and the status of e-mail. A project without mail imports neither."""
    derive_routes(_mail_routes, *MAIL_SETTINGS)
    add_reading(
        on_use("mail.status.with_refusing_mailers"),
        only_if=lambda: outbox_settings().routes.of_kind(Kind.MAIL).routes,
    )
    add_condition(
        on_use("mail.status.mail_refused"),
        before="broker_unreachable",
        only_if=lambda stats: stats.refusing_mailers,
    )


def _mail_routes() -> dict[Route, PublisherConfig]:
    if not outbox_mailers():
        return {}
    from django_outbox.mail.mailers import mail_routes

    return mail_routes()


def _register_task_kinds() -> None:
    """Register what operators see of tasks, whatever the settings are, because stored calls outlive them."""
    add_task_kind(TASK_CONSUMER, on_use("django_tasks.kind.DjangoTasks"))
    add_task_kind(DURABLE_CONSUMER, on_use("durable.operations.kind.CeleryCalls"))
    add_reading(
        on_use("durable.operations.status.with_missing_calls"),
        only_if=lambda: outbox_settings().celery.app,
    )
    add_condition(on_use("durable.operations.status.queue_unread"), before="missing_key")
    add_condition(on_use("durable.operations.status.task_unknown"), before="events_unhandled")
    add_condition(on_use("durable.operations.status.queue_behind"), before="at_limit")
    add_condition(on_use("durable.operations.status.calls_missing"), before="dead")


def _register_schedules() -> None:
    """Connect the schedules to the relay and the status. They are imported once a project declares one."""
    register_job(on_use("schedules.scheduler.Scheduler"), only_if=uses_schedules)
    add_optional_extension(on_use("schedules.status.ScheduleStatus"), only_if=uses_schedules)


def _register_debezium() -> None:
    """Register the status of the Debezium connector. A project without one does not import it."""
    add_reading(on_use("brokers.debezium.status.with_connector_state"), only_if=uses_debezium)
    add_condition(
        on_use("brokers.debezium.status.connector"),
        before="broker_down",
        only_if=lambda stats: stats.connector,
    )


def _wake_on_commit(*, setting: str = "OUTBOX", **kwargs: object) -> None:
    """Make commits wake Celery's workers if the settings name a Celery app. Other projects pay nothing."""
    if setting == "OUTBOX":
        receiver = on_use("celery_workers.passes.on_commit.wake_on_commit")
        (message_enqueued.connect if celery_app_path() else message_enqueued.disconnect)(receiver)


def _has_celery() -> bool:
    """Return whether the project may have created an app with a version of Celery that this package supports."""
    return "celery.app.base" in sys.modules and sys.modules["celery"].VERSION >= (5, 5)


def _storing_calls(database: Any) -> Any:
    """Return the block that stores a handler's Celery calls. A project without Celery does not import it."""
    if not _has_celery():
        return nullcontext()
    return on_use("durable.calls.handlers.storing_calls")(database)


def _install_durable_tasks(*, setting: str = "OUTBOX", **kwargs: object) -> None:
    if setting == "OUTBOX" and "celery.app.base" in sys.modules and has_durable_setting():
        on_use("durable.installing.follow_setting")()


def _register_task_consumer() -> bool:
    """Register the consumer that runs Django tasks if a backend needs it, and return whether one does."""
    if not task_backends():
        return False
    from django_outbox.django_tasks.running import register_consumer

    register_consumer()
    return True


def _follow_tasks_setting(*, setting: str, **kwargs: object) -> None:
    """Add or remove the consumer that runs Django tasks when a test overrides ``TASKS``."""
    if setting == "TASKS" and not _register_task_consumer():
        from django_outbox.consumers.registry import unregister

        unregister(TASK_CONSUMER)


def _connect_encryption() -> None:
    """Tell the encryption app about the outbox's databases, encrypted values and audit log."""
    from django_outbox.databases import serving
    from django_outbox.encryption import hooks
    from django_outbox.encryption.shards import shards

    shards.listed = lambda: () if settings_problems() else outbox_settings().databases
    shards.serving = serving
    shards.repeatable = on_use("databases.guarding.repeatable")
    hooks.messaging.uses_broker = on_use("operations.receivers.uses_broker")
    hooks.messaging.sends_to_others = on_use("operations.receivers.sends_to_others")
    hooks.messaging.topics = on_use("event_types.registry.registered_topics")
    hooks.sources.add_finder(on_use("operations.personal_data.reencryption.sources"))
    hooks.sources.add_finder(on_use("idempotency.reencryption.sources"))
    hooks.sources.add_finder(on_use("operations.personal_data.answer_reencryption.sources"))
    hooks.action_starting.connect(on_use("operations.audit.record_report"))


def _connect_erasure() -> None:
    """Include the outbox in every erasure and export, and announce erasures to other services."""
    from django_outbox.encryption import erasure, hooks

    erasure.registered_places.add_finder(on_use("encryption.erasure.outbox.messages.places"))
    erasure.registered_unreached.add_finder(on_use("encryption.erasure.outbox.unreached.unreached"))
    hooks.sources.add_finder(_leftover_sources)
    hooks.event_guards.add(on_use("encryption.erasure.outbox.order.wait_for_announcements"))
    hooks.subject_guards.add(
        on_use("encryption.erasure.outbox.foreign_tenants.refuse_tenants_number")
    )
    # Parsing caches the settings, which a project without the events may still want to replace.
    given = getattr(settings, "OUTBOX", None)
    if isinstance(given, Mapping) and ("ERASURE_TOPIC" in given or "BEGIN_ANEW_TOPIC" in given):
        on_use("encryption.erasure.outbox.announcements.declare_event_types")()
    erasure.subject_erased.connect(
        on_use("encryption.erasure.outbox.announcements.send_erasure_event")
    )
    erasure.subject_began_anew.connect(
        on_use("encryption.erasure.outbox.announcements.send_begin_anew_event")
    )


def _leftover_sources() -> Mapping[str, Any]:
    """Return what erases the leftovers of persons in events. Event types are discovered after it is registered."""
    from django_outbox.encryption.subjects import topic_subjects

    if not topic_subjects:
        return {}
    from django_outbox.encryption.erasure.outbox.messages import sources

    return sources()


def _autodiscover() -> None:
    excluded = excluded_modules()
    for app in apps.get_app_configs():
        for name in DISCOVERED:
            module = f"{app.name}.{name}"
            if module in excluded or not module_has_submodule(app.module, name):
                continue
            try:
                import_module(module)
            except Exception as error:
                error.add_note(
                    f"django_outbox imports {module} at start-up. If that module has nothing to do"
                    f' with the outbox, set OUTBOX["AUTODISCOVER_EXCLUDE"] = ["{module}"].'
                )
                raise
