"""Encrypt stored HTTP responses and the outcomes of external calls.

An encrypted value is stored in the row's JSON column as ``{"$encrypted": <JWE>}``, in the format of
a payload's personal fields. It is bound to its row, so it cannot be copied into another.
"""

from __future__ import annotations

import json
import re
from base64 import b64decode, b64encode
from dataclasses import dataclass
from typing import Any, Final
from uuid import UUID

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

    @classmethod
    def of_response(cls, key_digest: str) -> Binding:
        """Return the ``Binding`` for the ``StoredResponse`` row that has this ``key_digest``."""
        return cls("django_outbox.storedresponse.headers", key_digest)

    @classmethod
    def of_outcome(cls, message_id: UUID, name: str) -> Binding:
        """Return the ``Binding`` for the stored outcome of a ``once_outside()`` request.

        ``message_id`` and ``name`` identify the request's ``ExternalCall`` row.
        """
        return cls("django_outbox.externalcall.outcome", str(message_id), name)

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


def encrypted_response(
    key_digest: str, headers: dict[str, str], body: bytes | None
) -> dict[str, Any]:
    """Encrypt an HTTP response, and return the column values for its ``StoredResponse`` row.

    The headers and the body are encrypted together into ``headers``, and ``body`` is None.
    """
    __traceback_hide__ = True
    text = json.dumps({"headers": headers, "body": b64encode(body or b"").decode()})
    return {"headers": Binding.of_response(key_digest).encrypt(text), "body": None}


def response_in(row: Any) -> tuple[dict[str, str], bytes]:
    """Return the headers and the body of a ``StoredResponse``, whether it is encrypted or not."""
    __traceback_hide__ = True
    token = token_in(row.headers)
    if token is None:
        return row.headers, bytes(row.body or b"")
    response = json.loads(Binding.of_response(row.key_digest).decrypt(token))
    return response["headers"], b64decode(response["body"])
