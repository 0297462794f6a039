"""Store the bytes of a dead letter in its row, encrypted if the project has a keyring."""

from __future__ import annotations

import bz2
import json
import lzma
import re
import zlib
from base64 import b64decode, b64encode
from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING, Any, Final

from django_outbox.messages.compression import decompressed
from django_outbox.models import StoredDeadLetter
from django_outbox.models.encrypted_json import Binding, token_in
from django_outbox.parts import has_keyring

if TYPE_CHECKING:
    from django_outbox.transports.dead_letters import RawLetter

#: A compact JWE. Its first part is a JSON object in Base64.
_TOKEN: Final = re.compile(rb"eyJ[\w-]{1,8192}+(?:\.[\w-]++){4}")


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


def tokens_in(raw: RawLetter) -> Iterator[str]:
    """Yield whatever looks like an encrypted payload field, in any broker's format."""
    __traceback_hide__ = True
    for _, value in raw:
        yield from (token.decode() for token in _TOKEN.findall(decompressed(value or b"")))


def replace_tokens(raw: RawLetter, replace: Callable[[str], str]) -> RawLetter:
    """Return the dead letter with each encrypted payload field replaced, and all other bytes kept.

    Only JSON is changed, also if it is compressed. A binary format stores the length of each text.
    """
    __traceback_hide__ = True
    return [(name, value and _with_tokens(value, replace)) for name, value in raw]


def _with_tokens(part: bytes, replace: Callable[[str], str]) -> bytes:
    __traceback_hide__ = True
    old = decompressed(part)
    new = _TOKEN.sub(lambda found: replace(found[0].decode()).encode(), old)
    if new == old:
        return part
    try:
        json.loads(old, parse_int=str)
    except ValueError, RecursionError:
        return part
    if old == part:
        return new
    # A header names the method, so it must stay the same.
    if part.startswith(b"BZh"):
        return bz2.compress(new)
    return lzma.compress(new) if part.startswith(b"\xfd7zXZ") else zlib.compress(new)


def _binding(fingerprint: str) -> Binding:
    return Binding("django_outbox.storeddeadletter.content", fingerprint)
