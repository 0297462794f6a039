"""The system check for encrypting stored HTTP responses and the outcomes of external requests."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from django.apps import apps
from django.core.checks import CheckMessage, Error

from django_outbox.conf import outbox_settings

_SETTINGS = ("SEAL_RESPONSES", "SEAL_OUTCOMES")


def check_sealing(**kwargs: Any) -> Iterator[CheckMessage]:
    """Report an error if ``SEAL_RESPONSES`` or ``SEAL_OUTCOMES`` is on, but encryption is not set up."""
    names = [name for name in _SETTINGS if getattr(outbox_settings(), name.lower())]
    if not names:
        return
    from django_outbox.encryption import conf as encryption

    if encryption.settings_problems():
        return
    has_keyring = encryption.DEFAULT in encryption.encryption_settings().providers
    if has_keyring and apps.is_installed("django_outbox.encryption"):
        return
    for name in names:
        yield Error(
            f"OUTBOX[{name!r}] is on, but encryption is not set up.",
            hint="Add 'django_outbox.encryption' to INSTALLED_APPS, set"
            " OUTBOX_ENCRYPTION['KEYRINGS_FROM_ENV'] to True, set OUTBOX_KEYRING, and run migrate.",
            id="django_outbox_encryption.E063",
        )
