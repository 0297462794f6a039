"""The verifier for Twilio. This module does no I/O.

It tries several spellings of the URL instead of trusting ``X-Forwarded-Proto``, and each needs a
valid signature. It identifies events by an unsigned token, because two real events can have equal
content.
"""

from __future__ import annotations

import hmac
import json
import re
from base64 import b64encode
from dataclasses import replace
from hashlib import sha256
from typing import Any, Final
from urllib.parse import parse_qs, urlencode, urlsplit

from django.http import HttpResponse

from django_outbox.webhooks.incoming.verifiers import Verifier, WebhookRequest, form_body

_TOKEN: Final = "I-Twilio-Idempotency-Token"  # noqa: S105 - the name of a header
_ALGORITHMS: Final = {"HMAC_SHA1": "sha1", "HMAC_SHA256": "sha256"}
#: The fields that say what has happened, with the first word of the event's type. A request about a
#: recording also has the status of its call, so the order matters.
_STATUS_FIELDS: Final = (
    ("TranscriptionStatus", "transcription"),
    ("RecordingStatus", "recording"),
    ("MessageStatus", "message"),
    ("SmsStatus", "message"),
    ("CallStatus", "call"),
)


class Twilio(Verifier):
    """The verifier for Twilio's webhooks, which are forms, queries or JSON. The secret is the auth token.

    Twilio signs the URL and the content, so the headers and the age of a request cannot be verified.
    """

    http_methods = ("GET", "POST")
    signs_url = True

    def is_signed(self, request: WebhookRequest, secret: str) -> bool:
        """Return whether ``X-Twilio-Signature`` has the signature of the URL and the content."""
        __traceback_hide__ = True
        given, body_hash = request.headers["X-Twilio-Signature"], _body_hash(request)
        if body_hash and not self.equal(sha256(request.body).hexdigest(), body_hash):
            return False
        if request.method == "GET" and request.body:
            return False
        return any(
            self.equal(_signature(request, url, secret), given) for url in _spellings(request.url)
        )

    def json_text(self, request: WebhookRequest) -> str:
        """Return the body if it is JSON, and otherwise the fields of the form as JSON."""
        return request.text if _body_hash(request) else json.dumps(request.form)

    def event_id(self, request: WebhookRequest) -> str:
        """Return the header ``I-Twilio-Idempotency-Token``, or else the signature.

        A ``MessageSid`` or ``CallSid`` cannot be used, because each change of its status repeats it.
        """
        return request.headers.get(_TOKEN) or request.headers["X-Twilio-Signature"]

    def event_type(self, request: WebhookRequest) -> str:
        """Return the field ``EventType``, or a type such as ``message.received`` or ``call.completed``."""
        if _body_hash(request):
            return request.get("EventType") or request.get("type")
        form = request.form
        statuses = (f"{word}.{form[name]}" for name, word in _STATUS_FIELDS if form.get(name))
        return str(form.get("EventType") or form.get("StatusCallbackEvent") or next(statuses, ""))

    def answer_event(self, request: WebhookRequest) -> HttpResponse:
        """Return TwiML without instructions, because Twilio would send a text back as an SMS."""
        return HttpResponse("<Response/>", content_type="text/xml")

    def test_body(self, payload: Any, *, event_id: str, event_type: str) -> Any:
        """Return the payload as a form, with the field that gives it this type. A list is sent as JSON."""
        if not isinstance(payload, dict):
            return payload
        first, _, status = event_type.partition(".")
        name = next((name for name, word in _STATUS_FIELDS if word == first and status), None)
        return form_body({name or "EventType": status if name else event_type, **payload})

    def signed_test_request(
        self,
        request: WebhookRequest,
        secret: str,
        *,
        event_id: str,
        event_type: str,
        timestamp: int,
    ) -> WebhookRequest:
        """Return the request with Twilio's headers. For JSON, add the body's hash to the URL."""
        if request.headers["Content-Type"] == "application/json":
            query = urlencode({"bodySHA256": sha256(request.body).hexdigest()})
            request = replace(
                request, url=f"{request.url}{'&' if '?' in request.url else '?'}{query}"
            )
        signature = _signature(request, request.url, secret)
        headers = {**request.headers, "X-Twilio-Signature": signature, _TOKEN: event_id}
        return replace(request, headers=headers)


class TwilioMessaging(Twilio):
    """The verifier for Twilio that gives each status callback of a message a type such as ``message.read``.

    On WhatsApp, some of these callbacks also have the field ``EventType``, which ``Twilio`` prefers.
    """

    def event_type(self, request: WebhookRequest) -> str:
        """Return ``message.`` and the field ``MessageStatus``. Without it, return what ``Twilio`` does."""
        status = None if _body_hash(request) else request.form.get("MessageStatus")
        return f"message.{status}" if status else super().event_type(request)


def _body_hash(request: WebhookRequest) -> str:
    """Return the hash of a JSON body, which Twilio adds to the signed URL. A form has none."""
    return parse_qs(urlsplit(request.url).query).get("bodySHA256", [""])[0]


def _spellings(url: str) -> set[str]:
    """Return the URLs that Twilio may have signed, if Django has received this one.

    Twilio signs the port for some products and not for others. A proxy may have ended TLS.
    """
    parts = urlsplit(url)
    host = re.sub(r":\d+$", "", parts.netloc)
    rest = url.removeprefix(f"{parts.scheme}://{parts.netloc}")
    return {
        f"{scheme}://{authority}{rest}"
        for scheme in (parts.scheme, "https")
        for authority in (parts.netloc, host, f"{host}:{443 if scheme == 'https' else 80}")
    }


def _signature(request: WebhookRequest, url: str, secret: str) -> str:
    __traceback_hide__ = True
    signed = [url]
    if request.method != "GET" and not _body_hash(request):
        for name, value in sorted(request.form.items()):
            values = [value] if isinstance(value, str) else sorted(set(value))
            signed += [name + each for each in values]
    options = request.headers.get("X-Twilio-Webhooks-Signature-Settings", "")
    named = re.search(r"\balgorithm\s*=\s*(\w+)", options)
    algorithm = _ALGORITHMS[named[1].upper() if named else "HMAC_SHA1"]
    return b64encode(hmac.digest(secret.encode(), "".join(signed).encode(), algorithm)).decode()
