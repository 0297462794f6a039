"""Decide whose idempotency key a request carries, once it has been authenticated.

A key belongs to the user. A client that is not a user is known only by its traits. If those
change, it may be another client or the same one with a renewed token, so an equal request is refused.
The same holds between a guest and a user, because a client can log in or out between two attempts.

A client without credentials proves with its random key that it has sent the first attempt. If others
could choose the same key, the client's address counts as a further trait.
"""

from __future__ import annotations

import hashlib
import json
import re
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Any, NamedTuple
from uuid import UUID

from django.conf import settings
from django.core.exceptions import DisallowedHost
from django.db.models import Model
from django.http import HttpRequest, HttpResponse
from django.http.request import split_domain_port

from django_outbox.idempotency.traits import (
    address_of,
    client_address,
    credentials_among,
    selectors_of,
    traits_of,
)
from django_outbox.tenants import current_tenant, scope_of

_ANYBODY = "anybody"
_ADDRESS = re.compile(r"[0-9.]+|\[.*\]")
#: Unlike a token, an API key is not renewed between two attempts.
_API_KEY = re.compile(r"[\w-]*api-?key\b", re.IGNORECASE)
#: A UUID, or an unbroken run of letters and digits that is as long as a random token.
_RANDOM_KEY = re.compile(r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}|[0-9a-z]{20}", re.IGNORECASE)


class Digests(NamedTuple):
    """The values of ``key_digest`` under which an earlier attempt may be stored."""

    own: str
    early: str | None
    """The digest for the owner as it appeared before the authentication."""
    is_early_own: bool
    """Whether a response under ``early`` was given to this client, and may be replayed."""
    content: str | None
    """Without a scope, the digest that equal requests share. Only guests store a row under it."""
    anybody: str | None = None
    """Without a scope, the digest of the guests that have no traits."""
    is_guest: bool = False


class Owner:
    """The owner of one request's key. Create it before the authentication."""

    def __init__(self, request: Any, key: str, scope: Callable[[HttpRequest], str] | None) -> None:
        __traceback_hide__ = True
        self._request = request
        self._key = key
        self._scope = scope
        self._was_logged_in = _name_of(getattr(request, "user", None)) is not None
        self._traits = traits_of(request)
        self._early = None
        with suppress(Exception):  # The project's function may need the authentication.
            self._early = self._digest((scope or _early_scope)(request))

    def sender_digest(self, fingerprint: str) -> str:
        """Return a digest that only a copy of this request has, whether or not it passes the checks."""
        __traceback_hide__ = True
        # Without a secret, the checks may have admitted the client for its address.
        address = "" if credentials_among(self._traits) else address_of(self._request)
        host = self._request.headers.get("Host")
        digest = self._digest(f"sender {fingerprint} {json.dumps([self._traits, address, host])}")
        return f"{self._content_digest(fingerprint)[:32]}{int(digest, 16) % 10**32:032}"

    def bound_to_target(self, fingerprint: str) -> list[str]:
        """Return the fingerprint, and then its forms for the headers and the host, which may select the data.

        There are none if a scope decides that. An address, as a proxy may send, is no host name.
        These are not in the key's digest, because a retry at an alias would then run the view again.
        """
        __traceback_hide__ = True
        targets = [json.dumps(headers)] if (headers := selectors_of(self._request)) else []
        with suppress(DisallowedHost, KeyError):  # The request may also have no host at all.
            name, _port = split_domain_port(self._request.get_host())
            if not _ADDRESS.fullmatch(name):
                targets.append(name)
        forms = [fingerprint]
        if not self._scope:
            for target in targets:
                forms.append(hashlib.sha256(f"{forms[-1]} {target}".encode()).hexdigest())
        return forms

    def digest_after(self, response: HttpResponse) -> str:
        """Return the digest that a client without a name has once it has the response's cookies."""
        __traceback_hide__ = True
        cookies = {name: morsel.value for name, morsel in response.cookies.items()}
        auth = getattr(self._request, "auth", None)
        return self._digest(self._guest_scope(traits_of(self._request, cookies), auth))

    def user_digest(self) -> str | None:
        """Return the digest for the user of a refused request, if the authentication has found one."""
        # A scope may rely on the checks that have failed, for example to verify a header.
        user = None if self._scope else _user_of(self._request)
        return self._digest(user + _application_of(self._request)) if user else None

    def digests(self, request: Any, fingerprint: str) -> Digests:
        """Return the digests for ``request``, which has passed its framework's checks."""
        __traceback_hide__ = True
        user = _user_of(request)
        content = None if self._scope else self._content_digest(fingerprint)
        anybody = None if self._scope else self._digest(_ANYBODY)
        if user is None and self._was_logged_in and self._early:
            # REST framework has replaced the session's user, because the view does not ask for it.
            return Digests(self._early, None, is_early_own=False, content=content, anybody=anybody)
        if self._scope:
            own = self._digest(self._scope(self._request))
            return Digests(own, self._early, is_early_own=False, content=None)
        traits = self._traits
        if user:
            secrets = credentials_among(traits)
            is_early_own = secrets == ["Authorization"] and not self._was_logged_in
            own = self._digest(user + _application_of(request))
            return Digests(own, self._early, is_early_own, content, anybody)
        auth = getattr(request, "auth", None)
        scope = _name_of(auth) or self._guest_scope(traits, auth)
        return Digests(
            own=self._digest(scope),
            early=self._early,
            is_early_own=[*traits] == ["Authorization"] or not (traits or auth),
            content=content,
            anybody=anybody,
            is_guest=True,
        )

    def _guest_scope(self, traits: dict[str, str], auth: object) -> str:
        __traceback_hide__ = True
        if not (auth or credentials_among(traits) or _RANDOM_KEY.search(self._key)):
            traits = {**traits, "client address": client_address(self._request)}
        return _credentials(traits, auth)

    def _content_digest(self, fingerprint: str) -> str:
        __traceback_hide__ = True
        api_keys = [v for n, v in self._traits.items() if _API_KEY.match(n) or _API_KEY.match(v)]
        return self._digest(f"content {fingerprint} {json.dumps(api_keys)}")

    def _digest(self, scope: str) -> str:
        __traceback_hide__ = True  # The scope may contain credentials.
        parts = [scope, self._request.method or "", self._request.path, self._key]
        if (tenant := scope_of(current_tenant())) is not None:
            parts.append(tenant)  # User 7 of one tenant is not user 7 of another.
        return hashlib.sha256(json.dumps(parts).encode()).hexdigest()


def sender_range(sender: str) -> tuple[str, str]:
    """Return the bounds of all equal requests' sender digests. Every collation sorts digits alike."""
    return sender[:32] + "0" * 32, sender[:32] + "9" * 32


def _early_scope(request: HttpRequest) -> str:
    """Return the owner as it is known before the authentication. A stored response can have that one."""
    __traceback_hide__ = True
    user = getattr(request, "user", None)
    if user is not None and user.is_authenticated:
        return f"user {user.pk}"
    credentials = request.headers.get("Authorization", "")
    return f"credentials {credentials}" if credentials else _ANYBODY


def _user_of(request: Any) -> str | None:
    """Return the name of the request's user. django-ninja leaves it, or its token, in ``auth``."""
    user = getattr(request, "user", None)
    auth = getattr(request, "auth", None)
    if isinstance(request, HttpRequest) or _name_of(user) is None:
        for candidate in (auth, getattr(auth, "user", None)):
            if getattr(candidate, "is_authenticated", False) and (name := _name_of(candidate)):
                return name
    return _name_of(user)


def _application_of(request: Any) -> str:
    """Return a suffix for the user's name if the token names its OAuth application, or else ""."""
    token = getattr(request, "auth", None)
    claims = getattr(token, "payload", token)
    for name in ("application_id", "client_id", "azp"):
        found = claims.get(name) if isinstance(claims, Mapping) else getattr(token, name, None)
        if found and not getattr(token, "is_authenticated", False):  # That would be the user.
            return f" application {found}"
    return ""


def _name_of(client: Any) -> str | None:
    """Return a name for an authenticated user or a saved row, or else None."""
    is_row = isinstance(client, Model)
    if not getattr(client, "is_authenticated", is_row):
        return None
    identifier = getattr(client, "pk", None)
    if is_row:
        label = client._meta.concrete_model._meta.label_lower
        kind = "user" if label == settings.AUTH_USER_MODEL.lower() else label
    else:  # For example, a user that was built from a token's claims.
        kind = f"{client.__class__.__module__}.{client.__class__.__qualname__}"
        if identifier is None and isinstance(getattr(client, "id", None), str | int | UUID):
            identifier = client.id
    return None if identifier in (None, "") else f"{kind} {identifier}"


def _credentials(traits: dict[str, str], auth: object) -> str:
    __traceback_hide__ = True
    parts = [v if name == "Authorization" else f"{name}: {v}" for name, v in traits.items()]
    if isinstance(auth, str | int):
        parts.append(repr(auth))
    return "credentials " + "\n".join(parts) if parts else _ANYBODY
