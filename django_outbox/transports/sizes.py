"""Refuse a received message by its size before it is parsed. Parsing can take thirty times that size in memory.

``MAX_MESSAGE_BYTES`` limits the payload, but a body can be larger than its payload. So there are two checks. A body that
no permitted payload can explain is *oversized*, and is not parsed. Any other is parsed, and its payload is measured.
"""

from __future__ import annotations

import json
import re
from collections.abc import Mapping
from contextlib import suppress
from typing import Any, Final

from django_outbox.conf import outbox_settings
from django_outbox.exceptions import MalformedMessage
from django_outbox.messages.compression import decompressed

#: A JSON encoder may escape any character, which turns one byte into six. Base64 and UTF-16 add less.
_GROWTH: Final = 6
#: The room for the attributes of a CloudEvent and the options of a Celery message.
_ENVELOPE_BYTES: Final = 64 * 1024

#: The attributes of an oversized event are searched for in this many bytes at each end of its body.
_END_BYTES: Final = 16 * 1024
_ATTRIBUTE: Final = r'\s*+"[\w-]++"\s*+:\s*+(?:"(?:[^"\\]|\\.)*+"|[\w.+-]++)\s*+'
_BEFORE_DATA: Final = re.compile(rf"\s*+(\[\s*+\[\s*+)?\{{((?:{_ATTRIBUTE},)*+)")
_AFTER_DATA: Final = re.compile(rf"((?:,{_ATTRIBUTE})*+)\}}\s*+\Z")
#: What follows the only argument in the body of a Celery message: no keywords, and the options.
_AFTER_ARGUMENT: Final = re.compile(r"\]\s*+,\s*+\{\s*+\}\s*+,\s*+\{[^{}]*+\}\s*+\]\s*+\Z")


class OversizedMessage(MalformedMessage):
    """A received message exceeds ``MAX_MESSAGE_BYTES``. It can be read once that limit is raised."""


def refuse_large_payload(payload: str) -> None:
    """Raise ``OversizedMessage`` if the JSON text is larger than ``OUTBOX["MAX_MESSAGE_BYTES"]``."""
    size = len(payload.encode())
    if size > outbox_settings().max_message_bytes:
        raise _refusal(f"{size:,} bytes")


def refuse_oversized(headers: Mapping[str, Any], body: bytes) -> None:
    """Raise ``OversizedMessage`` if the body of a broker's message is too large to be parsed."""
    __traceback_hide__ = True
    largest = _GROWTH * outbox_settings().max_message_bytes + _ENVELOPE_BYTES
    if len(body) > largest:
        raise _refusal(f"{len(body):,} bytes")
    if headers.get("compression") and len(decompressed(body, largest + 1)) > largest:
        raise _refusal(f"more than {largest:,} bytes when it is decompressed")


def _refusal(size: str) -> OversizedMessage:
    limit = outbox_settings().max_message_bytes
    return OversizedMessage("body", f"has {size}; OUTBOX['MAX_MESSAGE_BYTES'] allows {limit:,}")


def abridged(headers: Mapping[str, Any], body: bytes) -> bytes:
    """Return the body, or a small one with the same attributes and no payload if it is oversized.

    A refused event needs its id and its aggregate to keep its place in the order. A structured CloudEvent has them
    before or after its data, so only the ends of the body are read. Of a compressed body, nothing is read.
    """
    __traceback_hide__ = True
    with suppress(OversizedMessage):
        refuse_oversized(headers, body)
        return body
    encoding = json.detect_encoding(body)
    start = _BEFORE_DATA.match(body[:_END_BYTES].decode(encoding, "replace"))
    if start is None:
        return b"[[null],{},{}]"
    is_call, before = start.groups()
    rest = body[-_END_BYTES:].decode(encoding, "replace")
    end = _AFTER_DATA.search(_AFTER_ARGUMENT.sub("", rest) if is_call else rest)
    after = end[1] if end else ""
    event = f'{{{before}"data":null{after}}}'
    return (f"[[{event}],{{}},{{}}]" if is_call else event).encode()
