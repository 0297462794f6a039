"""The deployment check for the arguments of tasks that are stored in plaintext."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, Final

from django.core import checks

from django_outbox.conf import outbox_settings
from django_outbox.messages.routing import CELERY_TASKS
from django_outbox.parts import has_keyring, should_encrypt

_ADD_KEYRING: Final = (
    "Add 'django_outbox.encryption' to INSTALLED_APPS, and a default keyring to OUTBOX_ENCRYPTION."
)


def check_encryption(**kwargs: Any) -> Iterator[checks.CheckMessage]:
    """Warn about each kind of Celery call whose arguments the outbox keeps without encrypting them."""
    settings = outbox_settings()
    if settings.celery.durable and not has_keyring():
        yield plaintext_arguments("durable tasks", _ADD_KEYRING)
    if CELERY_TASKS in settings.publishers and not should_encrypt(settings.celery.seal):
        hint = how_to_encrypt("OUTBOX['CELERY']['SEAL']")
        yield plaintext_arguments("the calls that OutboxCelery stores", hint)


def how_to_encrypt(setting: str) -> str:
    """Return the hint to add a keyring, or else to remove the setting that turns encryption off."""
    return f"Remove {setting}." if has_keyring() else _ADD_KEYRING


def plaintext_arguments(whose: str, hint: str) -> checks.Warning:
    return checks.Warning(
        f"The arguments of {whose} are kept in the database in plaintext, including any passwords,"
        " tokens and personal data.",
        hint=f"{hint} Then run outbox_reencrypt to encrypt the stored arguments. If no argument is"
        " sensitive, silence this check.",
        id="django_outbox.W310",
    )
