"""Make untrusted text safe to display and short enough to store. This module does no I/O."""

from __future__ import annotations

import re
from typing import Final

#: Control characters (C0, DEL and C1), line and paragraph separators, characters that change the
#: direction of the text, and lone surrogates, which no stream can encode.
_UNSAFE: Final = re.compile(
    r"[\x00-\x1f\x7f-\x9f\u061c\u200e\u200f\u2028-\u202e\u2066-\u2069\ud800-\udfff]"
)
_SHORT_ESCAPES: Final = {"\n": r"\n", "\r": r"\r", "\t": r"\t"}
_GAP: Final = " … "
#: The maximum number of characters that are stored in a ``last_error`` column.
LAST_ERROR_LENGTH: Final = 2000
#: The maximum in a heartbeat or a summary. It leaves room for an error that ends with a command to run.
SHOWN_ERROR_LENGTH: Final = 600


def printable(text: str) -> str:
    """Return the text as one line that cannot control a terminal.

    Unsafe characters are escaped as in JSON, so a line of JSON keeps its meaning. Escaping a second time
    changes nothing.
    """
    return _UNSAFE.sub(lambda found: _SHORT_ESCAPES.get(found[0], rf"\u{ord(found[0]):04x}"), text)


def shortened(text: str, limit: int) -> str:
    """Return at most ``limit`` characters of the text, leaving out its middle.

    An error begins with what happened and ends with how to fix it, so both ends are kept.
    """
    if len(text) <= limit:
        return text
    head = (limit - len(_GAP)) // 2
    tail = limit - len(_GAP) - head
    return f"{text[:head]}{_GAP}{text[-tail:]}"


def storable_text(text: str, limit: int = LAST_ERROR_LENGTH) -> str:
    """Shorten the text, and replace NUL and lone surrogates, which a text column cannot store."""
    return shortened(text, limit).replace("\0", "\ufffd").encode(errors="replace").decode()
