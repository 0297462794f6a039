"""Convert the attachments of a mail to values that can be stored as JSON, and back.

A MIME part is stored as its text. Writing and parsing that text changes the line ends of a file
and can change a header, such as a file name with an umlaut. The *details* of a part undo that.
"""

from __future__ import annotations

import email
import email.policy
from email.generator import BytesGenerator
from email.message import Message, MIMEPart
from email.mime.base import MIMEBase
from io import BytesIO
from typing import Any

import django
from django.core.mail import EmailAttachment, EmailMessage
from django.utils.encoding import force_bytes
from django.utils.functional import Promise

from django_outbox.mail.values import packed, text_of, unpacked

type Details = dict[str, Any] | None


def packed_attachment(attachment: Any) -> tuple[Any, Details]:
    """Return the stored form of an item of ``EmailMessage.attachments``, and its details."""
    __traceback_hide__ = True
    if isinstance(attachment, Message):
        raw = flattened(attachment)
        return packed(raw), _details(attachment, raw)
    filename, data, mimetype = (*attachment, None)[:3]
    details = None
    data = data.message() if isinstance(data, EmailMessage) else data
    if isinstance(data, Message):
        details = {"is_legacy": not isinstance(data, MIMEPart)}
        data = flattened(data)
    elif not isinstance(data, str | bytes | bytearray | memoryview | Promise):
        data = force_bytes(data)
    return [filename and text_of(filename), packed(data), mimetype], details


def unpacked_attachment(stored: Any, details: Details) -> Any:
    """Return the item of ``EmailMessage.attachments`` that ``packed_attachment()`` was given."""
    __traceback_hide__ = True
    if isinstance(stored, dict):
        return _restored(unpacked(stored), details or {"is_legacy": django.VERSION < (6, 0)})
    filename, data, mimetype = stored
    data = unpacked(data)
    return EmailAttachment(filename, _restored(data, details) if details else data, mimetype)


def flattened(message: Message) -> bytes:
    """Return the text of a MIME message or part."""
    # as_bytes() of a legacy message would change lines that begin with "From ".
    written = BytesIO()
    BytesGenerator(written, mangle_from_=False).flatten(message, linesep="\n")
    return written.getvalue()


class _LegacyPart(MIMEBase):
    """A parsed part that Django and Anymail treat like the classes of ``email.mime``."""

    def __init__(self, policy: Any = email.policy.compat32) -> None:
        Message.__init__(self, policy)


def _details(original: Message, raw: bytes) -> Details:
    """Return how the part and each of its subparts differ from the result of parsing ``raw``."""
    __traceback_hide__ = True
    details: dict[str, Any] = {"is_legacy": not isinstance(original, MIMEPart)}
    parts = list(original.walk())
    copies = list(_restored(raw, details).walk())
    if len(parts) == len(copies):
        details["parts"] = [_difference(*pair) for pair in zip(parts, copies, strict=True)]
    return details


def _difference(part: Message, copy: Message) -> dict[str, Any]:
    __traceback_hide__ = True
    found: dict[str, Any] = {}
    if part.items() != copy.items() and all(isinstance(each, str) for each in part.values()):
        found["headers"] = [[name, str(value)] for name, value in part.items()]
    if (data := part.get_payload(decode=True)) != copy.get_payload(decode=True):
        encoding = str(part["Content-Transfer-Encoding"]).lower()
        is_encoded = encoding in ("base64", "quoted-printable")
        found["payload"] = packed(part.get_payload() if is_encoded else data)
    return found


def _restored(raw: bytes, details: dict[str, Any]) -> Message:
    __traceback_hide__ = True
    whole: Any
    if details["is_legacy"]:
        whole = email.message_from_bytes(raw, _LegacyPart)
    else:
        whole = email.message_from_bytes(raw, policy=email.policy.default)
    for part, difference in zip(list(whole.walk()), details.get("parts", ()), strict=False):
        if "headers" in difference:
            for name in set(part.keys()):
                del part[name]
            for name, value in difference["headers"]:
                part[name] = value
        if "payload" in difference:
            part.set_payload(unpacked(difference["payload"]))
    restored: Message = whole
    return restored
