"""Mask the personal values of a message in the reason that its handler gives for a failure.

A reason is logged and stored in plaintext, where no erasure reaches it. The exception itself is changed,
because signals, error trackers and Celery's results get it too. A value that the handler has
reformatted, or has taken from elsewhere, is not recognised.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterator, Sequence
from typing import Any, Final

from django_outbox.encryption.wrapper import WRAPPER
from django_outbox.event_types.registry import find_event_type
from django_outbox.event_types.schemas import member_at
from django_outbox.event_types.sensitive_fields import Mark
from django_outbox.exceptions import (
    PostponeConsumer,
    PostponeMessage,
    RejectMessage,
    RetryMessage,
)
from django_outbox.messages import Message, read_json

_WITH_REASON: Final = (RejectMessage, RetryMessage, PostponeMessage, PostponeConsumer)
#: A value of at most this length is masked only as a whole word, so that "4" does not spoil "HTTP 404".
_SHORT: Final = 3


def mask_reason(error: Exception, stored: Sequence[Message], read: Sequence[Message]) -> None:
    """Mask the messages' personal values in the exception's reason, if a handler has given it one.

    ``stored`` and ``read`` are the same messages, before and after their decryption.
    """
    __traceback_hide__ = True
    reason: object = getattr(error, "reason", None) if _has_handlers_reason(error) else None
    if reason is None or isinstance(reason, BaseException):
        return
    text = str(reason)
    spellings = {
        spelling
        for pair in zip(stored, read, strict=True)
        for value in _personal_values(*pair)
        for spelling in _spellings(value)
        if 0 < len(spelling) <= len(text)
    }
    if not spellings:
        return
    from django_outbox.encryption.masking import MASK

    patterns = map(_pattern, sorted(spellings, key=len, reverse=True))
    masked = re.sub("|".join(patterns), MASK, text, flags=re.IGNORECASE)
    if masked != text:
        vars(error)["reason"] = masked
        error.args = tuple(masked if str(each) == text else each for each in error.args)


def _has_handlers_reason(error: Exception) -> bool:
    kind = type(error)
    if kind.__module__.startswith("django_outbox."):  # Our own subclasses have fixed texts.
        return kind in _WITH_REASON
    names = {(each.__module__, each.__name__) for each in kind.__mro__}
    return isinstance(error, _WITH_REASON) or ("celery.exceptions", "Reject") in names


def _personal_values(stored: Message, read: Message) -> list[Any]:
    """Return the values of the marked fields, or without an event type, of those that were encrypted."""
    __traceback_hide__ = True
    if event_type := find_event_type(read.topic, read.schema_version):
        fields = event_type.sensitive_fields.members(read_json(read.body), Mark.SENSITIVE)
        return [field.value for field in fields]
    if stored.body == read.body or f'"{WRAPPER}"' not in stored.body:
        return []
    from django_outbox.event_types.sealing import find_encrypted_fields

    payload = read_json(read.body)
    encrypted = find_encrypted_fields(read_json(stored.body))
    return [member_at(payload, field.pointer) for field in encrypted]


def _spellings(value: Any) -> Iterator[str]:
    """Yield each text and number in the value, as ``str()``, ``repr()`` and JSON write it."""
    __traceback_hide__ = True
    if isinstance(value, dict | list):
        for each in value.values() if isinstance(value, dict) else value:
            yield from _spellings(each)
    elif value is not None:
        text = str(value).strip()
        yield from (text, repr(text)[1:-1], json.dumps(text)[1:-1])


def _pattern(spelling: str) -> str:
    __traceback_hide__ = True
    escaped = re.escape(spelling)
    return escaped if len(spelling) > _SHORT else f"(?<![a-z0-9]){escaped}(?![a-z0-9])"
