"""Keys for trying the example on one machine: made once, kept in a file that git ignores.

A service gets its keyrings from the environment, where whoever steals the database does not find them
(docs/encryption.md).
"""

from __future__ import annotations

import base64
import os
import re
from codecs import BOM_UTF16_BE, BOM_UTF16_LE
from io import StringIO
from pathlib import Path

import environ

#: A line whose value is followed by a space and ``#``, outside its quotes.
_WITH_COMMENT = re.compile(r"""^([^=#]+=(?:'[^']*'|"(?:\\.|[^"\\])*"|(?!['"]).*?))\s+#.*""")

RINGS = ("OUTBOX_KEYRING", "OUTBOX_INDEX_KEYRING")


def keep_development_keys(path: Path) -> None:
    """Create the key file if it does not exist. Only its owner can read it."""
    if path.exists():
        return
    keys = (base64.b64encode(os.urandom(32)).decode() for _ in RINGS)
    text = "".join(f"{ring}=dev:primary:{key}\n" for ring, key in zip(RINGS, keys, strict=True))
    path.touch(mode=0o600)
    path.write_text(text)


def read_variables(path: Path) -> None:
    """Put the variables of a file into the environment, if the file exists.

    django-environ alone would skip the first line of a file that begins with a byte order mark, and keep
    spaces and comments at the end of a line. Its ``parse_comments`` would cut a password at any ``#``.
    """
    if path.is_file():
        raw = path.read_bytes()
        text = raw.decode("utf-16" if raw.startswith((BOM_UTF16_LE, BOM_UTF16_BE)) else "utf-8-sig")
        lines = (_WITH_COMMENT.sub(r"\1", line.strip()) for line in text.splitlines())
        environ.Env.read_env(StringIO("\n".join(lines)))
