"""Classes that verify the signatures of incoming webhooks, and find each event's id and type.

There is one class for each supported service. Those for Slack and Twilio have modules of their own. This module does no I/O.

They use ``hmac``, because a project should not need an SDK to receive a webhook.
"""

from __future__ import annotations

import hmac
import json
import re
from abc import ABC, abstractmethod
from base64 import b64encode
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from datetime import timedelta
from decimal import Decimal
from functools import cached_property
from typing import Any, ClassVar, Final
from urllib.parse import parse_qs, unquote_to_bytes, urlencode

from django.http import HttpResponse

from django_outbox.webhooks import signing

_MIB: Final = 1024 * 1024
#: Anybody can send a form, and it is parsed before its signature is checked.
_MAX_FIELDS: Final = 10_000
_SECONDS: Final = re.compile(r"[0-9]{1,12}")


def _integer(digits: str) -> int | Decimal:
    try:
        return int(digits)
    except ValueError:  # Python limits the digits of an int.
        return Decimal(digits)


#: Parses whatever is valid JSON, including numbers that the outbox refuses in the project's own events.
parse_json: Final = json.JSONDecoder(parse_int=_integer).decode


@dataclass(frozen=True)
class WebhookRequest:
    """The parts of an HTTP request that a ``Verifier`` may read."""

    headers: Mapping[str, str] = field(repr=False)
    """The request's headers. Their names are case-insensitive."""
    body: bytes = field(repr=False)
    """The body, exactly as it was received."""
    url: str = field(default="", repr=False)
    """The absolute URL with its query. It starts with the sender's ``BASE_URL`` if that is set."""
    method: str = "POST"
    """The HTTP method, which is one of the verifier's ``http_methods``."""

    @cached_property
    def form(self) -> dict[str, str | list[str]]:
        """The fields of a URL-encoded body, or of the query in a GET request.

        A repeated field has a list of values. Raises ``ValueError`` if the fields are not UTF-8.
        """
        text = self.url.partition("?")[2] if self.method == "GET" else self.body.decode()
        fields = parse_qs(text, keep_blank_values=True, errors="strict", max_num_fields=_MAX_FIELDS)
        return {name: each if len(each) > 1 else each[0] for name, each in fields.items()}

    @cached_property
    def text(self) -> str:
        """The request's JSON text, from the body or from the form field ``payload``.

        Reading it raises ``ValueError`` if the text is not UTF-8.
        """
        body = self.body
        if body.startswith(b"payload="):
            form_field = body.removeprefix(b"payload=").partition(b"&")[0]
            body = unquote_to_bytes(form_field.replace(b"+", b" "))
        return body.decode("utf-8-sig")

    @cached_property
    def json(self) -> Any:
        """The parsed body, or None if it is nested too deeply for Python. Raises ``ValueError`` unless it is JSON."""
        try:
            return parse_json(self.text)
        except RecursionError:
            return None

    def get(self, name: str) -> str:
        """Return a top-level field of the JSON body as text.

        Return an empty string if the field is missing, or is neither a string nor an integer. Raise
        ``ValueError`` if the body is not JSON.
        """
        value = self.json.get(name) if isinstance(self.json, dict) else None
        return str(value) if type(value) in (str, int) else ""


class Verifier(ABC):
    """The base class for verifying and identifying the webhooks of one external service.

    Subclass it for a service that has no built-in verifier.

    The webhook view calls ``answer_unsigned_handshake()``, and then ``is_signed()`` with each secret
    until one matches. Only then does it call ``timestamp()``, ``json_text()``, ``answer_handshake()``,
    ``event_id()`` and ``event_type()``. If one of these methods raises an exception, for example
    because a field is missing, the view refuses the request with a 4xx status. Database errors,
    ``OSError`` and ``ImproperlyConfigured`` lead to a 5xx status instead.
    """

    max_bytes: ClassVar[int] = 5 * _MIB
    """The largest accepted body in bytes, unless the sender's settings have ``MAX_BYTES``."""
    remember_for: ClassVar[timedelta] = timedelta(days=30)
    """How long event ids are kept to detect duplicates, unless the settings have ``REMEMBER_FOR``.

    It should cover the time during which the service may send an event again.
    """
    kept_headers: ClassVar[tuple[str, ...]] = ()
    """The names of the request headers to store with the webhook.

    They are stored encrypted, and consumers get them as ``IncomingWebhook.request_headers``.
    """
    http_methods: ClassVar[tuple[str, ...]] = ("POST",)
    """The HTTP methods that the service uses. Any other is answered with 405."""
    signs_url: ClassVar[bool] = False
    """Whether the signature covers the URL. If so, the log suggests ``BASE_URL`` when it does not match."""

    @abstractmethod
    def is_signed(self, request: WebhookRequest, secret: str) -> bool:
        """Return whether the request has a valid signature for this secret.

        In a subclass, compare the signatures with this module's ``equal()``, which takes constant
        time.
        """

    @abstractmethod
    def event_id(self, request: WebhookRequest) -> str:
        """Return the id that stays the same when the event is sent again.

        If it is empty, a hash of the body is used instead.
        """

    @abstractmethod
    def event_type(self, request: WebhookRequest) -> str:
        """Return the event's type, which becomes the end of its topic. If it is empty, ``unknown`` is used."""

    def timestamp(self, request: WebhookRequest) -> int | None:  # noqa: B027 - optional
        """Return the signed time of the request in Unix seconds, or None if the sender signs no time."""

    def json_text(self, request: WebhookRequest) -> str:
        """Return the JSON text that is stored, and that consumers get as ``body`` and ``payload``.

        By default, that is the request's own JSON. Override this method for another format. For a
        form, return ``json.dumps(request.form)``.
        """
        return request.text

    def answer_handshake(self, request: WebhookRequest) -> HttpResponse | None:  # noqa: B027 - optional
        """Return the response to a signed request that only tests the URL, or None for an event.

        A request that is answered here is not stored.
        """

    def answer_unsigned_handshake(  # noqa: B027 - optional
        self, request: WebhookRequest, secrets: Sequence[str]
    ) -> HttpResponse | None:
        """Like ``answer_handshake()``, but for a service that does not sign such a request.

        It is called for every request before the signature is checked, so anybody can get the response.
        Never return a signature of text that the request has chosen, because it could sign an event.
        """

    def answer_event(self, request: WebhookRequest) -> HttpResponse | None:  # noqa: B027 - optional
        """Return the response to an event that has been stored, now or earlier.

        By default, the view answers 200 with the text ``stored`` or ``duplicate``.
        """

    def check_secret(self, secret: str) -> None:  # noqa: B027 - optional
        """Raise ``ValueError`` if the configured secret does not have the format that this service
        uses.

        The error must not quote the secret. By default, every secret is accepted.
        """

    def sign(
        self, body: bytes, secret: str, *, event_id: str, event_type: str, timestamp: int
    ) -> dict[str, str]:
        """Return the signature and other HTTP headers that the service would send with this body.

        Only the test helper ``post_webhook()`` needs this method. It raises ``NotImplementedError``
        unless a subclass overrides it.
        """
        raise NotImplementedError(
            f"Define {type(self).__name__}.sign() to post its webhooks in tests."
        )

    def test_body(self, payload: Any, *, event_id: str, event_type: str) -> Any:
        """Return the body that the test helper ``post_webhook()`` sends for this payload.

        By default, that is the payload itself. Override this method to add the event's id and type
        if the service puts them in the body. The result is sent as JSON, unless it is bytes.
        """
        return payload

    def signed_test_request(
        self,
        request: WebhookRequest,
        secret: str,
        *,
        event_id: str,
        event_type: str,
        timestamp: int,
    ) -> WebhookRequest:
        """Return a signed copy of the request that the test helper ``post_webhook()`` is about to send.

        By default, it adds the headers from ``sign()``. Override this method instead of ``sign()`` if
        the signature covers the URL.
        """
        signed = self.sign(
            request.body, secret, event_id=event_id, event_type=event_type, timestamp=timestamp
        )
        return replace(request, headers={**request.headers, **signed})

    @staticmethod
    def equal(expected: str, given: str) -> bool:
        """Compare two signatures in constant time. Unlike ``hmac.compare_digest``, this accepts any text."""
        return hmac.compare_digest(
            expected.encode(errors="replace"), given.encode(errors="replace")
        )


def _digest(secret: str, signed: bytes) -> bytes:
    __traceback_hide__ = True
    return hmac.digest(secret.encode(), signed, "sha256")


def _seconds(text: str) -> int:
    if not _SECONDS.fullmatch(text):
        raise ValueError("The timestamp is not a number of seconds.")
    return int(text)


def _with_fields(payload: Any, **fields: str) -> Any:
    return {**fields, **payload} if isinstance(payload, dict) else payload


def form_body(fields: Mapping[str, Any]) -> bytes:
    """Return the fields as the body of a URL-encoded form."""
    return urlencode(fields, doseq=True).encode()


class StandardWebhooks(Verifier):
    """The verifier for services that follow the Standard Webhooks specification, as Svix does.

    Only ``v1`` (HMAC) signatures are supported.
    """

    def is_signed(self, request: WebhookRequest, secret: str) -> bool:
        """Return whether a signature of the request's id, timestamp and body matches this secret.

        Raise ``KeyError`` if the id, timestamp or signature header is missing.
        """
        __traceback_hide__ = True
        event_id, timestamp, signatures = self._headers(request)
        keys = [signing.key_of(secret)]
        return bool(event_id) and signing.is_signed(
            keys, event_id, timestamp, request.body, signatures
        )

    def event_id(self, request: WebhookRequest) -> str:
        """Return the event's id, from the header ``webhook-id`` or ``svix-id``."""
        return self._headers(request)[0]

    def event_type(self, request: WebhookRequest) -> str:
        """Return the event's type from the body, or an empty string if the body has none.

        The fields ``type``, ``event_type``, ``eventType`` and ``event`` are tried in that order.
        """
        return next(
            filter(None, map(request.get, ("type", "event_type", "eventType", "event"))), ""
        )

    def timestamp(self, request: WebhookRequest) -> int:
        """Return the signed Unix time, from the header ``webhook-timestamp`` or ``svix-timestamp``."""
        return _seconds(self._headers(request)[1])

    def check_secret(self, secret: str) -> None:
        """Raise ``ValueError`` unless the secret is a base64 key, with or without the prefix
        ``whsec_``.
        """
        signing.key_of(secret)

    def sign(
        self, body: bytes, secret: str, *, event_id: str, event_type: str, timestamp: int
    ) -> dict[str, str]:
        """Return the id, timestamp and signature headers for a test request."""
        return signing.signed_headers([signing.key_of(secret)], event_id, timestamp, body)

    def test_body(self, payload: Any, *, event_id: str, event_type: str) -> Any:
        """Return the payload for a test request, with ``event_type`` as its default ``type``."""
        return _with_fields(payload, type=event_type)

    def _headers(self, request: WebhookRequest) -> list[str]:
        prefix = "webhook" if signing.SIGNATURE_HEADER in request.headers else "svix"
        return [request.headers[f"{prefix}-{name}"] for name in ("id", "timestamp", "signature")]


class Stripe(Verifier):
    """The verifier for Stripe's webhooks. It supports both snapshot events and thin events."""

    # An event can be resent by hand for 30 days.
    remember_for = timedelta(days=31)

    def is_signed(self, request: WebhookRequest, secret: str) -> bool:
        """Return whether a ``v1`` signature in the header ``Stripe-Signature`` matches this secret.

        Raise ``LookupError`` or ``ValueError`` if the header is missing or has no valid timestamp.
        """
        __traceback_hide__ = True
        expected = self._signature(request.body, secret, self.timestamp(request))
        return any(self.equal(expected, each) for each in self._items(request, "v1"))

    def event_id(self, request: WebhookRequest) -> str:
        """Return the Stripe event's id, from the body's field ``id``."""
        return request.get("id")

    def event_type(self, request: WebhookRequest) -> str:
        """Return the Stripe event's type, such as ``invoice.paid``, from the body's field ``type``."""
        return request.get("type")

    def timestamp(self, request: WebhookRequest) -> int:
        """Return the signed Unix time, which is the value ``t`` in the header ``Stripe-Signature``."""
        return _seconds(self._items(request, "t")[0])

    def sign(
        self, body: bytes, secret: str, *, event_id: str, event_type: str, timestamp: int
    ) -> dict[str, str]:
        """Return the ``Stripe-Signature`` header for a test request."""
        return {"Stripe-Signature": f"t={timestamp},v1={self._signature(body, secret, timestamp)}"}

    def test_body(self, payload: Any, *, event_id: str, event_type: str) -> Any:
        """Return the payload for a test request, with ``id`` and ``type`` added if it lacks them."""
        return _with_fields(payload, id=event_id, type=event_type)

    def _signature(self, body: bytes, secret: str, timestamp: int) -> str:
        __traceback_hide__ = True
        # The key is the whole text of the secret, although it looks like one of Standard Webhooks.
        return _digest(secret, b"%d.%b" % (timestamp, body)).hex()

    def _items(self, request: WebhookRequest, name: str) -> list[str]:
        items = (
            each.strip().partition("=") for each in request.headers["Stripe-Signature"].split(",")
        )
        return [value for key, _, value in items if key == name]


class GitHub(Verifier):
    """The verifier for GitHub's webhooks, whether they are sent as JSON or as a form.

    GitHub signs only the body, so the headers and the age of a request cannot be verified.
    """

    max_bytes = 25 * _MIB
    kept_headers = (
        "X-GitHub-Event",
        "X-GitHub-Hook-ID",
        "X-GitHub-Hook-Installation-Target-ID",
        "X-GitHub-Hook-Installation-Target-Type",
    )

    def is_signed(self, request: WebhookRequest, secret: str) -> bool:
        """Return whether the header ``X-Hub-Signature-256`` has the body's signature for this secret.

        Raise ``KeyError`` if the header is missing. The older SHA-1 signature is ignored.
        """
        __traceback_hide__ = True
        return self.equal(
            self._signature(request.body, secret), request.headers["X-Hub-Signature-256"]
        )

    def event_id(self, request: WebhookRequest) -> str:
        """Return the event's id from the header ``X-GitHub-Delivery``, which stays the same in a
        redelivery.
        """
        return request.headers.get("X-GitHub-Delivery", "")

    def event_type(self, request: WebhookRequest) -> str:
        """Return ``X-GitHub-Event`` followed by the body's ``action`` if it has one, as in ``issues.opened``."""
        return (
            f"{request.headers.get('X-GitHub-Event') or 'unknown'}.{request.get('action')}".rstrip(
                "."
            )
        )

    def sign(
        self, body: bytes, secret: str, *, event_id: str, event_type: str, timestamp: int
    ) -> dict[str, str]:
        """Return GitHub's signature, delivery id and event name headers for a test request."""
        return {
            "X-Hub-Signature-256": self._signature(body, secret),
            "X-GitHub-Delivery": event_id,
            "X-GitHub-Event": event_type.partition(".")[0],
        }

    def test_body(self, payload: Any, *, event_id: str, event_type: str) -> Any:
        """Return the payload for a test request. For a type such as ``issues.opened``, add its
        ``action``.
        """
        action = event_type.partition(".")[2]
        return _with_fields(payload, action=action) if action else payload

    def _signature(self, body: bytes, secret: str) -> str:
        __traceback_hide__ = True
        return f"sha256={_digest(secret, body).hex()}"


class Shopify(Verifier):
    """The verifier for Shopify's webhooks in JSON format.

    Shopify signs only the body, so the headers and the age of a request cannot be verified.
    """

    kept_headers = (
        "X-Shopify-Shop-Domain",
        "X-Shopify-Topic",
        "X-Shopify-API-Version",
        "X-Shopify-Event-Id",
        "X-Shopify-Triggered-At",
    )

    def is_signed(self, request: WebhookRequest, secret: str) -> bool:
        """Return whether ``X-Shopify-Hmac-SHA256`` has the body's signature for this secret.

        Raise ``KeyError`` if that header is missing.
        """
        __traceback_hide__ = True
        return self.equal(
            self._signature(request.body, secret), request.headers["X-Shopify-Hmac-SHA256"]
        )

    def event_id(self, request: WebhookRequest) -> str:
        """Return the event's id, from the header ``X-Shopify-Webhook-Id``.

        ``X-Shopify-Event-Id`` cannot be used, because all webhooks caused by one action share it.
        """
        return request.headers.get("X-Shopify-Webhook-Id", "")

    def event_type(self, request: WebhookRequest) -> str:
        """Return ``X-Shopify-Topic`` with dots instead of slashes, as in ``orders.create``."""
        return request.headers.get("X-Shopify-Topic", "").replace("/", ".")

    def sign(
        self, body: bytes, secret: str, *, event_id: str, event_type: str, timestamp: int
    ) -> dict[str, str]:
        """Return Shopify's signature, webhook id and topic headers for a test request."""
        return {
            "X-Shopify-Hmac-SHA256": self._signature(body, secret),
            "X-Shopify-Webhook-Id": event_id,
            "X-Shopify-Topic": event_type.replace(".", "/"),
        }

    def _signature(self, body: bytes, secret: str) -> str:
        __traceback_hide__ = True
        return b64encode(_digest(secret, body)).decode()
