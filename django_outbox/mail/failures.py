"""Decide what an error of a mail backend means for the mail. This module does no I/O.

A reason contains status codes and class names only, because a server's answer usually quotes an address.
"""

from __future__ import annotations

import errno
import re
import smtplib
import socket
from collections.abc import Iterable
from typing import Final, TypeAlias
from uuid import UUID

from django_outbox.causes import Cause
from django_outbox.logs import class_name
from django_outbox.publishers.base import Outcome, Receipt

Answer: TypeAlias = tuple[int, bytes | str]
"""The code and the text of an SMTP server's answer."""

_SHUTTING_DOWN: Final = 421
#: The SMTP codes with which a server demands a login or encryption. They are not the mail's fault.
_LOGIN_CODES: Final = frozenset({530, 534, 535, 538})
_ENHANCED_CODE: Final = re.compile(r"[245]\.\d{1,3}\.\d{1,3}(?= |$)")
_NOT_CONNECTED: Final = frozenset({errno.ECONNREFUSED, errno.ENETUNREACH, errno.EHOSTUNREACH})
#: The maximum number of chained exceptions that are inspected for a connection error.
_CHAIN: Final = 10


def is_permanent(answer: Answer) -> bool:
    """Return whether an SMTP answer refuses the mail for good (RFC 5321, section 4.2.1).

    That is any 5xx code, except those that ask for a login or for encryption.
    """
    return 500 <= answer[0] < 600 and answer[0] not in _LOGIN_CODES


def codes_of(answers: Iterable[Answer]) -> str:
    """Return the distinct status codes of the answers, such as ``550 5.1.1``."""
    codes = set()
    for code, text in answers:
        enhanced = _ENHANCED_CODE.match(text.decode("latin-1") if isinstance(text, bytes) else text)
        codes.add(f"{code} {enhanced[0]}" if enhanced else str(code))
    return ", ".join(sorted(codes))


def outage_reason(error: BaseException) -> str:
    """Describe an error that makes the mail server unusable, by its SMTP code or its class name."""
    if isinstance(error, smtplib.SMTPResponseException):
        return f"the mail server answered {codes_of([(error.smtp_code, error.smtp_error)])}"
    return f"the mail server is unreachable ({class_name(error)})"


def receipt_for(message_id: UUID, error: Exception) -> Receipt:
    """Return the receipt for a mail whose backend raised this error while sending it.

    Its outcome is ``BROKER_DOWN`` if the server is unusable for all mail, ``REJECTED`` if the
    server refused this mail permanently, and otherwise ``FAILED``, which leads to a retry.
    """
    if _is_outage(error):
        return Receipt(message_id, Outcome.BROKER_DOWN, outage_reason(error))
    answers: list[Answer]
    if isinstance(error, smtplib.SMTPRecipientsRefused):
        what, answers = "the recipients", list(error.recipients.values())
    elif isinstance(error, smtplib.SMTPResponseException):
        what = "the sender" if isinstance(error, smtplib.SMTPSenderRefused) else "the mail"
        answers = [(error.smtp_code, error.smtp_error)]
    else:
        return Receipt(message_id, Outcome.FAILED, f"the mail backend raised {class_name(error)}")
    reason = f"the mail server refused {what}: {codes_of(answers)}"
    if all(map(is_permanent, answers)):
        return Receipt(message_id, Outcome.REJECTED, reason, Cause.MAIL_REFUSED, is_permanent=True)
    return Receipt(message_id, Outcome.FAILED, reason, Cause.MAIL_DEFERRED)


def _is_outage(error: BaseException) -> bool:
    """Return whether the error means that the mail server is unusable, whichever mail is sent.

    Examples are a refused connection and a failed login.
    """
    if isinstance(error, smtplib.SMTPSenderRefused):
        return error.smtp_code == _SHUTTING_DOWN or error.smtp_code in _LOGIN_CODES
    if isinstance(
        error, smtplib.SMTPConnectError | smtplib.SMTPHeloError | smtplib.SMTPAuthenticationError
    ):
        return True
    # The backends of mail services wrap the errors of their HTTP clients.
    cause: BaseException | None = error
    for _ in range(_CHAIN):
        if cause is None:
            break
        if isinstance(cause, socket.gaierror | ConnectionRefusedError) or (
            isinstance(cause, OSError) and cause.errno in _NOT_CONNECTED
        ):
            return True
        cause = cause.__cause__ or cause.__context__
    return False
