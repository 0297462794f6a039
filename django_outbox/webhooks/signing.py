"""Secrets and ``v1`` signatures as the Standard Webhooks specification defines them.

This module does no I/O and does not import Django.

The package ``standardwebhooks`` is not used, because it would be a dependency for one HMAC.
"""

from __future__ import annotations

import hmac
import secrets
from base64 import b64decode, b64encode
from collections.abc import Iterable
from typing import Final

ID_HEADER: Final = "webhook-id"
TIMESTAMP_HEADER: Final = "webhook-timestamp"
SIGNATURE_HEADER: Final = "webhook-signature"

_PREFIX: Final = "whsec_"


def new_secret() -> str:
    """Return a new signing secret: ``whsec_`` followed by 32 random bytes in base64."""
    return _PREFIX + b64encode(secrets.token_bytes(32)).decode()


def key_of(secret: str) -> bytes:
    """Decode a ``whsec_…`` secret to the bytes of its signing key. The prefix and padding are
    optional.

    :raises ValueError: If the secret is empty or is not base64. The error does not quote the secret.
    """
    __traceback_hide__ = True
    encoded = secret.strip().removeprefix(_PREFIX).rstrip("=")
    try:
        key = b64decode(encoded + "=" * (-len(encoded) % 4), validate=True)
    except ValueError:
        key = b""
    if not key:
        raise ValueError("A Standard Webhooks secret must be 'whsec_' followed by base64 text.")
    return key


def signature(key: bytes, webhook_id: str, timestamp: int | str, body: bytes) -> str:
    """Return the signature of a request for one key, including the prefix ``v1,``."""
    __traceback_hide__ = True
    signed = f"{webhook_id}.{timestamp}.".encode(errors="replace") + body
    return "v1," + b64encode(hmac.digest(key, signed, "sha256")).decode()


def signed_headers(
    keys: Iterable[bytes], webhook_id: str, timestamp: int, body: bytes
) -> dict[str, str]:
    """Return the ``webhook-id``, ``webhook-timestamp`` and ``webhook-signature`` headers for a
    request.

    The last one has a signature for each key.
    """
    __traceback_hide__ = True
    return {
        ID_HEADER: webhook_id,
        TIMESTAMP_HEADER: str(timestamp),
        SIGNATURE_HEADER: " ".join([signature(key, webhook_id, timestamp, body) for key in keys]),
    }


def is_signed(
    keys: Iterable[bytes], webhook_id: str, timestamp: int | str, body: bytes, header: str
) -> bool:
    """Return whether the signature header has a valid signature for one of the keys.

    Signatures of other versions than ``v1`` are ignored. The age of the timestamp is not checked.
    """
    __traceback_hide__ = True
    given = header.encode(errors="replace").split()
    expected = [signature(key, webhook_id, timestamp, body).encode() for key in keys]
    return any(hmac.compare_digest(one, other) for one in expected for other in given)
