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


def use_development_keys(path: Path) -> None:
    """Put the file's keyrings into the environment. Create the file if it does not exist."""
    if not path.exists():
        path.touch(mode=0o600)
        path.write_text("".join(f"{ring}={_new_key(1)}\n" for ring in RINGS))
    read_variables(path)


def rotate_development_key(path: Path) -> None:
    """Add a new primary key and retire the old one, in the file and in this process's environment.

    Running processes lack the new key, so a rotation without downtime has two steps (docs/encryption.md).
    """
    old = os.environ["OUTBOX_KEYRING"]
    retired = old.replace(":primary:", ":retired:")
    new = f"{retired} {_new_key(len(old.split()) + 1)}"
    copy = path.with_suffix(".new.keys")  # An interrupted write must not lose the old keys.
    copy.touch(mode=0o600)
    copy.write_text(path.read_text().replace(old, new))
    copy.replace(path)
    os.environ["OUTBOX_KEYRING"] = new


def _new_key(number: int) -> str:
    return f"dev{number}:primary:{base64.b64encode(os.urandom(32)).decode()}"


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
