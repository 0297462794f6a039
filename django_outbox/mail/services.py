"""Read what a mail service has answered from the status that Anymail records on a mail.

This module does no I/O, and does not import Anymail. Other backends record no status.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, Final
from uuid import UUID

from django_outbox.causes import Cause
from django_outbox.mail.content import StoredEmail
from django_outbox.mail.failures import http_status, json_body, receipt_for_status
from django_outbox.mail.recipients import normalised
from django_outbox.publishers.base import Outcome, Receipt

#: The statuses of a recipient with which Anymail says that the service may deliver the mail.
_ACCEPTED: Final = frozenset({"sent", "queued"})
#: The statuses with which it says that a retry would not help. The third kind of refusal is ``failed``.
PERMANENT: Final = frozenset({"invalid", "rejected"})
#: With one of these options, the service sends a separate mail for each address in ``to``.
_BATCH_OPTIONS: Final = ("merge_data", "merge_headers", "merge_metadata")
#: Postmark's codes for an invalid address and for an inactive one.
_POSTMARK_STATUSES: Final = {0: "sent", 300: "invalid", 406: "rejected"}


def was_accepted(mail: StoredEmail) -> bool:
    """Return whether the service has accepted the mail for any recipient.

    Anymail reports ``unknown`` for a recipient that the answer does not mention, even if the answer
    is an error.
    """
    statuses = {status for _, status in _statuses(mail)}
    return bool(statuses & _ACCEPTED) or ("unknown" in statuses and _http_status(mail) < 400)


def refused_recipients(mail: StoredEmail, recipients: Sequence[str]) -> dict[str, str]:
    """Return the status of each of these recipients whom the service refused, while it accepted others."""
    __traceback_hide__ = True
    if not was_accepted(mail):
        return {}
    # A service can report an address twice, in two spellings.
    statuses = [(normalised(address), status) for address, status in _statuses(mail)]
    accepted = {address for address, status in statuses if status in _ACCEPTED}
    refused = {address: status for address, status in statuses if status in (*PERMANENT, "failed")}
    if any(getattr(mail, name, None) is not None for name in _BATCH_OPTIONS):
        # Each accepted entry of a batch has also gone to those in cc and bcc.
        others = refused.keys() - set(map(normalised, mail.to or ()))
        accepted |= {address for address in others if refused[address] == "failed"}
    return {
        each: refused[address]
        for each in recipients
        if (address := normalised(each)) in refused and address not in accepted
    }


def receipt_for_recipients(message_id: UUID, refused: Mapping[str, str]) -> Receipt:
    """Return the receipt for a mail that was accepted only for an address that the backend has added."""
    reason = f"the mail service refused the recipients: {', '.join(sorted({*refused.values()}))}"
    if PERMANENT.issuperset(refused.values()):
        return Receipt(message_id, Outcome.REJECTED, reason, Cause.MAIL_REFUSED, is_permanent=True)
    return Receipt(message_id, Outcome.FAILED, reason, Cause.MAIL_DEFERRED)


def receipt_after_return(message_id: UUID, mail: StoredEmail, *, is_sent: bool) -> Receipt:
    """Return the receipt for a mail whose backend raised no exception."""
    anymail = getattr(mail, "anymail_status", None)
    if anymail is not None and not was_accepted(mail):
        # Anymail counts some refused mails as sent, as after a 400 from Mailjet or a 422 from Postmark.
        status = _http_status(mail)
        statuses = {recorded for _, recorded in _statuses(mail)}
        # If Anymail knows that all were refused, it has raised an error, unless it was told not to.
        if statuses & PERMANENT and (status >= 400 or "unknown" in (anymail.status or ())):
            reason = (
                f"the mail service answered {status} and refused the mail because of a recipient"
            )
            return Receipt(
                message_id, Outcome.REJECTED, reason, Cause.MAIL_REFUSED, is_permanent=True
            )
        if status >= 400 or "failed" in statuses:
            return receipt_for_status(message_id, status, anymail.esp_response)
    if is_sent:
        return Receipt(message_id, Outcome.CONFIRMED)
    if anymail is not None and anymail.esp_response is None:
        return Receipt(message_id, Outcome.EXPIRED, "a pre_send receiver has cancelled the mail")
    return Receipt(message_id, Outcome.FAILED, "the mail backend has sent nothing")


def has_recorded_statuses(mail: StoredEmail) -> bool:
    """Return whether Anymail has read the service's answer to its end."""
    return bool(_recorded(mail, "recipients"))


def _statuses(mail: StoredEmail) -> list[tuple[str, str]]:
    """Return the address and the status of each recipient."""
    __traceback_hide__ = True
    recipients = _recorded(mail, "recipients") or {}
    recorded = [(address, each.status) for address, each in recipients.items()]
    entries = json_body(_recorded(mail, "esp_response"))
    to = mail.to or ()
    is_list = isinstance(entries, list) and all(isinstance(each, dict) for each in entries)
    codes = [each.get("ErrorCode") for each in entries] if is_list else []
    if not any(codes) or len(codes) != len(to):
        return recorded
    # Anymail stops at the first entry of Postmark's batch that has an unusual error, and records
    # nothing. For the usual errors, it records "unknown" unless it finds the address in their text.
    found = [_POSTMARK_STATUSES.get(code, "failed") for code in codes]
    return [*zip(to, found, strict=True), *(each for each in recorded if each[1] != "unknown")]


def _http_status(mail: StoredEmail) -> int:
    """Return the status of the response that Anymail has recorded, or 200 if there is none."""
    return http_status(_recorded(mail, "esp_response")) or 200


def _recorded(mail: StoredEmail, name: str) -> Any:
    return getattr(getattr(mail, "anymail_status", None), name, None)
