"""Send one signed request with aiohttp. No other module imports aiohttp.

The URL's path and query are sent as they are written, except that characters outside ASCII are
percent-encoded as UTF-8. An international host name is converted with IDNA. Basic authentication
uses UTF-8.

At most 4 kB of a response body are read, or ``RESPONSE_BYTES`` if that is more. Nothing is
decompressed, and no cookies are kept. A 2xx status is a success even if the rest of the answer is
malformed or incomplete.

aiohttp gives a request one deadline without a thread, and needs less processor time than urllib3
and httpx. Its ``socket_factory`` sees every address, whereas a resolver misses IP addresses in
URLs.
"""

from __future__ import annotations

import asyncio
import errno
import socket
import ssl
import string
import time
from base64 import b64encode
from collections.abc import Callable
from contextvars import ContextVar
from functools import lru_cache, partial
from typing import Any, Final, NamedTuple
from urllib.parse import quote, unquote_to_bytes, urlsplit

import aiohttp
from aiohttp.connector import Connection
from yarl import URL

from django_outbox.messages.retry_after import read_retry_after
from django_outbox.webhooks.conf import WebhookSettings
from django_outbox.webhooks.outgoing.policy import (
    ErrorClass,
    Result,
    error_of_status,
)
from django_outbox.webhooks.outgoing.status_line import StatusLineReader
from django_outbox.webhooks.outgoing.targets import Target

#: A response of up to this many bytes is read to its end, so that its connection can be reused.
_READ_BYTES: Final = 4096
#: Seconds for which an idle connection is kept. Many servers close one after five seconds, and a
#: request on such a connection would fail.
KEEP_ALIVE: Final = 4.0
#: The function to call with the status of the request that the current task is making.
_on_status: Final = ContextVar[Callable[[int], None]]("on_status")


@lru_cache(maxsize=4)
def tls_context(ca_file: str | None) -> ssl.SSLContext:
    """Return a context that trusts the system's authorities and those in ``ca_file``."""
    context = ssl.create_default_context()
    if ca_file is not None:
        context.load_verify_locations(ca_file)
    return context


class _Connector(aiohttp.TCPConnector):
    """Reports the status line of each answer, even if aiohttp cannot parse what follows it."""

    async def connect(self, *args: Any, **kwargs: Any) -> Connection:
        connection = await super().connect(*args, **kwargs)
        if connection.transport is not None:
            StatusLineReader.watch(connection.transport, _on_status.get())
        return connection


class _Address(NamedTuple):
    """An endpoint's URL without its user name and password, and the header that replaces them."""

    url: URL
    headers: dict[str, str]

    @classmethod
    def of(cls, text: str) -> _Address:
        """Parse a URL. Only characters outside ASCII are encoded, so that a token is sent as it was written."""
        __traceback_hide__ = True
        parts, headers = urlsplit(text), {}
        if parts.username or parts.password:
            # aiohttp would convert the credentials to Latin-1.
            pair = unquote_to_bytes(f"{parts.username}:{parts.password or ''}")
            headers["Authorization"] = f"Basic {b64encode(pair).decode()}"
        origin = URL(f"{parts.scheme}://{parts.netloc.rpartition('@')[2]}")
        rest = f"{parts.path}?{parts.query}" if parts.query else parts.path
        url = URL(str(origin).rstrip("/") + quote(rest, safe=string.punctuation), encoded=True)
        return cls(url, headers)


class Client:
    """An HTTP client that sends signed webhooks to one endpoint and keeps its connections open.

    Create and use it inside the event loop.

    Each endpoint has its own client and connection pool, so that it cannot exhaust another's.
    """

    def __init__(self, settings: WebhookSettings) -> None:
        self._settings = settings
        self._policy = settings.address_policy
        self._address: tuple[str, _Address | None] = ("", None)
        connector = _Connector(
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
        _on_status.set(partial(_set_status, result))
        try:
            if (address := self._allowed_address(target.url)) is None:
                result.error = ErrorClass.NOT_ALLOWED
                return result
            headers = self._headers | target.headers_for(webhook_id, result.started_at, body)
            if not any(name.lower() == "authorization" for name in target.headers):
                headers |= address.headers
            async with (
                asyncio.timeout(self._settings.timeout),
                self._session.post(
                    address.url, data=body, headers=headers, allow_redirects=False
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
        _set_status(result, answer.status)
        if result.error and (header := answer.headers.get("Retry-After")):
            result.retry_after = read_retry_after(header, time.time(), settings.max_retry_after)
        left = max(_READ_BYTES, settings.response_bytes)
        while left > 0 and not answer.content.at_eof():
            chunk = await answer.content.read(left)
            left -= len(chunk)
            result.response += chunk[: settings.response_bytes - len(result.response)]

    def _allowed_address(self, url: str) -> _Address | None:
        """Return the parsed URL, or None if the settings no longer allow it."""
        __traceback_hide__ = True
        if url != self._address[0]:
            is_allowed = self._policy.url_problem(url) is None
            self._address = url, _Address.of(url) if is_allowed else None
        return self._address[1]

    def _guarded_socket(self, address: tuple[Any, ...]) -> socket.socket:
        """Return an unconnected socket for this result of ``getaddrinfo()``.

        Raise ``PermissionError`` if webhooks may not be sent to its IP address.
        """
        family, kind, protocol, _, (host, *_) = address
        if not self._policy.allows(host):
            raise PermissionError(errno.EACCES, "The address is not allowed for webhooks")
        return socket.socket(family, kind, protocol)


def _set_status(result: Result, status: int) -> None:
    result.status, result.error = status, error_of_status(status)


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
