"""Encrypt the value of a JSON column, such as a stored dead letter or a stored HTTP response.

An encrypted value is stored as ``{"$encrypted": <JWE>}``, in the format of a payload's personal
fields. It is bound to its row, so it cannot be copied into another.
"""

from __future__ import annotations

import re
from dataclasses import dataclass
from typing import Any, Final

from django.apps import apps

from django_outbox.encryption.exceptions import EncryptionError
from django_outbox.exceptions import ImproperlyConfiguredOutbox

ENCRYPTED: Final = "$encrypted"
_JWE: Final = re.compile(r"eyJ[\w-]+(?:\.[\w-]*){4}", re.ASCII)


@dataclass(frozen=True, slots=True)
class Binding:
    """The column and row to which an encrypted value is bound, so that it decrypts only there."""

    column: str
    row: str
    name: str = ""

    def encrypt(self, text: str) -> dict[str, str]:
        """Encrypt JSON text, and return the value for the JSON column.

        The keyring's primary key is used. Call ``verify_key()`` first.
        """
        __traceback_hide__ = True
        from django_outbox.encryption.conf import keyring
        from django_outbox.encryption.jwe import seal_member

        return {ENCRYPTED: seal_member(text, keyring=keyring(), **self._place())}

    def decrypt(self, token: str) -> str:
        """Decrypt a value of this column and row to JSON text, or raise ``EncryptionError``."""
        __traceback_hide__ = True
        from django_outbox.encryption.conf import keyring
        from django_outbox.encryption.jwe import open_member

        ring = keyring()
        try:
            return open_member(token, keyring=ring, **self._place())
        except EncryptionError as error:
            error.place = self.column
            raise

    def _place(self) -> dict[str, Any]:
        return {"topic": self.column, "message_id": self.row, "pointer": f"/{self.name}"}


def verify_key(alias: str) -> None:
    """Raise an error unless values can be encrypted for this database.

    Call this before the work whose result is to be stored, so that a missing key stops the work
    instead of losing its result.
    """
    if not apps.is_installed("django_outbox.encryption"):
        raise ImproperlyConfiguredOutbox(
            "SEAL_RESPONSES and SEAL_OUTCOMES need 'django_outbox.encryption' in INSTALLED_APPS."
        )
    from django_outbox.encryption.conf import keyring
    from django_outbox.encryption.keys.fingerprints import verify_for_writing  # It needs that app.

    verify_for_writing(keyring(), alias)


def token_in(stored: Any) -> str | None:
    """Return the ciphertext in a JSON column's value, or None if the value is plaintext."""
    token = stored.get(ENCRYPTED) if isinstance(stored, dict) and len(stored) == 1 else None
    return token if isinstance(token, str) and _JWE.fullmatch(token) else None
