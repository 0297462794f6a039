"""Recognise ciphertext of other libraries in a column that is supposed to hold plaintext.

Encrypting such a text would make the ciphertext the field's value. The structure of the text is
checked, so plaintext that merely begins like ciphertext is not affected.
"""

from __future__ import annotations

import re
from base64 import b64decode

#: PostgreSQL writes ``bytea`` like this when the column is converted to text.
_HEX = re.compile(r"\\x((?:[0-9a-f]{2})+)")
_BASE64_FERNET = r"(gAAAAA[A-Za-z0-9_+/-]{92,})={0,2}"
#: Matches a text that is one Fernet token, also in the form ``b'…'`` that ``str()`` gives for
#: bytes.
_WHOLE = re.compile(rf"(?:b')?{_BASE64_FERNET}'?")
#: Matches a Fernet token in JSON text. Libraries encrypt a JSON document as one string, or each of
#: its values separately.
_IN_JSON = re.compile(rf'"{_BASE64_FERNET}"')
#: The combined size in bytes of a Fernet token's version, timestamp, initialisation vector and
#: signature.
_FERNET_OVERHEAD = 1 + 8 + 16 + 32
#: Matches the start of a value from pgcrypto's ``pgp_sym_encrypt()`` or ``pgp_pub_encrypt()``.
_PGCRYPTO = re.compile(rb"\xc3[\x04\x0c\x0d]\x04|\xc1[\xc0-\xdf].\x03", re.DOTALL)


def foreign_format(stored: str) -> str | None:
    """Return the name of the format if the text is another library's ciphertext, or None.

    The bytes of a binary column are expected as Latin-1, or in PostgreSQL's hexadecimal notation.
    """
    __traceback_hide__ = True
    if hexadecimal := _HEX.fullmatch(stored):
        data = bytes.fromhex(hexadecimal[1])
        if _PGCRYPTO.match(data):
            return "pgcrypto"
        stored = data.decode("latin-1")
    # django-cryptography stores the token without base64.
    if stored.startswith("\x80") and _is_fernet(stored.encode("latin-1", "replace")):
        return "Fernet"
    text = stored.strip()
    found = (
        _IN_JSON.finditer(text) if text.startswith(("{", "[", '"')) else [_WHOLE.fullmatch(text)]
    )
    for match in filter(None, found):
        token = match[1].replace("-", "+").replace("_", "/")
        if len(token) % 4 != 1 and _is_fernet(b64decode(f"{token}==")):
            return "Fernet"
    return None


def _is_fernet(data: bytes) -> bool:
    blocks, rest = divmod(len(data) - _FERNET_OVERHEAD, 16)
    return data.startswith(b"\x80\0\0\0") and blocks > 0 and rest == 0
