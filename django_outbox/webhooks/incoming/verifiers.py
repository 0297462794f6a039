"""How each sender signs its webhooks, and where it puts an event's id and type. This module does no I/O."""

from __future__ import annotations

import hmac
import json
import re
from abc import ABC, abstractmethod
from base64 import b64encode
from collections.abc import Mapping
from dataclasses import dataclass, field
from datetime import timedelta
from decimal import Decimal
from functools import cached_property
from typing import Any, ClassVar, Final
from urllib.parse import unquote_to_bytes

from django_outbox.webhooks import signing

_MIB: Final = 1024 * 1024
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

    @cached_property
    def text(self) -> str:
        """The JSON text in the body, or in the field ``payload`` of a form. Raises ``ValueError`` unless it is UTF-8."""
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
        """Return a top-level string or integer of the body as text, or an empty string if there is none."""
        value = self.json.get(name) if isinstance(self.json, dict) else None
        return str(value) if type(value) in (str, int) else ""


class Verifier(ABC):
    """The base class that describes one sender's webhooks. Subclass it for a sender that is not built in.

    The view calls ``is_signed()`` with each secret, and the other methods only after one has matched. A
    ``ValueError`` or ``LookupError`` from a method refuses the request with a 4xx status.
    """

    max_bytes: ClassVar[int] = 5 * _MIB
    """The default of the sender's ``MAX_BYTES``."""
    remember_for: ClassVar[timedelta] = timedelta(days=30)
    """The default of the sender's ``REMEMBER_FOR``: how long after an event the sender may send it again."""
    kept_headers: ClassVar[tuple[str, ...]] = ()
    """The headers that are stored, encrypted, for ``IncomingWebhook.request_headers``."""

    @abstractmethod
    def is_signed(self, request: WebhookRequest, secret: str) -> bool:
        """Return whether the request has a valid signature for this secret. Compare with ``equal()``."""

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

    def check_secret(self, secret: str) -> None:  # noqa: B027 - optional
        """Raise ``ValueError``, without quoting the secret, if it cannot be one of this sender's."""

    def sign(
        self, body: bytes, secret: str, *, event_id: str, event_type: str, timestamp: int
    ) -> dict[str, str]:
        """Return the headers that the sender would send. Only the test helper ``post_webhook()`` needs this."""
        raise NotImplementedError(
            f"Define {type(self).__name__}.sign() to post its webhooks in tests."
        )

    def test_body(self, payload: Any, *, event_id: str, event_type: str) -> Any:
        """Return the payload for ``post_webhook()``, with the id and type if the sender puts them in the body."""
        return payload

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


class StandardWebhooks(Verifier):
    """Senders that follow Standard Webhooks with ``v1`` signatures, including those that use Svix."""

    def is_signed(self, request: WebhookRequest, secret: str) -> bool:
        """Check the signatures over the id, the timestamp and the body."""
        __traceback_hide__ = True
        event_id, timestamp, signatures = self._headers(request)
        keys = [signing.key_of(secret)]
        return bool(event_id) and signing.is_signed(
            keys, event_id, timestamp, request.body, signatures
        )

    def event_id(self, request: WebhookRequest) -> str:
        """Return the header ``webhook-id`` or ``svix-id``."""
        return self._headers(request)[0]

    def event_type(self, request: WebhookRequest) -> str:
        """Return the body's ``type``, or else one of the names that some senders use instead."""
        return next(
            filter(None, map(request.get, ("type", "event_type", "eventType", "event"))), ""
        )

    def timestamp(self, request: WebhookRequest) -> int:
        """Return the header ``webhook-timestamp`` or ``svix-timestamp``."""
        return _seconds(self._headers(request)[1])

    def check_secret(self, secret: str) -> None:
        """Require a secret that holds a base64 key."""
        signing.key_of(secret)

    def sign(
        self, body: bytes, secret: str, *, event_id: str, event_type: str, timestamp: int
    ) -> dict[str, str]:
        """Return the three ``webhook-`` headers."""
        return signing.signed_headers([signing.key_of(secret)], event_id, timestamp, body)

    def test_body(self, payload: Any, *, event_id: str, event_type: str) -> Any:
        """Add ``type`` to the payload."""
        return _with_fields(payload, type=event_type)

    def _headers(self, request: WebhookRequest) -> list[str]:
        prefix = "webhook" if signing.SIGNATURE_HEADER in request.headers else "svix"
        return [request.headers[f"{prefix}-{name}"] for name in ("id", "timestamp", "signature")]


class Stripe(Verifier):
    """Stripe's snapshot events and thin events."""

    # An event can be resent by hand for 30 days.
    remember_for = timedelta(days=31)

    def is_signed(self, request: WebhookRequest, secret: str) -> bool:
        """Check the ``v1`` signatures in ``Stripe-Signature``. Other schemes are ignored."""
        __traceback_hide__ = True
        expected = self._signature(request.body, secret, self.timestamp(request))
        return any(self.equal(expected, each) for each in self._items(request, "v1"))

    def event_id(self, request: WebhookRequest) -> str:
        """Return the body's ``id``."""
        return request.get("id")

    def event_type(self, request: WebhookRequest) -> str:
        """Return the body's ``type``."""
        return request.get("type")

    def timestamp(self, request: WebhookRequest) -> int:
        """Return the item ``t`` of ``Stripe-Signature``."""
        return _seconds(self._items(request, "t")[0])

    def sign(
        self, body: bytes, secret: str, *, event_id: str, event_type: str, timestamp: int
    ) -> dict[str, str]:
        """Return the header ``Stripe-Signature``."""
        return {"Stripe-Signature": f"t={timestamp},v1={self._signature(body, secret, timestamp)}"}

    def test_body(self, payload: Any, *, event_id: str, event_type: str) -> Any:
        """Add ``id`` and ``type`` to the payload."""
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
    """GitHub's webhooks, with either content type. GitHub signs only the body."""

    max_bytes = 25 * _MIB
    kept_headers = (
        "X-GitHub-Event",
        "X-GitHub-Hook-ID",
        "X-GitHub-Hook-Installation-Target-ID",
        "X-GitHub-Hook-Installation-Target-Type",
    )

    def is_signed(self, request: WebhookRequest, secret: str) -> bool:
        """Check ``X-Hub-Signature-256``. The older SHA-1 signature is ignored."""
        __traceback_hide__ = True
        return self.equal(
            self._signature(request.body, secret), request.headers["X-Hub-Signature-256"]
        )

    def event_id(self, request: WebhookRequest) -> str:
        """Return the header ``X-GitHub-Delivery``, which a redelivery repeats."""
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
        """Return the headers with the signature, the id and the event's name."""
        return {
            "X-Hub-Signature-256": self._signature(body, secret),
            "X-GitHub-Delivery": event_id,
            "X-GitHub-Event": event_type.partition(".")[0],
        }

    def test_body(self, payload: Any, *, event_id: str, event_type: str) -> Any:
        """Add ``action`` to the payload if the type has one."""
        action = event_type.partition(".")[2]
        return _with_fields(payload, action=action) if action else payload

    def _signature(self, body: bytes, secret: str) -> str:
        __traceback_hide__ = True
        return f"sha256={_digest(secret, body).hex()}"


class Shopify(Verifier):
    """Shopify's webhooks in JSON format. Shopify signs only the body."""

    kept_headers = (
        "X-Shopify-Shop-Domain",
        "X-Shopify-Topic",
        "X-Shopify-API-Version",
        "X-Shopify-Event-Id",
        "X-Shopify-Triggered-At",
    )

    def is_signed(self, request: WebhookRequest, secret: str) -> bool:
        """Check ``X-Shopify-Hmac-SHA256``."""
        __traceback_hide__ = True
        return self.equal(
            self._signature(request.body, secret), request.headers["X-Shopify-Hmac-SHA256"]
        )

    def event_id(self, request: WebhookRequest) -> str:
        """Return ``X-Shopify-Webhook-Id``. ``X-Shopify-Event-Id`` is shared by all webhooks of one action."""
        return request.headers.get("X-Shopify-Webhook-Id", "")

    def event_type(self, request: WebhookRequest) -> str:
        """Return ``X-Shopify-Topic`` with dots instead of slashes, as in ``orders.create``."""
        return request.headers.get("X-Shopify-Topic", "").replace("/", ".")

    def sign(
        self, body: bytes, secret: str, *, event_id: str, event_type: str, timestamp: int
    ) -> dict[str, str]:
        """Return the headers with the signature, the id and the topic."""
        return {
            "X-Shopify-Hmac-SHA256": self._signature(body, secret),
            "X-Shopify-Webhook-Id": event_id,
            "X-Shopify-Topic": event_type.replace(".", "/"),
        }

    def _signature(self, body: bytes, secret: str) -> str:
        __traceback_hide__ = True
        return b64encode(_digest(secret, body)).decode()
