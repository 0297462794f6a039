"""Send one signed request with aiohttp. No other module imports aiohttp."""

from __future__ import annotations

import asyncio
import errno
import socket
import ssl
import time
from functools import lru_cache
from typing import Any, Final

import aiohttp
from yarl import URL

from django_outbox.webhooks.conf import WebhookSettings
from django_outbox.webhooks.outgoing.policy import (
    ErrorClass,
    Result,
    error_of_status,
    read_retry_after,
)
from django_outbox.webhooks.outgoing.targets import Target

#: A response of up to this many bytes is read to its end, so that its connection can be reused.
_READ_BYTES: Final = 4096
#: Seconds for which an idle connection is kept. Many servers close one after five seconds, and a
#: request on such a connection would fail.
KEEP_ALIVE: Final = 4.0


@lru_cache(maxsize=4)
def tls_context(ca_file: str | None) -> ssl.SSLContext:
    """Return a context that trusts the system's authorities and those in ``ca_file``."""
    context = ssl.create_default_context()
    if ca_file is not None:
        context.load_verify_locations(ca_file)
    return context


class Client:
    """An HTTP client that sends signed webhooks to one endpoint and keeps its connections open.

    Create and use it inside the event loop.
    """

    def __init__(self, settings: WebhookSettings) -> None:
        self._settings = settings
        self._policy = settings.address_policy
        self._url: tuple[str, URL | None] = ("", None)
        connector = aiohttp.TCPConnector(
            limit=0,
            ssl=tls_context(settings.ca_file),
            keepalive_timeout=KEEP_ALIVE,
            resolver=aiohttp.ThreadedResolver(),
            # With a proxy, the only connection is to the proxy, which has to judge the addresses.
            socket_factory=None if settings.proxy else self._guarded_socket,
        )
        self._session = aiohttp.ClientSession(
            connector=connector,
            cookie_jar=aiohttp.DummyCookieJar(),
            auto_decompress=False,
            timeout=aiohttp.ClientTimeout(),
            trust_env=False,
            read_bufsize=_READ_BYTES,
            proxy=settings.proxy,
        )
        # Sentry and OpenTelemetry add these to every session. They would send trace headers and record the URL.
        self._session.trace_configs.clear()
        self._headers = {
            "Content-Type": "application/json",
            "User-Agent": settings.user_agent,
            "Accept-Encoding": "identity",
        }

    async def post(self, target: Target, webhook_id: str, body: bytes) -> Result:
        """Sign the body, POST it to the endpoint, and return the result within ``TIMEOUT``.

        A failure is reported in the result and never raised.
        """
        __traceback_hide__ = True
        result, began = Result(time.time(), 0.0), time.monotonic()
        try:
            if (url := self._allowed_url(target.url)) is None:
                result.error = ErrorClass.NOT_ALLOWED
                return result
            headers = self._headers | target.signed_headers(webhook_id, result.started_at, body)
            async with (
                asyncio.timeout(self._settings.timeout),
                self._session.post(
                    url, data=body, headers=headers, allow_redirects=False
                ) as answer,
            ):
                await self._read(answer, result)
        # The other side controls much of what is parsed here, so no exception may end the sender.
        except Exception as error:
            if result.status is None:  # Once a status has arrived, it alone decides.
                result.error = _class_of(error)
        result.duration = time.monotonic() - began
        return result

    async def close(self) -> None:
        """Close the connections."""
        await self._session.close()

    async def _read(self, answer: aiohttp.ClientResponse, result: Result) -> None:
        settings = self._settings
        result.status, result.error = answer.status, error_of_status(answer.status)
        if result.error and (header := answer.headers.get("Retry-After")):
            result.retry_after = read_retry_after(header, time.time(), settings.max_retry_after)
        left = max(_READ_BYTES, settings.response_bytes)
        while left > 0 and not answer.content.at_eof():
            chunk = await answer.content.read(left)
            left -= len(chunk)
            result.response += chunk[: settings.response_bytes - len(result.response)]

    def _allowed_url(self, url: str) -> URL | None:
        """Return the parsed URL, or None if the settings no longer allow it."""
        __traceback_hide__ = True
        if url != self._url[0]:
            is_allowed = self._policy.url_problem(url) is None
            # A token in the URL must be sent exactly as it was written.
            self._url = url, URL(url, encoded=url.isascii()) if is_allowed else None
        return self._url[1]

    def _guarded_socket(self, address: tuple[Any, ...]) -> socket.socket:
        """Return an unconnected socket for this result of ``getaddrinfo()``.

        Raise ``PermissionError`` if webhooks may not be sent to its IP address.
        """
        family, kind, protocol, _, (host, *_) = address
        if not self._policy.allows(host):
            raise PermissionError(errno.EACCES, "The address is not allowed for webhooks")
        return socket.socket(family, kind, protocol)


def _class_of(error: Exception) -> ErrorClass:
    match error:
        case TimeoutError():
            return ErrorClass.TIMEOUT
        case aiohttp.ClientProxyConnectionError() | aiohttp.ClientHttpProxyError():
            return ErrorClass.PROXY
        case aiohttp.ClientSSLError() | ssl.SSLError():
            return ErrorClass.TLS
        case aiohttp.ClientConnectorDNSError():
            return ErrorClass.DNS
        case OSError(errno=errno.EACCES):
            return ErrorClass.NOT_ALLOWED
        case aiohttp.ClientConnectionError() | OSError():
            return ErrorClass.CONNECTION
    return ErrorClass.PROTOCOL
