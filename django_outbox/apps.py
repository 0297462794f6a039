"""The app configuration, which registers checks and auto-discovers event types and consumers."""

from __future__ import annotations

from importlib import import_module

from django.apps import AppConfig, apps
from django.conf import settings
from django.db.models.signals import post_migrate
from django.utils.module_loading import module_has_submodule
from django.utils.translation import gettext_lazy as _

from django_outbox.conf import DISCOVERED, derive_routes, excluded_modules, task_backends
from django_outbox.logs import safety as log_safety
from django_outbox.migrating.receiver import install as install_migration_rules


class OutboxConfig(AppConfig):
    """The configuration that Django uses when ``"django_outbox"`` is in ``INSTALLED_APPS``."""

    name = "django_outbox"
    label = "django_outbox"
    verbose_name = _("Transactional outbox")
    default_auto_field = "django.db.models.BigAutoField"

    def ready(self) -> None:
        """Register the checks, and import ``events.py`` and ``consumers.py`` from every app."""
        # This import needs the models to be loaded.
        from django_outbox.checks import register_checks
        from django_outbox.deliveries.destinations import store_after_migrate
        from django_outbox.mail import mailers
        from django_outbox.operations import audit, bulk, tenants
        from django_outbox.operations.dead_letters import status as dead_letter_status

        log_safety.install()
        dead_letter_status.install()
        derive_routes(mailers.mail_routes, *mailers.SETTING_NAMES)
        register_checks()
        install_migration_rules()
        post_migrate.connect(store_after_migrate, sender=self)
        audit.install()
        bulk.install()
        tenants.watch_tenants()
        if settings.DEBUG:
            from django_outbox.relay.on_commit import publish_on_commit

            publish_on_commit()
        _autodiscover()
        if task_backends():
            from django_outbox.django_tasks.calls import register_consumer

            register_consumer()
        if apps.is_installed("django_outbox.encryption"):
            from django_outbox.encryption.rotation import register_source
            from django_outbox.operations.personal_data import erasure
            from django_outbox.operations.personal_data.answer_reencryption import (
                DeadLetterSource,
                OutcomeSource,
                ResponseSource,
                TracebackSource,
            )
            from django_outbox.operations.personal_data.reencryption import PayloadSource

            register_source(PayloadSource())
            register_source(ResponseSource())
            register_source(OutcomeSource())
            register_source(DeadLetterSource())
            register_source(TracebackSource())
            erasure.install()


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
