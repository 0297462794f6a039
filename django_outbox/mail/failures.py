"""Decide what an error of a mail backend means for the mail. This module does no I/O.

A reason contains status codes and class names only, because a server's answer usually quotes an address.
The exceptions of optional packages are recognised by their names, so that none has to be imported.
"""

from __future__ import annotations

import errno
import json
import re
import smtplib
import socket
import ssl
from collections.abc import Iterable, Iterator
from traceback import walk_tb
from typing import Any, Final
from uuid import UUID

from django_outbox.causes import Cause
from django_outbox.foundation.logs import class_name
from django_outbox.publishers.base import Outcome, Receipt

type Answer = tuple[int, bytes | str]
"""The code and the text of an SMTP server's answer."""

_SHUTTING_DOWN: Final = 421
#: The SMTP codes with which a server demands a login or encryption. They are not the mail's fault.
_LOGIN_CODES: Final = frozenset({530, 534, 535, 538})
_ENHANCED_CODE: Final = re.compile(r"[245]\.\d{1,3}\.\d{1,3}(?= |$)")
_NOT_CONNECTED: Final = frozenset({errno.ECONNREFUSED, errno.ENETUNREACH, errno.EHOSTUNREACH})
#: The maximum number of chained exceptions that are inspected for a connection error.
_CHAIN: Final = 10
#: Providers use no common code for a used-up quota or a missing login, so their words are read too.
_ABOUT_THE_ACCOUNT: Final = re.compile(
    r"^[45]\.(4\.5|7\.8|7\.57)\b|submissionquota|throttl|rate.?limit|credits exceeded|policy.{0,20}quota"
    r"|\b(daily|hourly|monthly|sending|sender|send|relay|outgoing)\b.{0,30}\b(quota|limit)"
    r"|\b(quota|limit|too many|max)\b.{0,40}\b(per|this|an|a) (hour|day|month)"
    r"|authentication (is )?(required|needed)|(requires?|without) authentication"
    r"|(must|please) (be )?(authenticate|log ?in)|not (logged in|authenticated)"
    r"|relay(ing)? (access )?(denied|not permitted|not allowed)|client host rejected"
)
#: A quota is often a rolling window, which lets single mails pass while it is used up.
_ABOUT_A_QUOTA: Final = re.compile(
    r"^[45]\.4\.5\b|quota|\b(daily|hourly|monthly)\b|(per|this) (hour|day)|\bsend(ing)? limit"
)
#: A recipient's mailbox has quotas and limits too, and so has the size of one mail.
_ABOUT_THE_MAIL: Final = re.compile(
    r"^(?!.*submissionquota)([45]\.(2\.[123]|3\.4)\b|.*\b(mailbox (is )?(full|quota)|size)\b)"
)
#: Several services answer 402 or 403 if the credit is used up or the key is wrong. SparkPost reports its
#: sending limits with 420.
_ACCOUNT_STATUSES: Final = frozenset({401, 402, 403, 420, 429, 503})
#: Postmark, Mandrill and Postal use one status for most errors, and say the same with a code in the body.
_ACCOUNT_CODES: Final = re.compile(
    rb'"ErrorCode":\s*(10|405)\b|"name":\s*"(Invalid_Key|PaymentRequired)"'
    rb'|"code":\s*"(InvalidServerAPIKey|ServerSuspended)"'
)
#: The errors of HTTP clients and of Amazon SES that say the same without such a status.
_ACCOUNT_ERRORS: Final = frozenset(
    {"ConnectTimeout", "ConnectTimeoutError", "ProxyError", "NoCredentialsError"}
    | {"AccountSuspendedException", "LimitExceededException", "SendingPausedException"}
)
#: The errors with which Anymail says that a mail can never be sent as it is.
_PERMANENT_ERRORS: Final = frozenset(
    {"AnymailInvalidAddress", "AnymailRecipientsRefused"}
    | {"AnymailSerializationError", "AnymailUnsupportedFeature"}
)
#: The causes of Anymail's error if an answer is not JSON, or is JSON of another shape.
_UNREADABLE: Final = frozenset({"JSONDecodeError", "KeyError", "TypeError"})


class UnexplainedRefusal(Receipt):
    """The receipt for a refusal that blames neither a recipient nor the account.

    It holds for one mail. If several mails get the same answer, ``Refusals`` suspects the account.
    """

    __slots__ = ()


class QuotaRefusal(Receipt):
    """The receipt for a used-up quota. It never counts an attempt, even if other mail is accepted."""

    __slots__ = ()


def _for_account(message_id: UUID, reason: str, said: Iterable[str]) -> Receipt:
    kind = QuotaRefusal if any(map(_ABOUT_A_QUOTA.search, said)) else Receipt
    return kind(message_id, Outcome.POSTPONED, reason, Cause.MAIL_ACCOUNT)


def is_permanent(answer: Answer) -> bool:
    """Return whether an SMTP answer refuses the mail for good (RFC 5321, section 4.2.1).

    That is any 5xx code, unless the answer may concern the whole account.
    """
    return 500 <= answer[0] < 600 and not _may_concern_account(answer)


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

    Its outcome is ``BROKER_DOWN`` if the server is unusable for all mail, ``POSTPONED`` if the error
    may concern the whole account, ``REJECTED`` if this mail was refused permanently, and otherwise
    ``FAILED``, which leads to a retry.
    """
    if _is_outage(error):
        return Receipt(message_id, Outcome.BROKER_DOWN, outage_reason(error))
    answers: list[Answer]
    if isinstance(error, smtplib.SMTPRecipientsRefused):
        what = "the recipients"
        answers = list(error.recipients.values())
    elif isinstance(error, smtplib.SMTPResponseException):
        what = "the sender" if isinstance(error, smtplib.SMTPSenderRefused) else "the mail"
        answers = [(error.smtp_code, error.smtp_error)]
    else:
        return _receipt_without_answer(message_id, error)
    reason = f"the mail server refused {what}: {codes_of(answers)}"
    if any(map(_may_concern_account, answers)):
        return _for_account(message_id, reason, (_words(text) for _, text in answers))
    is_explained = what == "the recipients" or _ABOUT_THE_MAIL.match(_words(answers[0][1]))
    kind = Receipt if is_explained else UnexplainedRefusal
    if all(map(is_permanent, answers)):
        return kind(message_id, Outcome.REJECTED, reason, Cause.MAIL_REFUSED, is_permanent=True)
    return kind(message_id, Outcome.FAILED, reason, Cause.MAIL_DEFERRED)


def receipt_for_status(message_id: UUID, status: int, response: object) -> Receipt:
    """Return the receipt for a mail that a service did not accept, given its HTTP status and response."""
    body = getattr(response, "content", None)
    reason = f"the mail service answered {status} and did not accept the mail"
    said = _words(str(response.get("Error", ""))) if isinstance(response, dict) else ""  # boto3
    if (
        status in _ACCOUNT_STATUSES
        or (isinstance(body, bytes) and _ACCOUNT_CODES.search(body))
        or _ABOUT_THE_ACCOUNT.search(said)
    ):
        return _for_account(
            message_id, reason, [said, _words(body if isinstance(body, bytes) else "")]
        )
    # After an error of the server, the mail may have been sent, so its attempts must run out.
    return (UnexplainedRefusal if status < 500 else Receipt)(message_id, Outcome.FAILED, reason)


def json_body(response: object) -> Any:
    """Return the JSON value in the body of an HTTP response, or None if it has none."""
    __traceback_hide__ = True
    try:
        return (
            response if isinstance(response, dict) else json.loads(getattr(response, "content", ""))
        )
    except TypeError, ValueError, RecursionError:
        return None


def http_status(source: Any) -> int | None:
    """Return the status of an HTTP response, or of the response that an exception reports."""
    for holder in (source, getattr(source, "response", None)):
        if isinstance(holder, dict):  # boto3
            found = [holder.get("ResponseMetadata", {}).get("HTTPStatusCode")]
        else:
            found = [getattr(holder, name, None) for name in ("status_code", "status")]
        for status in found:
            if isinstance(status, int) and 100 <= status < 600:
                return status
    return None


def _receipt_without_answer(message_id: UUID, error: Exception) -> Receipt:
    """Return the receipt for an error that is not the answer of an SMTP server."""
    reason = f"the mail backend raised {class_name(error)}"
    if _class_names(error) & _PERMANENT_ERRORS:
        return Receipt(message_id, Outcome.REJECTED, reason, Cause.MAIL_REFUSED, is_permanent=True)
    for cause in _chain(error):
        if _class_names(cause) & _ACCOUNT_ERRORS or _failed_to_connect(cause):
            reason = f"the mail service is unavailable ({class_name(cause)})"
            return _for_account(message_id, reason, [_words(str(getattr(cause, "response", "")))])
    status = next(filter(None, map(http_status, _chain(error))), None)
    # The error of Amazon SES has no status, but Anymail parses its answer only after a success.
    was_parsing = "parse_recipient_status" in _functions(error)
    succeeded = 200 <= status < 300 if status else was_parsing
    is_unreadable = any(_class_names(each) & _UNREADABLE for each in _chain(error))
    response = getattr(error, "response", None)
    if succeeded and (is_unreadable or (was_parsing and not _reports_failure(json_body(response)))):
        # Each retry would probably send the mail again, but the answer may also be a proxy's.
        reason = (
            f"the mail service answered {status or '2xx'} with an unreadable body, so the mail may"
            " have been sent: look for it in the service's log before you requeue it"
        )
        return Receipt(message_id, Outcome.REJECTED, reason, is_permanent=True)
    if status:
        return receipt_for_status(message_id, status, response)
    return Receipt(message_id, Outcome.FAILED, reason)


def _reports_failure(body: Any) -> bool:
    """Return whether the body of a 2xx answer says that the service has accepted nothing."""
    entries = body.get("BulkEmailEntryResults", [body]) if isinstance(body, dict) else body
    return isinstance(entries, list) and all(
        isinstance(each, dict)
        and (
            each.get("ErrorCode")  # Postmark
            or each.get("success") is False  # Mailtrap
            or each.get("status") in ("error", "parameter-error")  # Postal
            or each.get("Status", "SUCCESS") != "SUCCESS"  # Amazon SES
        )
        for each in entries
    )


def _words(text: bytes | str) -> str:
    """Return the text of an answer in lowercase, without the addresses that it quotes."""
    words = (text.decode("latin-1") if isinstance(text, bytes) else text).lower().split()
    return " ".join(word for word in words if "@" not in word)


def _may_concern_account(answer: Answer) -> bool:
    """Return whether an SMTP answer reports a used-up quota, demands a login or ends the session."""
    code = answer[0]
    text = _words(answer[1])
    return code in (_SHUTTING_DOWN, *_LOGIN_CODES) or bool(
        _ABOUT_THE_ACCOUNT.search(text) and not _ABOUT_THE_MAIL.match(text)
    )


def _failed_to_connect(error: BaseException) -> bool:
    """Return whether the error occurred while a connection was made or its encryption was set up.

    Only the traceback tells a timeout of the TLS handshake from one after the mail was sent.
    """
    return isinstance(error, ssl.SSLCertVerificationError) or (
        isinstance(error, OSError)
        and bool(_functions(error) & {"create_connection", "do_handshake"})
    )


def _is_outage(error: BaseException) -> bool:
    """Return whether the error means that the mail server is unusable, whichever mail is sent.

    Examples are a refused connection and a failed login.
    """
    if isinstance(error, smtplib.SMTPSenderRefused):
        return error.smtp_code == _SHUTTING_DOWN
    return isinstance(
        error, smtplib.SMTPConnectError | smtplib.SMTPHeloError | smtplib.SMTPAuthenticationError
    ) or any(
        isinstance(cause, socket.gaierror | ConnectionRefusedError)
        or (isinstance(cause, OSError) and cause.errno in _NOT_CONNECTED)
        for cause in _chain(error)
    )


def _chain(error: BaseException) -> Iterator[BaseException]:
    """Yield the error and its causes. The backends of mail services wrap the errors of HTTP clients."""
    cause: BaseException | None = error
    for _ in range(_CHAIN):
        if cause is None:
            return
        yield cause
        cause = cause.__cause__ or cause.__context__


def _class_names(error: BaseException) -> set[str]:
    return {each.__name__ for each in type(error).__mro__}


def _functions(error: BaseException) -> set[str]:
    """Return the names of the functions in the error's traceback."""
    return {frame.f_code.co_name for frame, _ in walk_tb(error.__traceback__)}
