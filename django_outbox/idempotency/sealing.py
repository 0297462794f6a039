"""Encrypt stored HTTP responses and the outcomes of external calls.

models/encrypted_json.py describes the format.
"""

from __future__ import annotations

import json
from base64 import b64decode, b64encode
from typing import Any
from uuid import UUID

from django_outbox.models.encrypted_json import Binding, token_in


def response_binding(key_digest: str) -> Binding:
    """Return the ``Binding`` for the ``StoredResponse`` row that has this ``key_digest``."""
    return Binding("django_outbox.storedresponse.headers", key_digest)


def outcome_binding(message_id: UUID, name: str) -> Binding:
    """Return the ``Binding`` for the stored outcome of a ``once_outside()`` request.

    ``message_id`` and ``name`` identify the request's ``ExternalCall`` row.
    """
    return Binding("django_outbox.externalcall.outcome", str(message_id), name)


def encrypted_response(
    key_digest: str, headers: dict[str, str], body: bytes | None
) -> dict[str, Any]:
    """Encrypt an HTTP response, and return the column values for its ``StoredResponse`` row.

    The headers and the body are encrypted together into ``headers``, and ``body`` is None.
    """
    __traceback_hide__ = True
    text = json.dumps({"headers": headers, "body": b64encode(body or b"").decode()})
    return {"headers": response_binding(key_digest).encrypt(text), "body": None}


def response_in(row: Any) -> tuple[dict[str, str], bytes]:
    """Return the headers and the body of a ``StoredResponse``, whether it is encrypted or not."""
    __traceback_hide__ = True
    token = token_in(row.headers)
    if token is None:
        return row.headers, bytes(row.body or b"")
    response = json.loads(response_binding(row.key_digest).decrypt(token))
    return response["headers"], b64decode(response["body"])
