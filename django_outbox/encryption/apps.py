"""The Django app configuration of ``django_outbox.encryption``."""

from __future__ import annotations

import sys
from typing import Any

from django.apps import AppConfig, apps
from django.core.checks import Tags, register
from django.db.models.signals import post_migrate, pre_migrate, pre_save
from django.utils.translation import gettext_lazy as _

from django_outbox.encryption.query_caches import exclude_from_query_caches
from django_outbox.foundation.libraries.secret_settings import check_secrets, mask_secrets
from django_outbox.foundation.migrating.receiver import install as install_migration_rules


class EncryptionConfig(AppConfig):
    """The app that is enabled by adding ``"django_outbox.encryption"`` to ``INSTALLED_APPS``."""

    name = "django_outbox.encryption"
    label = "django_outbox_encryption"
    verbose_name = _("Encryption")
    default_auto_field = "django.db.models.BigAutoField"

    def __init__(self, *args: Any) -> None:
        super().__init__(*args)
        mask_secrets()
        exclude_from_query_caches()

    def ready(self) -> None:
        """Register the checks, lookups and hooks, and record key fingerprints after ``migrate``."""
        # Imported here: models are not ready when Django reads this module.
        from django_outbox.encryption import checks, compat, debug, patches, rotation
        from django_outbox.encryption.conversion import checks as conversion_checks
        from django_outbox.encryption.conversion import stored_checks
        from django_outbox.encryption.decryptors import checks as decryptor_checks
        from django_outbox.encryption.erasure import addresses, fixtures
        from django_outbox.encryption.keys import checks as key_checks
        from django_outbox.encryption.keys import fingerprints
        from django_outbox.encryption.other_packages import checks as package_checks
        from django_outbox.encryption.other_packages import query_caches
        from django_outbox.encryption.subjects import checks as subject_checks
        from django_outbox.encryption.subjects import rotation as subject_rotation

        register(checks.check_keyrings, Tags.security)
        if not apps.is_installed("django_outbox"):  # That app has the same check.
            register(check_secrets, Tags.security)
        register(checks.check_fingerprints, Tags.database)
        register(checks.check_models, Tags.models)
        register(stored_checks.check_stored, Tags.database)
        register(checks.check_admin, Tags.admin)
        register(conversion_checks.check_setting, Tags.models)
        register(conversion_checks.check_deployment, Tags.security, deploy=True)
        register(conversion_checks.check_plaintext, Tags.database)
        register(key_checks.check_values, Tags.database)
        register(decryptor_checks.check_decryptors, Tags.models)
        register(decryptor_checks.check_unconverted, Tags.database)
        register(subject_checks.check_subjects, Tags.models)
        register(subject_checks.check_journal, Tags.database)
        register(package_checks.check_audit_trails, Tags.security)
        register(query_caches.check_query_caches, Tags.security)
        register(compat.check_private_names, Tags.compatibility)
        rotation.source_finders.add(subject_rotation.sources)
        debug.install()
        patches.install_used()
        pre_save.connect(fixtures.merge_key, sender=self.get_model("SubjectKey"))
        install_migration_rules()
        pre_migrate.connect(_guard_ciphertext, sender=self)
        pre_migrate.connect(fingerprints.note_plan, sender=self)
        post_migrate.connect(addresses.remember_after_migrate, sender=self)
        post_migrate.connect(fingerprints.record_after_migrate, sender=self)
        post_migrate.connect(_judge_result, sender=self)


def _guard_ciphertext(using: str, plan: Any = None, **kwargs: Any) -> None:
    # Imported here because no other process needs the migration machinery.
    from django_outbox.encryption.conversion.migration_guard import Guard

    if plan:
        Guard(plan, kwargs["apps"], using, kwargs.get("stdout", sys.stdout)).install()


def _judge_result(plan: Any = None, **kwargs: Any) -> None:
    from django_outbox.encryption.conversion.migration_guard import Guard

    if plan and (guard := Guard.of(plan)):
        guard.finish(kwargs["apps"])
