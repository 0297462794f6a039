"""System checks for encrypted fields that are being migrated from another encryption library."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from typing import Any

from django.core.checks import CheckMessage
from django.db import Error, transaction

from django_outbox.encryption import conf, rotation
from django_outbox.encryption.checks import finding
from django_outbox.encryption.decryptors import FernetDecryptor
from django_outbox.encryption.decryptors.foreign_tokens import foreign_format
from django_outbox.encryption.exceptions import EncryptionError, EncryptionSettingsError
from django_outbox.encryption.fields import EncryptedField, encrypted_fields
from django_outbox.encryption.guards import uniqueness
from django_outbox.encryption.guards.queries import label_of
from django_outbox.foundation.orm.tables import is_configured


def check_decryptors(app_configs: Any = None, **kwargs: Any) -> list[CheckMessage]:
    """Report unique fields that use ``previously=`` to read another library's ciphertext."""
    text = "cannot be unique yet, because the other library's values are not in its blind index."
    hint = (
        "Run outbox_reencrypt, then remove previously=… from the field, and only then make the"
        " blind index unique."
    )
    return [
        finding("E060", f"{label_of(field)} {text}", hint, field)
        for field in encrypted_fields()
        if field.previously and uniqueness.rules_with(field)
    ]


def check_old_keys(databases: Sequence[str] | None = None, **kwargs: Any) -> list[CheckMessage]:
    """Report columns that contain another library's ciphertext, if that library's key is unusable.

    This check runs only with ``check --database`` and ``migrate``.
    """
    fields = [field for field in encrypted_fields() if field.previously]
    if not (databases and fields):
        return []
    try:
        conf.keyring()
    except EncryptionError:
        return []  # A process that only migrates may have no keys at all.
    hint = "The other library's values cannot be read until you fix this."
    return [
        finding("E061", f"{label_of(field)} ({alias}): {problem}", hint, field)
        for field in fields
        if (problem := _key_problem(field))
        for alias in filter(is_configured, databases)
        if _has_foreign_values(field, alias)
    ]


def _key_problem(field: EncryptedField) -> str | None:
    try:
        for decryptor in field.previously:
            if isinstance(decryptor, FernetDecryptor):
                decryptor.fernet()
    except EncryptionSettingsError as error:
        return str(error)
    return None


def check_unconverted(databases: Sequence[str] | None = None, **kwargs: Any) -> list[CheckMessage]:
    """Report indexed columns that contain another library's ciphertext, which lookups would miss.

    Only a sample of each column is read.

    This check runs only with ``check --database`` and ``migrate``.
    """
    if not databases or conf.settings_problems():
        return []
    allowed = conf.encryption_settings().allow_foreign_tokens
    text = "contains values of another library, which lookups would not find."
    hint = "Give the field previously=[…] until outbox_reencrypt has converted all values."
    return [
        finding("E062", f"{label_of(field)} ({alias}) {text}", hint, field)
        for field in encrypted_fields()
        if field.blind_indexes
        and not field.previously
        and field.seal_context.lower() not in allowed
        for alias in filter(is_configured, databases)
        if _has_foreign_values(field, alias)
    ]


def _has_foreign_values(field: EncryptedField, alias: str) -> bool:
    __traceback_hide__ = True
    # A pending migration may create the table or the column.
    with suppress(Error), transaction.atomic(using=alias):
        sample = rotation.FieldSource(field).stored(alias, sample=True)
        return any(map(foreign_format, sample))
    return False
