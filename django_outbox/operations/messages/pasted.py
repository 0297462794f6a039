"""Find the value or the ids in a text that was copied from a ticket, a chat or a log."""

from __future__ import annotations

import re
from typing import Final
from uuid import UUID

from django_outbox.encryption.spelling import fold, visible

_QUOTES: Final = " \"'\u2039\u203a\u300e\u300f"
_OPENING: Final = frozenset(_QUOTES + "([{<#")
_CLOSING: Final = frozenset(_QUOTES + ")]}>,;:.!?")
_UUID: Final = re.compile(
    r"(?<![0-9a-f])[0-9a-f]{8}(?:-?[0-9a-f]{4}){3}-?[0-9a-f]{12}(?![0-9a-f])", re.IGNORECASE
)
#: Celery logs a call as ``shop.mail[id]``, and the caller may have chosen any id.
_CALL: Final = re.compile(r"\.\w+\[([^\s\[\]]+)\]")
#: Each id costs a search of its own.
_MOST_IDS: Final = 3


def unwrapped(text: str) -> str:
    """Return the text without invisible characters, and without quotes and punctuation around it."""
    __traceback_hide__ = True
    text = " ".join(visible(text).split())
    start, end = 0, len(text)
    while start < end and fold(text[start]) in _OPENING:
        start += 1
    while start < end and fold(text[end - 1]) in _CLOSING:
        end -= 1
    return text[start:end].removeprefix("mailto:") or text


def uuids_in(text: str) -> list[UUID]:
    """Return the first few UUIDs in the text. They may be in capitals, and may lack hyphens."""
    __traceback_hide__ = True
    return list(dict.fromkeys(map(UUID, _UUID.findall(fold(text)))))[:_MOST_IDS]


def ids_in(text: str) -> list[str]:
    """Return the ids in the text as they may be stored. The id of a call that Celery has logged is first."""
    __traceback_hide__ = True
    uuids = (form for each in uuids_in(text) for form in (str(each), each.hex))
    return list(dict.fromkeys([*_CALL.findall(visible(text))[:1], *uuids]))


def readings(text: str) -> list[str]:
    """Return what the text may stand for, in the order in which to try it. The text itself is first."""
    __traceback_hide__ = True
    plain = unwrapped(text)
    canonical = _UUID.sub(lambda found: str(UUID(found[0])), plain)
    return list(filter(None, dict.fromkeys([text, plain, canonical, *ids_in(text)])))
