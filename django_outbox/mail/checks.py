"""System checks of the e-mail that is sent through the outbox."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from django.apps import apps
from django.conf import settings
from django.core import checks

from django_outbox.encryption.conf import (
    INDEX,
    is_index_left_out,
    required_keyrings,
    settings_problems,
)
from django_outbox.exceptions import ImproperlyConfiguredOutbox
from django_outbox.mail.mailers import real_backend
from django_outbox.parts import defined_mailers, has_keyring, outbox_mailers


def check_backends(**kwargs: Any) -> Iterator[checks.CheckMessage]:
    """Check that each e-mail backend that writes to the outbox names a real backend to send with.

    Also report that ``OUTBOX["MAIL"]["BACKEND"]`` is ignored because ``MAILERS`` is set.
    """
    for mailer in outbox_mailers():
        try:
            real_backend(mailer)
        except ImproperlyConfiguredOutbox as error:
            hint = "See docs/howto/send-email.md."
            yield checks.Error(str(error), hint=hint, id="django_outbox.E140")
    options = getattr(settings, "OUTBOX", {}).get("MAIL") or {}
    if "BACKEND" in options and defined_mailers() is not None:
        yield checks.Error(
            "OUTBOX['MAIL']['BACKEND'] is ignored, because MAILERS is set.",
            hint="Remove it, and name the real mailer in the option 'using' of the outbox's mailer.",
            id="django_outbox.E141",
        )


def check_index_keyring(**kwargs: Any) -> Iterator[checks.CheckMessage]:
    """Warn if the variable of the keyring ``index`` is missing, and only mail would use it."""
    if (
        not (outbox_mailers() and apps.is_installed("django_outbox.encryption"))
        or settings_problems()
    ):
        return
    if is_index_left_out() and INDEX not in required_keyrings():
        yield checks.Warning(
            "The environment variable OUTBOX_INDEX_KEYRING is empty or not set, so new mail cannot be"
            " found or forgotten by its address.",
            hint="If you have no index key yet, generate one with: manage.py outbox_keys generate",
            id="django_outbox_encryption.W002",
        )


def check_encryption(**kwargs: Any) -> Iterator[checks.CheckMessage]:
    """Warn if e-mail is stored in the outbox in plaintext, because encryption is not set up.

    This check runs only with ``--deploy``.
    """
    if outbox_mailers() and not has_keyring():
        yield checks.Warning(
            "E-mail is stored in the outbox in plaintext, including links that reset a password.",
            hint="Add 'django_outbox.encryption' to INSTALLED_APPS and configure a keyring.",
            id="django_outbox.W142",
        )
