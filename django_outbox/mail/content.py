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
from collections.abc import Mapping, Sequence
from email.message import Message
from email.utils import formatdate, make_msgid
from itertools import zip_longest
from typing import Any, Final

from django.conf import settings
from django.core.mail import DNS_NAME, EmailMessage, EmailMultiAlternatives
from django.utils.encoding import force_str
from django.utils.functional import Promise

from django_outbox.mail.attachments import flattened, packed_attachment, unpacked_attachment
from django_outbox.mail.options import packed_attributes
from django_outbox.mail.values import packed, text_of, unpacked

type Content = dict[str, Any]

_ADDRESS_LISTS: Final = ("to", "cc", "bcc", "reply_to")
_IDENTITY: Final = ("Message-ID", "Date")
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


def to_content(message: EmailMessage, backend: type | None = None) -> Content:
    """Return the message as a JSON value, with a fixed ``Message-ID`` and ``Date``. The message is not changed.

    ``backend`` is the class of the real backend.

    :raises ValueError: As Django's backends do, for example if a header contains a line break.
    :raises UnstorableOption: If the backend reads an attribute that cannot be stored.
    """
    __traceback_hide__ = True
    message = _translated(message)
    added = _missing_identity(message.extra_headers)
    message.extra_headers = {**message.extra_headers, **added}
    recipients = [text_of(each) for each in message.recipients()]
    # Rendering checks the headers, but the envelope has addresses that are in no header.
    if any("\r" in each or "\n" in each for each in (*recipients, str(message.from_email))):
        raise ValueError("An e-mail address must not contain a line break.")
    encoding = message.encoding or settings.DEFAULT_CHARSET
    attachments = [packed_attachment(each) for each in message.attachments]
    content = {
        "subject": _text(message.subject),
        "body": _text(force_str(message.body, encoding, True, errors="surrogateescape")),
        "from_email": _text(message.from_email),
        **{name: _addresses(getattr(message, name)) for name in _ADDRESS_LISTS},
        "recipients": recipients,
        "headers": {
            text_of(name): value if isinstance(value, int | float | None) else text_of(value)
            for name, value in message.extra_headers.items()
        },
        "added_headers": list(added),
        "alternatives": [
            [packed(text), mimetype] for text, mimetype in getattr(message, "alternatives", ())
        ],
        "attachments": [stored for stored, _ in attachments],
        "attachment_details": [details for _, details in attachments],
        "attributes": packed_attributes(message, backend),
    }
    message.extra_headers = _as_text(message.extra_headers)
    message.body = message.body or ""
    if _renders_itself(message):
        content["mime"] = packed(flattened(message.message()))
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


def for_recipients(content: Content, recipients: Sequence[str]) -> list[Content]:
    """Return the copies of the stored mail that an SMTP server sends only to these addresses.

    That is one copy, if there is any address. Its visible ``To`` and ``Cc`` headers stay the same.
    """
    __traceback_hide__ = True
    shown = {name.title(): ", ".join(content[name]) for name in ("to", "cc") if content[name]}
    only = {"to": [], "cc": [], "bcc": list(recipients), "recipients": list(recipients)}
    return [{**content, **only, "headers": {**shown, **content["headers"]}}] if recipients else []


def addressed_to(content: Content, recipients: Sequence[str]) -> list[Content]:
    """Return the copies of the stored mail that a mail service sends only to these addresses.

    A service sends to everybody in the headers, and needs an address in ``to``. If none is left
    there, each recipient gets a copy of her own, so that those in ``bcc`` do not see each other.
    """
    __traceback_hide__ = True
    wanted = set(recipients)
    lists = {
        name: [each for each in content[name] or () if each in wanted]
        for name in ("to", "cc", "bcc")
    }
    if lists["to"]:
        return [{**content, **lists, "recipients": list(recipients)}]
    return [
        {**content, "to": [each], "cc": [], "bcc": [], "recipients": [each]} for each in recipients
    ]


class StoredEmail(EmailMultiAlternatives):
    """An ``EmailMessage`` that was rebuilt from its stored form in the outbox, ready to be sent."""

    def __init__(self, content: Content) -> None:
        __traceback_hide__ = True
        super().__init__(
            content["subject"],
            content["body"],
            content["from_email"],
            alternatives=[(unpacked(text), kind) for text, kind in content["alternatives"]],
        )
        # The constructor replaces None, which tells Anymail to use a template's value.
        for name in ("body", "from_email", *_ADDRESS_LISTS):
            setattr(self, name, copy.copy(content[name]))
        # Mail services refuse these as custom headers, so only the MIME text gets them.
        self.extra_headers = dict(content["headers"])
        self._identity = {name: self.extra_headers.pop(name) for name in _added_headers(content)}
        attachments = zip_longest(content["attachments"], content.get("attachment_details", ()))
        self.attachments = [unpacked_attachment(*each) for each in attachments]
        vars(self).update({name: unpacked(each) for name, each in content["attributes"].items()})
        self._recipients: list[str] = content["recipients"]
        self._addresses = super().recipients()
        self._mime: bytes | None = unpacked(content.get("mime"))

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
        if self._mime is not None:
            policy = options.get("policy", email.policy.default)
            parsed = email.message_from_bytes(self._mime, _Verbatim, policy=policy)
            parsed.original = self._mime
            parsed.state = _state(parsed)
            return parsed
        headers = self.extra_headers
        body = self.body
        given = {str(name).lower() for name in headers}
        identity = {
            name: each for name, each in self._identity.items() if name.lower() not in given
        }
        self.extra_headers = _as_text({**headers, **identity})
        self.body = body or ""
        try:
            return super().message(**options)
        finally:
            self.extra_headers = headers
            self.body = body


class _Verbatim(email.message.EmailMessage):
    """A parsed message that is written exactly as it was read, so that a signature in it stays valid.

    If a backend changes the message, as that of Amazon SES does to add tags, the changes are written.
    """

    original: bytes | None = None
    state: object = None

    def as_bytes(self, unixfrom: bool = False, policy: Any = None, linesep: str = "") -> bytes:
        policy = policy or self.policy
        policy = policy.clone(linesep=linesep or policy.linesep)
        if self.original is None or self.state != _state(self):  # None in a part of the message
            return super().as_bytes(unixfrom, policy)
        return _LINE_END.sub(policy.linesep.encode(), self.original)


def _state(message: Message) -> object:
    return [(each.items(), each.get_payload(decode=True)) for each in message.walk()]


def _translated(message: EmailMessage) -> EmailMessage:
    """Return a copy whose parts have no lazy texts. Anymail accepts them, but Django cannot render them."""
    __traceback_hide__ = True
    message = copy.copy(message)
    message.body = _resolved(message.body)
    message.attachments = list(map(_resolved, message.attachments))
    if alternatives := getattr(message, "alternatives", None):
        vars(message)["alternatives"] = list(map(_resolved, alternatives))
    return message


def _resolved(value: Any) -> Any:
    __traceback_hide__ = True
    if isinstance(value, tuple):  # Django has named tuples for alternatives and attachments.
        return getattr(value, "_make", tuple)(map(_resolved, value))
    return str(value) if isinstance(value, Promise) else value


def _text(value: Any) -> str | None:
    """Return the value as text, but keep None, which tells some mail services to use their template."""
    return None if value is None else text_of(value)


def _as_text(headers: Mapping[str, Any]) -> dict[str, str]:
    """Return the headers for the MIME text. Only mail services accept a number as a value."""
    return {name: text_of(value) for name, value in headers.items()}


def _addresses(values: Sequence[Any] | None) -> list[str] | None:
    return None if values is None else [text_of(each) for each in values]


def _missing_identity(headers: Mapping[str, Any]) -> dict[str, str]:
    """Return a new ``Message-ID`` and ``Date``, except for those that are among the headers."""
    given = {str(name).lower() for name in headers}
    missing = {}
    if "message-id" not in given:
        missing["Message-ID"] = make_msgid(domain=str(DNS_NAME))
    if "date" not in given:
        missing["Date"] = formatdate(localtime=settings.EMAIL_USE_LOCALTIME)
    return missing


def _added_headers(content: Content) -> Sequence[str]:
    """Return the names of the stored headers that the outbox has added to the mail."""
    # A stored mail can have them at the end without this list.
    guess = _IDENTITY if tuple(content["headers"])[-2:] == _IDENTITY else ()
    names: Sequence[str] = content.get("added_headers", guess)
    return names


def _renders_itself(message: EmailMessage) -> bool:
    """Return whether a subclass, or the instance, replaces a method that builds the MIME text."""
    owners = [each for each in type(message).__mro__ if each not in EmailMultiAlternatives.__mro__]
    return any(name in vars(owner) for owner in (message, *owners) for name in _RENDERING)


def _size(part: Any) -> int:
    __traceback_hide__ = True
    part = part.message() if isinstance(part, EmailMessage) else part
    if isinstance(part, Message):
        leaves = (each.get_payload(decode=True) for each in part.walk())
        return sum(len(each or b"") for each in leaves)
    if isinstance(part, bytes | bytearray | memoryview):
        return len(part)
    return len(str(part or "").encode(errors="replace"))
