"""The view that verifies a webhook, stores it and answers the sender."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from hashlib import sha256
from time import time
from typing import Any

from django.core.exceptions import ImproperlyConfigured, PermissionDenied
from django.db import Error as DatabaseError
from django.http import Http404, HttpRequest, HttpResponse, HttpResponseNotAllowed
from django.views.decorators.csrf import csrf_exempt
from django.views.decorators.debug import sensitive_post_parameters, sensitive_variables

from django_outbox.encryption.exceptions import KeyringError
from django_outbox.exceptions import MessageTooLarge
from django_outbox.foundation.logs import class_name
from django_outbox.foundation.logs.safety import get_logger
from django_outbox.foundation.orm.transactions import outside_transactions
from django_outbox.signals import webhook_received
from django_outbox.webhooks.incoming.messages import store_webhook
from django_outbox.webhooks.incoming.reading import Refused, read_request
from django_outbox.webhooks.incoming.senders import SETTING, Sender, sender_named
from django_outbox.webhooks.incoming.verifiers import WebhookRequest, parse_json

logger = get_logger("django_outbox.webhooks")


def webhook_view(sender: str) -> Callable[..., HttpResponse]:
    """Return the view that receives one sender's webhooks.

    The view is exempt from CSRF protection, ``LoginRequiredMiddleware`` and ``ATOMIC_REQUESTS``. It confirms
    a webhook only after the webhook has been committed.

    It answers 200 to a handshake too. It refuses a malformed body (400), a bad signature or time
    (401), a wrong method (405), a chunked body under ``runserver`` (411) and a body that is too
    large (413).

    :param sender: A key of ``OUTBOX_WEBHOOKS["INCOMING"]``.
    :returns: A view function for ``path()``. It ignores the parameters of the URL.
    """

    @csrf_exempt
    @sensitive_post_parameters()
    @sensitive_variables()
    def receive_webhook(request: HttpRequest, /, *args: Any, **kwargs: Any) -> HttpResponse:
        configured = sender_named(sender)
        if request.method not in configured.verifier.http_methods:
            return HttpResponseNotAllowed(configured.verifier.http_methods)
        try:
            outcome, response = _receive(request, configured)
        except Refused as refused:
            outcome = refused.outcome
            response = HttpResponse(outcome, status=refused.status, content_type="text/plain")
            logger.warning(
                "A webhook from %r was refused: %s.",
                sender,
                refused.reason,
                extra={"event": "webhook_refused", "sender": sender, "reason": outcome},
            )
        webhook_received.send_robust(sender=None, name=sender, outcome=outcome)
        return response

    view: Any = outside_transactions(receive_webhook)
    # This is what login_not_required() sets. Importing it would load django.contrib.auth.
    view.login_required = False
    view.webhook_sender = sender
    result: Callable[..., HttpResponse] = view
    return result


def _receive(http: HttpRequest, sender: Sender) -> tuple[str, HttpResponse]:
    """Return the outcome and the response for a request that is accepted, or raise ``Refused``."""
    __traceback_hide__ = True
    request, verifier = read_request(http, sender), sender.verifier
    try:
        secrets = _secrets(http, sender)
        with _refusing("malformed", "the verifier could not read it"):
            response = verifier.answer_unsigned_handshake(request, [each for _, each in secrets])
        if response is not None:
            return "handshake", response
        account = _verify(request, sender, secrets)
        with _refusing("malformed", "its body does not have the format that the verifier expects"):
            text = verifier.json_text(request)
            with suppress(RecursionError):  # Such JSON may be valid.
                parse_json(text)
            if (response := verifier.answer_handshake(request)) is not None:
                return "handshake", response
        with _refusing("malformed", "the verifier found no event id or type"):
            event_id = str(verifier.event_id(request) or _content_id(request))
            event_type = str(verifier.event_type(request) or "unknown")
        kept = {name: http.headers[name] for name in verifier.kept_headers if name in http.headers}
        is_new = store_webhook(sender, account, event_id, event_type, text, kept)
    except MessageTooLarge as error:
        raise Refused("too_large", str(error).rstrip(".")) from None
    except (DatabaseError, KeyringError) as error:
        raise Refused("unavailable", f"storing it raised {class_name(error)}") from None
    outcome = "stored" if is_new else "duplicate"
    response = verifier.answer_event(request)
    return outcome, response or HttpResponse(outcome, content_type="text/plain")


@contextmanager
def _refusing(outcome: str, reason: str) -> Iterator[None]:
    """Refuse the request if a verifier raises an exception, because anybody can send an odd body.

    Errors of the settings or of another service are not the request's fault, and pass through. So
    do the exceptions with which a verifier chooses a status itself.
    """
    __traceback_hide__ = True
    try:
        yield
    except DatabaseError, KeyringError, ImproperlyConfigured, OSError, Http404, PermissionDenied:
        raise
    except Exception as error:
        raise Refused(outcome, f"{reason} ({class_name(error)})") from None


def _secrets(http: HttpRequest, sender: Sender) -> list[tuple[str, str]]:
    __traceback_hide__ = True
    try:
        return sender.secrets_for(http)
    except (ValueError, LookupError, TypeError, AttributeError, RecursionError) as error:
        raise Refused("bad_signature", f"SECRETS_FROM raised {class_name(error)}") from None


def _verify(request: WebhookRequest, sender: Sender, secrets: list[tuple[str, str]]) -> str:
    """Check the request's signature and age, and return the account whose secret has signed it.

    ``secrets`` has (account, secret) pairs. Raise ``Refused`` if either check fails.
    """
    __traceback_hide__ = True
    verifier = sender.verifier
    with _refusing("bad_signature", "a header or field of its signature is missing or malformed"):
        account = next((each for each, key in secrets if verifier.is_signed(request, key)), None)
        timestamp = None if account is None else verifier.timestamp(request)
        is_fresh = timestamp is None or abs(time() - timestamp) <= sender.tolerance
    if account is None:
        reason = "its signature matches none of the secrets"
        if verifier.signs_url:
            setting = f"{SETTING}[{sender.name!r}]['BASE_URL']"
            reason += f", or a proxy has changed its URL and {setting} does not undo that"
        raise Refused("bad_signature", reason)
    if not is_fresh:
        raise Refused(
            "stale", f"its timestamp is more than {sender.tolerance:g} s from this machine's clock"
        )
    return account


def _content_id(request: WebhookRequest) -> str:
    """Return the id of an event to which its sender has given none."""
    __traceback_hide__ = True
    return f"sha256:{sha256(request.body or request.url.partition('?')[2].encode()).hexdigest()}"
