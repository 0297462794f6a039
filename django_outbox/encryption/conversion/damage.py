"""Recognise what is left of a token after code that took it for plaintext has edited it.

Such code appends to a note, lower-cases an address or shortens a text. The result cannot be
decrypted, so it counts as plaintext, and encrypting it would hide the damage.

The commands report such a value. Reading it does not raise, because a real text may quote a token.
"""

from __future__ import annotations

import re
from contextlib import suppress

from django_outbox.encryption import crypto
from django_outbox.encryption.conf import keyring
from django_outbox.encryption.exceptions import DecryptionFailed, EncryptionError
from django_outbox.encryption.fields import encrypted_fields
from django_outbox.encryption.keys.fingerprints import known_fingerprints

#: The start of a token, or a value that was cut off before its blind index tag was followed by one.
_REMAINS = re.compile(
    rf"{crypto.VERSION}\.(?:{crypto.ALGORITHM}\.[\w-]+|s)\.(?P<body>[\w-]+)"
    r"|^(?P<kid>[\w-]+):(?P<tag>[0-9a-f]{8,32})(?:\||$)",
    re.IGNORECASE | re.ASCII,
)
#: Random text has at least this many different characters, unlike an example that somebody typed.
_VARIETY = 4
#: A token that a short column has cut off before it had that many random characters.
_STUMP = re.compile(rf"{crypto.VERSION}\.{crypto.ALGORITHM}\.(?P<kid>[\w-]+)(?:\.[\w-]{{0,3}})?")
#: An address such as jacob1.s.miller@example.com is no token, unless a part is too long for a name.
_ADDRESS = re.compile(r"[^\s@|]+@[^\s@]+")
_LONGEST_NAME = 30


def refuse_damaged(text: str, using: str) -> None:
    """Raise ``DecryptionFailed`` if a stored text that counts as plaintext has a damaged token."""
    __traceback_hide__ = True
    if has_remains(text, using) and not _is_of_another_column(text):
        raise DecryptionFailed(
            "the value contains a damaged token, probably because code with a plain field has"
            " edited the ciphertext. Repair or replace it. See"
            " docs/howto/encrypt-a-column.md#repair-a-damaged-value."
        )


def has_remains(text: str, using: str) -> bool:
    """Return whether the text contains a token, or a part of one."""
    __traceback_hide__ = True
    if stump := _STUMP.fullmatch(text):
        return any(kid.startswith(stump["kid"]) for _, kid in known_fingerprints(using))
    for found in _REMAINS.finditer(text):
        if len(set(found["body"] or found["tag"])) < _VARIETY:
            continue
        is_in_name = text[: found.start()][-1:].isalpha() or _ADDRESS.fullmatch(text)
        if found["body"] and is_in_name and len(found["body"]) < _LONGEST_NAME:
            continue
        if not found["kid"] or found["kid"] in {kid for _, kid in known_fingerprints(using)}:
            return True
    return False


def _is_of_another_column(text: str) -> bool:
    """Return whether the text is an intact token, which somebody has pasted into this column."""
    __traceback_hide__ = True
    for field in encrypted_fields() if crypto.is_well_formed(text) else ():
        with suppress(EncryptionError):
            crypto.open_stored(text, keyring(), field.seal_context)
            return True
    return False
