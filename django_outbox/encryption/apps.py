"""The Django app configuration of ``django_outbox.encryption``."""

from __future__ import annotations

from django.apps import AppConfig
from django.db.models.signals import post_migrate
from django.utils.translation import gettext_lazy as _


class EncryptionConfig(AppConfig):
    """The app that is enabled by adding ``"django_outbox.encryption"`` to ``INSTALLED_APPS``."""

    name = "django_outbox.encryption"
    label = "django_outbox_encryption"
    verbose_name = _("Encryption")
    default_auto_field = "django.db.models.BigAutoField"

    def ready(self) -> None:
        """Register the checks, lookups and hooks, and record key fingerprints after ``migrate``."""
        # Imported here: models are not ready when Django reads this module.
        from django_outbox.encryption import (
            autodetector,
            checks,
            debug,
            decryptor_checks,
            fingerprints,
            key_checks,
            ordering,
            overwrites,
            queries,
            rest_framework,
            uniqueness,
        )

        autodetector.register()
        checks.register()
        key_checks.register()
        decryptor_checks.register()
        queries.register()
        debug.install()
        uniqueness.install()
        overwrites.install()
        ordering.install()
        rest_framework.install()
        post_migrate.connect(
            fingerprints.record_after_migrate,
            sender=self,
            dispatch_uid="django_outbox.encryption.fingerprints",
        )
