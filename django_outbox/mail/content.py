"""Convert an ``EmailMessage`` to a value that can be stored as JSON, and back.

The message's attributes are stored rather than only its MIME text, because the backends of mail services read
the attributes. The MIME text is stored as well if the message's class builds it in its own way.
This is a stored format: add fields, but never change the meaning of one.
"""

from __future__ import annotations

import copy
import email
import email.policy
import re
from base64 import b64decode, b64encode
from collections.abc import Mapping, Sequence
from contextlib import suppress
from datetime import date, datetime
from decimal import Decimal
from email.generator import BytesGenerator
from email.message import Message, MIMEPart
from email.mime.base import MIMEBase
from email.utils import formatdate, make_msgid
from io import BytesIO
from typing import Any, Final, TypeAlias
from uuid import UUID

import django
from django.conf import settings
from django.core.mail import DNS_NAME, EmailMessage, EmailMultiAlternatives
from django.utils.encoding import force_bytes, force_str
from django.utils.functional import Promise

Content: TypeAlias = dict[str, Any]

_ADDRESS_LISTS: Final = ("to", "cc", "bcc", "reply_to")
#: The attributes of an ``EmailMessage`` that are handled explicitly, and so are left out when its
#: other attributes are stored.
_KNOWN: Final = frozenset(
    {*_ADDRESS_LISTS, "subject", "body", "from_email", "extra_headers"}
    | {"attachments", "alternatives", "connection"}
)
#: Attributes of an ``EmailMessage`` that a subclass may set on the class instead of the instance.
_OF_THE_CLASS: Final = ("content_subtype", "encoding", "mixed_subtype", "alternative_subtype")
#: The methods with which Django builds the MIME text.
_RENDERING: Final = tuple(
    name for name in dir(EmailMultiAlternatives) if re.fullmatch("message|_[a-z].*", name)
)
_LINE_END: Final = re.compile(rb"\r\n|\n|\r")


def content_size(message: EmailMessage) -> int:
    """Return the size in bytes of the message's body, alternatives and attachments, before
    encoding.
    """
    __traceback_hide__ = True
    parts = [message.body, *(each[0] for each in getattr(message, "alternatives", ()))]
    parts += [each if isinstance(each, Message) else each[1] for each in message.attachments]
    return sum(map(_size, parts))


def to_content(message: EmailMessage) -> Content:
    """Return the message as a JSON value, with a fixed ``Message-ID`` and ``Date``. The message is not changed.

    Raises ``ValueError`` as Django's backends do, for example if a header contains a line break.
    """
    __traceback_hide__ = True
    message = copy.copy(message)
    message.extra_headers = _with_identity(message.extra_headers)
    recipients = [str(each) for each in message.recipients()]
    # Rendering checks the headers, but the envelope has addresses that are in no header.
    if any("\r" in each or "\n" in each for each in (*recipients, str(message.from_email))):
        raise ValueError("An e-mail address must not contain a line break.")
    encoding = message.encoding or settings.DEFAULT_CHARSET
    content = {
        "subject": _text(message.subject),
        "body": force_str(message.body or "", encoding, errors="surrogateescape"),
        "from_email": _text(message.from_email),
        **{name: [str(each) for each in getattr(message, name)] for name in _ADDRESS_LISTS},
        "recipients": recipients,
        "headers": {str(name): str(value) for name, value in message.extra_headers.items()},
        "alternatives": [
            [_packed(text), mimetype] for text, mimetype in getattr(message, "alternatives", ())
        ],
        "attachments": [_packed_attachment(each) for each in message.attachments],
        "attributes": _other_attributes(message),
    }
    if _renders_itself(message):
        content["mime"] = _packed(_flattened(message.message()))
    else:
        # Rendering is only a check here, so skip the slow encoding of files.
        message.attachments = [
            (each[0], b"", *each[2:])
            if isinstance(each, tuple) and isinstance(each[1], bytes)
            else each
            for each in message.attachments
        ]
        message.message()
    return content


def for_recipients(content: Content, recipients: Sequence[str]) -> Content:
    """Return a copy of the stored mail that is sent only to these addresses.

    Its visible ``To`` and ``Cc`` headers stay the same.
    """
    __traceback_hide__ = True
    shown = {name.title(): ", ".join(content[name]) for name in ("to", "cc") if content[name]}
    only = {"to": [], "cc": [], "bcc": list(recipients), "recipients": list(recipients)}
    return {**content, **only, "headers": {**shown, **content["headers"]}}


class StoredEmail(EmailMultiAlternatives):
    """An ``EmailMessage`` that was rebuilt from its stored form in the outbox, ready to be sent."""

    def __init__(self, content: Content) -> None:
        __traceback_hide__ = True
        super().__init__(
            content["subject"],
            content["body"],
            content["from_email"],
            headers=dict(content["headers"]),
            alternatives=[(_unpacked(text), kind) for text, kind in content["alternatives"]],
            **{name: content[name] for name in _ADDRESS_LISTS},
        )
        self.from_email = content["from_email"]  # The constructor replaces None.
        for attachment in content["attachments"]:
            if isinstance(attachment, dict):
                self.attach(_parsed_part(_unpacked(attachment)))
            else:
                filename, data, mimetype = attachment
                self.attach(filename, _unpacked(data), mimetype)
        vars(self).update({name: _unpacked(each) for name, each in content["attributes"].items()})
        self._recipients: list[str] = content["recipients"]
        self._addresses = super().recipients()
        self._mime: bytes | None = _unpacked(content.get("mime"))

    def recipients(self) -> list[str]:
        """Return the recipients that the mail had when it was stored.

        If a backend has since changed ``to``, ``cc`` or ``bcc``, return the new addresses instead.
        """
        current = super().recipients()
        return list(self._recipients) if current == self._addresses else current

    def message(self, **options: Any) -> Any:
        """Return the MIME message.

        If the original mail's class built its own MIME text, return exactly that stored text.
        """
        __traceback_hide__ = True
        if self._mime is None:
            return super().message(**options)
        policy = options.get("policy", email.policy.default)
        parsed = email.message_from_bytes(self._mime, _Verbatim, policy=policy)
        parsed.original = self._mime
        return parsed


class _Verbatim(email.message.EmailMessage):
    """A parsed message that is written exactly as it was read, so that a signature in it stays valid."""

    original: bytes | None = None

    def as_bytes(self, unixfrom: bool = False, policy: Any = None, linesep: str = "") -> bytes:
        if self.original is None:  # a part of the message
            return super().as_bytes(unixfrom, policy)
        return _LINE_END.sub((linesep or (policy or self.policy).linesep).encode(), self.original)


class _LegacyPart(MIMEBase):
    """A parsed part that Django 5.2 accepts as an attachment."""

    def __init__(self, policy: Any = email.policy.compat32) -> None:
        Message.__init__(self, policy)


def _parsed_part(raw: bytes) -> Any:
    if django.VERSION >= (6, 0):
        part_class: Any = MIMEPart
        return email.message_from_bytes(raw, part_class, policy=email.policy.default)
    return email.message_from_bytes(raw, _LegacyPart)


def _text(value: Any) -> str | None:
    """Return the value as text, but keep None, which tells some mail services to use their template."""
    return None if value is None else str(value)


def _with_identity(headers: Mapping[str, Any]) -> dict[str, Any]:
    given = {str(name).lower() for name in headers}
    fixed = dict(headers)
    if "message-id" not in given:
        fixed["Message-ID"] = make_msgid(domain=str(DNS_NAME))
    if "date" not in given:
        fixed["Date"] = formatdate(localtime=settings.EMAIL_USE_LOCALTIME)
    return fixed


def _renders_itself(message: EmailMessage) -> bool:
    """Return whether a subclass, or the instance, replaces a method that builds the MIME text."""
    owners = [each for each in type(message).__mro__ if each not in EmailMultiAlternatives.__mro__]
    return any(name in vars(owner) for owner in (message, *owners) for name in _RENDERING)


def _other_attributes(message: EmailMessage) -> dict[str, Any]:
    """Return the message's non-standard attributes, such as ``tags``, in a form that JSON can hold.

    The backends of mail services read them. Values that cannot be converted are left out.
    """
    __traceback_hide__ = True
    found = {
        name: getattr(message, name)
        for name in _OF_THE_CLASS
        if hasattr(message, name)
        and getattr(message, name) != getattr(EmailMultiAlternatives, name, None)
    }
    packed = {}
    for name, value in (found | vars(message)).items():
        if name not in _KNOWN and not name.startswith("_"):
            with suppress(TypeError, RecursionError):
                packed[name] = _packed(value)
    return packed


def _packed_attachment(attachment: Any) -> Any:
    __traceback_hide__ = True
    if isinstance(attachment, Message):
        return _packed(_flattened(attachment))
    filename, data, mimetype = (*attachment, None)[:3]
    data = data.message() if isinstance(data, EmailMessage) else data
    if isinstance(data, Message):
        data = _flattened(data)
    elif not isinstance(data, str | bytes | bytearray | memoryview | Promise):
        data = force_bytes(data)
    return [filename and str(filename), _packed(data), mimetype]


def _flattened(message: Message) -> bytes:
    # as_bytes() of a legacy message would change lines that begin with "From ".
    written = BytesIO()
    BytesGenerator(written, mangle_from_=False).flatten(message, linesep="\n")
    return written.getvalue()


def _size(part: Any) -> int:
    __traceback_hide__ = True
    part = part.message() if isinstance(part, EmailMessage) else part
    if isinstance(part, Message):
        leaves = (each.get_payload(decode=True) for each in part.walk())
        return sum(len(each or b"") for each in leaves)
    if isinstance(part, bytes | bytearray | memoryview):
        return len(part)
    return len(str(part or "").encode(errors="replace"))


#: How to read each type that JSON lacks. Such a value is stored as a dict with the type's name as its only key.
_READERS: Final[Mapping[str, Any]] = {
    "bytes": b64decode,
    "datetime": datetime.fromisoformat,
    "date": date.fromisoformat,
    "decimal": Decimal,
    "uuid": UUID,
    "dict": lambda pairs: {_unpacked(key): _unpacked(value) for key, value in pairs},
}


def _packed(value: Any) -> Any:
    """Return a plain value in a form that JSON can hold. Raise ``TypeError`` for any other object."""
    __traceback_hide__ = True
    match value:
        case None | bool() | int() | float():
            return value
        case str() | Promise():
            return str(value)
        case bytes() | bytearray() | memoryview():
            return {"bytes": b64encode(value).decode()}
        case date():
            return {"datetime" if isinstance(value, datetime) else "date": value.isoformat()}
        case Decimal() | UUID():
            return {"decimal" if isinstance(value, Decimal) else "uuid": str(value)}
        case list() | tuple():
            return [_packed(each) for each in value]
        case dict():
            return {"dict": [[_packed(key), _packed(each)] for key, each in value.items()]}
    raise TypeError(f"A {type(value).__name__} cannot be stored as part of an e-mail.")


def _unpacked(value: Any) -> Any:
    __traceback_hide__ = True
    if isinstance(value, dict):
        ((kind, stored),) = value.items()
        return _READERS[kind](stored)
    return [_unpacked(each) for each in value] if isinstance(value, list) else value
