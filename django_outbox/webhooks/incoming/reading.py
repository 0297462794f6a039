"""Read the body and the URL of an incoming webhook as its sender has sent them."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from http import HTTPStatus
from typing import Final
from urllib.parse import unquote

from django.core.exceptions import DisallowedHost
from django.http import HttpRequest

from django_outbox.webhooks.incoming.compat import keep_body, kept_body
from django_outbox.webhooks.incoming.senders import SETTING, Sender
from django_outbox.webhooks.incoming.verifiers import WebhookRequest

_READ_BYTES: Final = 256 * 1024
_STATUSES: Final = {
    "bad_signature": HTTPStatus.UNAUTHORIZED,
    "stale": HTTPStatus.UNAUTHORIZED,
    "malformed": HTTPStatus.BAD_REQUEST,
    "too_large": HTTPStatus.REQUEST_ENTITY_TOO_LARGE,
    "unavailable": HTTPStatus.SERVICE_UNAVAILABLE,
}


class Refused(Exception):
    """Raised to refuse an incoming webhook without storing it.

    ``outcome`` selects the HTTP status unless ``status`` is given. ``reason`` is logged, and contains
    nothing from the request.
    """

    def __init__(self, outcome: str, reason: str, status: HTTPStatus | None = None) -> None:
        super().__init__(reason)
        self.outcome, self.reason, self.status = outcome, reason, status or _STATUSES[outcome]


def read_request(http: HttpRequest, sender: Sender) -> WebhookRequest:
    """Return what a verifier may read. Raise ``Refused`` if the body is too large or incomplete."""
    __traceback_hide__ = True
    return WebhookRequest(
        http.headers, _read_body(http, sender), _url(http, sender), http.method or ""
    )


def _read_body(request: HttpRequest, sender: Sender) -> bytes:
    """Read the body up to the sender's limit. ``request.body`` would apply Django's limit instead."""
    __traceback_hide__ = True
    length, body = request.headers.get("Content-Length"), b""
    try:
        declared = int(length or 0)
        if declared <= sender.max_bytes:
            body = kept_body(request) or _read(request.read, sender.max_bytes)
            if not body and not length and "wsgi.input" in request.META:
                body = _read_chunks(request, sender.max_bytes)
    except ValueError, OSError:
        keep_body(request, b"")
        raise Refused("malformed", "its body could not be read") from None
    if declared <= sender.max_bytes:
        keep_body(request, body)
    if max(declared, len(body)) > sender.max_bytes:
        limit = f"{SETTING}[{sender.name!r}]['MAX_BYTES']"
        raise Refused(
            "too_large", f"it has more than the {sender.max_bytes:,} bytes that {limit} allows"
        )
    if declared and not body:
        raise Refused("malformed", "its body is missing, or a middleware has consumed it")
    return body


def _read_chunks(request: HttpRequest, limit: int) -> bytes:
    """Read a body without ``Content-Length``, which Django takes to be empty under WSGI."""
    __traceback_hide__ = True
    if request.META.get("wsgi.input_terminated"):  # Otherwise, reading could block forever.
        return _read(request.META["wsgi.input"].read, limit)
    if "Transfer-Encoding" in request.headers:
        keep_body(request, b"")
        reason = "it has no Content-Length, and the WSGI server does not pass on chunked bodies"
        raise Refused("malformed", reason, HTTPStatus.LENGTH_REQUIRED)
    return b""


def _read(read: Callable[[int], bytes], limit: int) -> bytes:
    """Read to the end of a stream, or until more than ``limit`` bytes have been read."""
    __traceback_hide__ = True
    body = bytearray()
    while len(body) <= limit and (chunk := read(_READ_BYTES)):
        body += chunk
    return bytes(body)


def _url(request: HttpRequest, sender: Sender) -> str:
    """Return the absolute URL, or only its path and query if the host is not in ``ALLOWED_HOSTS``."""
    __traceback_hide__ = True
    # A signature covers the sender's own percent-encoding, which only some servers pass on.
    raw = request.META.get("RAW_URI") or request.META.get("REQUEST_URI") or ""
    raw = raw or (getattr(request, "scope", {}).get("raw_path") or b"").decode("latin-1")
    path = raw.partition("?")[0]
    if unquote(path) != request.path:
        path = request.get_full_path().partition("?")[0]
    if query := request.META.get("QUERY_STRING"):
        path += f"?{query}"
    with suppress(DisallowedHost):
        return (sender.base_url or f"{request.scheme}://{request.get_host()}") + path
    return path
