"""The Django app configuration of ``django_outbox.encryption``."""

from __future__ import annotations

import sys
from collections.abc import Iterable
from typing import Any, Final

from django.apps import AppConfig, apps
from django.core.checks import CheckMessage, Tags, register
from django.db.models.signals import post_migrate, pre_migrate, pre_save
from django.utils.translation import gettext_lazy as _

from django_outbox.encryption import hooks
from django_outbox.encryption.query_caches import exclude_from_query_caches
from django_outbox.foundation.libraries.secret_settings import check_secrets, mask_secrets
from django_outbox.foundation.migrating.receiver import install as install_migration_rules
from django_outbox.foundation.startup.lazy import on_use

#: An error of a check with this tag keeps a Celery worker from starting.
_FOR_WORKERS: Final = "django_outbox_worker"
#: The path and the tag of each check. Its module is imported when the check runs.
_CHECKS: Final = (
    ("encryption.checks.check_keyrings", Tags.security),
    ("encryption.checks.check_fingerprints", Tags.database),
    ("encryption.checks.check_models", Tags.models),
    ("encryption.checks.check_admin", Tags.admin),
    ("encryption.conversion.stored_checks.check_stored", Tags.database),
    ("encryption.conversion.checks.check_setting", Tags.models),
    ("encryption.conversion.checks.check_plaintext", Tags.database),
    ("encryption.keys.checks.check_values", Tags.database),
    ("encryption.decryptors.checks.check_decryptors", Tags.models),
    ("encryption.decryptors.checks.check_old_keys", Tags.database),
    ("encryption.decryptors.checks.check_unconverted", Tags.database),
    ("encryption.other_packages.checks.check_audit_trails", Tags.security),
    ("encryption.other_packages.query_caches.check_query_caches", Tags.security),
)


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
        from django_outbox.encryption import compat, debug, patches
        from django_outbox.encryption.keys import fingerprints

        # Every process runs this, so it imports as little as it can: docs/decisions/start-up.md.
        for path, tag in _CHECKS:
            if tag == Tags.database:
                register(on_use(path), tag)
            else:
                register(on_use(path), tag, _FOR_WORKERS)
        check_deployment = on_use("encryption.conversion.checks.check_deployment")
        register(check_deployment, Tags.security, deploy=True)
        if not apps.is_installed("django_outbox"):  # That app has the same check.
            register(check_secrets, Tags.security)
        register(_check_subjects, Tags.models, _FOR_WORKERS)
        register(_check_journal, Tags.database)
        register(compat.check_private_names, Tags.compatibility, _FOR_WORKERS)
        hooks.column_finders.add(_subject_sources)
        hooks.key_guards.add(on_use("encryption.erasure.restored_keys.refuse_restored"))
        debug.install()
        patches.install_used()
        pre_save.connect(
            on_use("encryption.erasure.fixtures.merge_key"), sender=self.get_model("SubjectKey")
        )
        pre_migrate.connect(on_use("encryption.keys.receivers.refuse_unshared_key"), sender=self)
        install_migration_rules()
        pre_migrate.connect(_guard_ciphertext, sender=self)
        pre_migrate.connect(fingerprints.note_plan, sender=self)
        pre_migrate.connect(on_use("encryption.indexing.migrating.renew_before_code"), sender=self)
        post_migrate.connect(on_use("encryption.addresses.remember_after_migrate"), sender=self)
        post_migrate.connect(fingerprints.record_after_migrate, sender=self)
        post_migrate.connect(_judge_result, sender=self)
        post_migrate.connect(
            on_use("encryption.indexing.migrating.review_after_migrate"), sender=self
        )


# Erasure is imported only if it has something to do. These functions decide that on each call,
# because models, event types and settings can still change after ready().


def _has_subject_fields() -> bool:
    from django_outbox.encryption.fields import encrypted_fields

    return any(field.subject is not None for field in encrypted_fields())


def _check_subjects(**kwargs: Any) -> list[CheckMessage]:
    if not _has_subject_fields():
        return []
    from django_outbox.encryption.erasure.checks import check_subjects

    return check_subjects(**kwargs)


def _check_journal(**kwargs: Any) -> list[CheckMessage]:
    from django_outbox.encryption import conf

    if not kwargs.get("databases") or conf.settings_problems():
        return []
    if not conf.encryption_settings().erasure_journal:
        return []
    from django_outbox.encryption.erasure.checks import check_journal

    return check_journal(**kwargs)


def _subject_sources() -> Iterable[Any]:
    from django_outbox.encryption import conf

    # The table of persons' keys is counted and rotated even if no field has a subject any longer.
    has_keyring = not conf.settings_problems() and conf.has_subjects_keyring()
    if not (has_keyring or _has_subject_fields()):
        return []
    from django_outbox.encryption.erasure.rotation import sources

    return sources()


def _guard_ciphertext(using: str, plan: Any = None, **kwargs: Any) -> None:
    # Imported here because no other process needs the migration machinery.
    from django_outbox.encryption.conversion.migration_guard import Guard

    if plan:
        Guard(plan, kwargs["apps"], using, kwargs.get("stdout", sys.stdout)).install()


def _judge_result(plan: Any = None, **kwargs: Any) -> None:
    from django_outbox.encryption.conversion.migration_guard import Guard

    if plan and (guard := Guard.of(plan)):
        guard.finish(kwargs["apps"])
