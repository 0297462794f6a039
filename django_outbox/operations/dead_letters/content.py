"""Store the bytes of a dead letter in its row, encrypted if the project has a keyring."""

from __future__ import annotations

import json
from base64 import b64decode, b64encode
from typing import Any

from django_outbox.consumers.failures import has_keyring
from django_outbox.idempotency.sealing import Binding, token_in
from django_outbox.models import StoredDeadLetter
from django_outbox.transports.dead_letters import RawLetter


def content_of(raw: RawLetter, fingerprint: str) -> dict[str, Any]:
    """Convert a dead letter from the broker's format to the value for ``StoredDeadLetter.content``.

    The value is encrypted if the project has a keyring. In that case, call ``verify_key()`` first.
    ``fingerprint`` is the row's ``StoredDeadLetter.fingerprint``. The encrypted value is tied to
    it, and cannot be decrypted in a row with a different one.
    """
    __traceback_hide__ = True
    parts = [[name, None if value is None else b64encode(value).decode()] for name, value in raw]
    content = {"parts": parts}
    return _binding(fingerprint).encrypt(json.dumps(content)) if has_keyring() else content


def raw_in(row: StoredDeadLetter) -> RawLetter:
    """Return the content of a stored dead letter in the broker's format, decrypted if necessary.

    The row must still have the status ``dead``, because the content is removed afterwards.

    :raises EncryptionError: If the content cannot be decrypted.
    """
    __traceback_hide__ = True
    token = token_in(row.content)
    content: Any = json.loads(_binding(row.fingerprint).decrypt(token)) if token else row.content
    return [(name, None if text is None else b64decode(text)) for name, text in content["parts"]]


def _binding(fingerprint: str) -> Binding:
    return Binding("django_outbox.storeddeadletter.content", fingerprint)
