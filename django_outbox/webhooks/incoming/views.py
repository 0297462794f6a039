"""The view that verifies a webhook, stores it and answers the sender."""

from __future__ import annotations

import logging
from collections.abc import Callable
from hashlib import sha256
from http import HTTPStatus
from time import time
from typing import Any, Final

from django.db import Error as DatabaseError
from django.http import HttpRequest, HttpResponse, UnreadablePostError
from django.views.decorators.csrf import csrf_exempt
from django.views.decorators.debug import sensitive_post_parameters, sensitive_variables
from django.views.decorators.http import require_POST

from django_outbox.databases.connecting import outside_transactions
from django_outbox.encryption.exceptions import KeyringError
from django_outbox.exceptions import MessageTooLarge
from django_outbox.logs import class_name
from django_outbox.signals import webhook_received
from django_outbox.webhooks.incoming.messages import store_webhook
from django_outbox.webhooks.incoming.senders import SETTING, Sender, sender_named
from django_outbox.webhooks.incoming.verifiers import WebhookRequest

logger = logging.getLogger("django_outbox.webhooks")

_STATUSES: Final = {
    "stored": HTTPStatus.OK,
    "duplicate": HTTPStatus.OK,
    "bad_signature": HTTPStatus.UNAUTHORIZED,
    "stale": HTTPStatus.UNAUTHORIZED,
    "malformed": HTTPStatus.BAD_REQUEST,
    "too_large": HTTPStatus.REQUEST_ENTITY_TOO_LARGE,
    "unavailable": HTTPStatus.SERVICE_UNAVAILABLE,
}
_READ_BYTES: Final = 256 * 1024


class _Refused(Exception):
    """Raised to refuse an incoming webhook without storing it.

    ``outcome`` selects the HTTP status. ``reason`` is logged, and contains nothing from the
    request.
    """

    def __init__(self, outcome: str, reason: str) -> None:
        super().__init__(reason)
        self.outcome, self.reason = outcome, reason


def webhook_view(sender: str) -> Callable[..., HttpResponse]:
    """Return the view that receives one sender's webhooks.

    The view is exempt from CSRF protection, ``LoginRequiredMiddleware`` and ``ATOMIC_REQUESTS``. It answers
    200 only after the webhook has been committed.

    :param sender: A key of ``OUTBOX_WEBHOOKS["INCOMING"]``.
    :returns: A view function for ``path()``. It ignores the parameters of the URL.
    """

    @csrf_exempt
    @require_POST
    @sensitive_post_parameters()
    @sensitive_variables()
    def receive_webhook(request: HttpRequest, /, *args: Any, **kwargs: Any) -> HttpResponse:
        try:
            outcome = "stored" if _receive(request, sender_named(sender)) else "duplicate"
        except _Refused as refused:
            outcome = refused.outcome
            logger.warning(
                "A webhook from %r was refused: %s.",
                sender,
                refused.reason,
                extra={"event": "webhook_refused", "sender": sender, "reason": outcome},
            )
        webhook_received.send_robust(sender=None, name=sender, outcome=outcome)
        return HttpResponse(outcome, status=_STATUSES[outcome], content_type="text/plain")

    view: Any = outside_transactions(receive_webhook)
    # This is what login_not_required() sets. Importing it would load django.contrib.auth.
    view.login_required = False
    view.webhook_sender = sender
    result: Callable[..., HttpResponse] = view
    return result


def _receive(http: HttpRequest, sender: Sender) -> bool:
    __traceback_hide__ = True
    request = WebhookRequest(http.headers, _read_body(http, sender))
    try:
        account = _verify(request, sender, sender.secrets_for(http))
        event_id, event_type = _identify(request, sender)
        kept = {
            name: http.headers[name]
            for name in sender.verifier.kept_headers
            if name in http.headers
        }
        return store_webhook(sender, account, event_id, event_type, request.text, kept)
    except MessageTooLarge as error:
        raise _Refused("too_large", str(error).rstrip(".")) from None
    except (DatabaseError, KeyringError) as error:
        raise _Refused("unavailable", f"storing it raised {class_name(error)}") from None


def _read_body(request: HttpRequest, sender: Sender) -> bytes:
    """Read the body up to the sender's limit. ``request.body`` would apply Django's limit instead."""
    __traceback_hide__ = True
    try:
        size = int(request.headers.get("Content-Length") or 0)
        body = bytearray()
        while size <= sender.max_bytes and (chunk := request.read(_READ_BYTES)):
            body += chunk
            size = max(size, len(body))
    except (ValueError, UnreadablePostError):
        raise _Refused("malformed", "its body could not be read") from None
    if size > sender.max_bytes:
        limit = f"{SETTING}[{sender.name!r}]['MAX_BYTES']"
        raise _Refused(
            "too_large", f"it has more than the {sender.max_bytes:,} bytes that {limit} allows"
        )
    return bytes(body)


def _verify(request: WebhookRequest, sender: Sender, secrets: list[tuple[str, str]]) -> str:
    """Check the request's signature and age, and return the account whose secret has signed it.

    ``secrets`` has (account, secret) pairs. Raise ``_Refused`` if either check fails.
    """
    __traceback_hide__ = True
    try:
        for candidate, secret in secrets:
            if sender.verifier.is_signed(request, secret):
                account = candidate
                break
        else:
            raise _Refused("bad_signature", "its signature matches none of the secrets")
        timestamp = sender.verifier.timestamp(request)
    except (ValueError, LookupError):
        raise _Refused(
            "bad_signature", "a header of its signature is missing or malformed"
        ) from None
    if timestamp is not None and abs(time() - timestamp) > sender.tolerance:
        raise _Refused(
            "stale", f"its timestamp is more than {sender.tolerance:g} s from this machine's clock"
        )
    return account


def _identify(request: WebhookRequest, sender: Sender) -> tuple[str, str]:
    __traceback_hide__ = True
    try:
        request.json  # noqa: B018 - raises ValueError
    except ValueError:
        raise _Refused("malformed", "its body is not JSON in UTF-8") from None
    try:
        event_id, event_type = (
            sender.verifier.event_id(request),
            sender.verifier.event_type(request),
        )
    except (ValueError, LookupError, TypeError):
        raise _Refused("malformed", "the verifier found no event id or type") from None
    return str(event_id or f"sha256:{sha256(request.body).hexdigest()}"), str(
        event_type or "unknown"
    )
