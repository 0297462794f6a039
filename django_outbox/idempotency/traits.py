"""Pick the parts of a request that may say which client has sent it.

Any header or cookie may, so only those that are known not to are left out. If one that changes between
attempts is missing from these lists, a retry is refused. It is never handled twice.
"""

from __future__ import annotations

import re
from collections.abc import Mapping

from django.conf import settings
from django.http import HttpRequest

_NEUTRAL_HEADER = re.compile(
    r"""
    # The content, the connection and the browser. Cookies are looked at one by one.
    accept(-(charset|encoding|language))? | content-(digest|encoding|language|length|md5|type)
    | cache-control | connection | cookie | date | dnt | expect | host | keep-alive | origin | pragma
    | priority | referer | sec-(ch-.*|fetch-.*|gpc) | te | transfer-encoding | user-agent
    | upgrade-insecure-requests | x-requested-with | .*(idempotency|[cx]srf).*
    # Tracing and request ids.
    | .*(request|correlation|trace|span)-?id | .*trace(parent|state|-context)? | baggage | b3 | x-b3-.*
    | x-datadog-.* | newrelic | request-context | postman-token | x-(request|queue)-start
    # Retries.
    | .*(retry|retries|attempts?)(-(count|num|number))? | .*(timeout|deadline)(-ms)? | .*(timestamp|nonce)
    | amz-sdk-request | x-amz-date
    # Proxies. Some of their other headers, such as X-Forwarded-User, do name the client.
    | forwarded | via | cdn-loop | x-(original-)?forwarded-(for|host|port|proto|scheme|server|ssl)
    | (.*-)?(real|client|connecting)-ip | cf-(ray|ipcountry|visitor) | cloudfront-.* | x-amz-cf-id
    | x-azure-ref | x-arr-log-id | x-envoy-(external-address|internal) | x-varnish | x-vercel-id
    | connect-time | total-route-time | rndr-id | x-timer | x-client-port
    | x-appengine-(request-log-id|user-ip|city|citylatlong|country|region)
    """,
    re.IGNORECASE | re.VERBOSE,
)
_NEUTRAL_COOKIE = re.compile(
    r"""
    .*[cx]srf.* | messages | django_language
    # Analytics, fraud detection and consent.
    | _(ga|gac|gat|gcl|pk|dd)(_.*)? | _(gid|fbp|fbc|clck|clsk|uetsid|uetvid) | _hj.* | __utm. | __hs.*
    | ajs_.* | amp_.* | mp_.*_mixpanel | ph_.*_posthog | __stripe_[ms]id | optanon(consent|alertboxclosed)
    # Proxies.
    | awsalb(tg)?(cors)? | __cf_bm | _cfuvid | cf_clearance | arraffinity(samesite)?
    """,
    re.IGNORECASE | re.VERBOSE,
)
#: The variables in which a web server names a client that it has authenticated.
_SERVER_VARIABLES = ("REMOTE_USER", "SSL_CLIENT_S_DN")
_CREDENTIAL = re.compile(r"auth|token|jwt|key|secret|pass|credential|session", re.IGNORECASE)
_SELECTOR = re.compile(
    r"(?!sec-)(.*-)?(tenant|org|organi[sz]ation|account|workspace|company|team|project|shop|store|site)"
    r"(-?(id|uuid|slug|name|code))?",
    re.IGNORECASE,
)


def traits_of(request: HttpRequest, new_cookies: Mapping[str, str] | None = None) -> dict[str, str]:
    """Return the headers, cookies and server variables that may identify the client, by name."""
    __traceback_hide__ = True
    traits = {n: v for n, v in request.headers.items() if not _NEUTRAL_HEADER.fullmatch(n)}
    traits |= {name: request.META.get(name, "") for name in _SERVER_VARIABLES}
    for name, value in {**request.COOKIES, **(new_cookies or {})}.items():
        if name == settings.SESSION_COOKIE_NAME:
            traits["session cookie"] = value
        elif not _NEUTRAL_COOKIE.fullmatch(name):
            traits[f"cookie {name}"] = value
    return {name: str(value) for name, value in sorted(traits.items()) if value}


def credentials_among(traits: dict[str, str]) -> list[str]:
    """Return the names of the traits that look like secrets."""
    return list(filter(_CREDENTIAL.search, traits))


def selectors_of(request: HttpRequest) -> dict[str, str]:
    """Return the headers whose names suggest that they choose the data on which a user acts."""
    return {n: v for n, v in sorted(request.headers.items()) if _SELECTOR.fullmatch(n)}


def client_address(request: HttpRequest) -> str:
    """Return the client's address, without those of proxies, which can change between attempts."""
    meta = request.META
    addresses = meta.get("HTTP_X_FORWARDED_FOR") or meta.get("HTTP_X_REAL_IP")
    return str(addresses or meta.get("REMOTE_ADDR", "")).partition(",")[0].strip()


def address_of(request: HttpRequest) -> str:
    """Return where the request comes from, according to the web server and the proxies."""
    names = ("REMOTE_ADDR", "HTTP_X_FORWARDED_FOR", "HTTP_X_REAL_IP", "HTTP_FORWARDED")
    return " ".join(str(request.META.get(name, "")) for name in names)
