"""The verifier for Slack. This module does no I/O."""

from __future__ import annotations

import hmac
import json
from collections.abc import Sequence
from typing import Any

from django.http import HttpResponse

from django_outbox.webhooks.incoming.verifiers import Verifier, WebhookRequest, form_body


class Slack(Verifier):
    """The verifier for Slack's Events API, slash commands and interactions.

    It answers the request with which Slack verifies a new URL.
    """

    def is_signed(self, request: WebhookRequest, secret: str) -> bool:
        """Return whether ``X-Slack-Signature`` has the signature of the time and the body."""
        __traceback_hide__ = True
        expected = self._signature(request.body, secret, self.timestamp(request))
        return self.equal(expected, request.headers["X-Slack-Signature"])

    def timestamp(self, request: WebhookRequest) -> int:
        """Return the signed Unix time, from the header ``X-Slack-Request-Timestamp``."""
        return int(request.headers["X-Slack-Request-Timestamp"])

    def json_text(self, request: WebhookRequest) -> str:
        """Return the JSON of an event or interaction, or the fields of a slash command as JSON."""
        return json.dumps(request.form) if self._is_command(request) else request.text

    def event_id(self, request: WebhookRequest) -> str:
        """Return an event's ``event_id``, or the ``trigger_id`` of a command or interaction."""
        if self._is_command(request):
            return str(request.form.get("trigger_id", ""))
        return request.get("event_id") or request.get("trigger_id")

    def event_type(self, request: WebhookRequest) -> str:
        """Return a type such as ``app_mention``, ``block_actions`` or, for ``/order``, ``command.order``."""
        if self._is_command(request):
            return f"command.{str(request.form['command']).removeprefix('/')}"
        if request.get("type") == "event_callback":
            return str(request.json["event"]["type"])
        return request.get("type")

    def answer_unsigned_handshake(
        self, request: WebhookRequest, secrets: Sequence[str]
    ) -> HttpResponse | None:
        """Answer the request with which Slack checks the certificate of a command's URL."""
        fields = request.body[:200].split(b"&")
        return self.answer_event(request) if b"ssl_check=1" in fields else None

    def answer_handshake(self, request: WebhookRequest) -> HttpResponse | None:
        """Return the challenge of a ``url_verification`` request."""
        if self._is_command(request) or request.get("type") != "url_verification":
            return None
        return HttpResponse(request.get("challenge"), content_type="text/plain")

    def answer_event(self, request: WebhookRequest) -> HttpResponse:
        """Return an empty response, because Slack would show a text to the user."""
        return HttpResponse(content_type="text/plain")

    def sign(
        self, body: bytes, secret: str, *, event_id: str, event_type: str, timestamp: int
    ) -> dict[str, str]:
        """Return Slack's signature and timestamp headers for a test request."""
        return {
            "X-Slack-Signature": self._signature(body, secret, timestamp),
            "X-Slack-Request-Timestamp": str(timestamp),
        }

    def test_body(self, payload: Any, *, event_id: str, event_type: str) -> Any:
        """Return the body of a test request.

        The payload becomes an event of the Events API, unless it has a ``type`` of its own.
        """
        if not isinstance(payload, dict):
            return payload
        if event_type.startswith("command."):
            command = f"/{event_type.removeprefix('command.')}"
            return form_body({"command": command, "trigger_id": event_id, **payload})
        if payload.get("type", "event_callback") != "event_callback":
            return {"trigger_id": event_id, **payload}
        event = {"type": event_type, **payload.get("event", {})}
        return {"type": "event_callback", "event_id": event_id, **payload, "event": event}

    def _is_command(self, request: WebhookRequest) -> bool:
        return (
            not request.body.lstrip().startswith((b"{", b"payload=")) and "command" in request.form
        )

    def _signature(self, body: bytes, secret: str, timestamp: int) -> str:
        __traceback_hide__ = True
        return f"v0={hmac.digest(secret.encode(), b'v0:%d:%b' % (timestamp, body), 'sha256').hex()}"
