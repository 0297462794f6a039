"""Validate the values of an endpoint. The errors are written for customers, and never quote a URL or secret."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from datetime import timedelta
from typing import Any, Final
from urllib.parse import urlsplit
from uuid import UUID

from django.core.exceptions import ValidationError
from django.db.models import Model
from django.utils.translation import gettext as _

from django_outbox.messages.routing import matches, pattern_regex
from django_outbox.tenants import current_tenant
from django_outbox.webhooks.conf import webhook_settings
from django_outbox.webhooks.outgoing.declarations import (
    TENANT,
    OwnerKey,
    model_label,
    owner_models,
    webhook_topics,
)
from django_outbox.webhooks.outgoing.payloads import ALL_FIELDS, useless_grants
from django_outbox.webhooks.signing import key_of

MAX_CONCURRENCY: Final = 100
_MOST_ITEMS: Final = 200
_LONGEST_TEXT: Final = 255
#: The arguments that are stored under another name.
_COLUMNS: Final = {"headers": "secret_headers"}

_MOST_HEADERS: Final = 20
_HEADER_NAME: Final = re.compile(r"[A-Za-z0-9!#$%&'*+.^_`|~-]{1,100}")
_HEADER_VALUE: Final = re.compile(r"[ -~]{1,8000}")
#: The headers that the sender sets, that describe the body, or that concern only one connection.
_RESERVED: Final = re.compile(
    r"webhook-.*|content-.*|user-agent|accept-encoding|host|expect"
    r"|connection|keep-alive|proxy-.*|te|trailers?|transfer-encoding|upgrade|http2-settings"
)


def cleaned(values: Mapping[str, Any]) -> dict[str, Any]:
    """Validate an endpoint's settings, and return them in the form in which they are stored.

    :raises ValidationError: If any value is invalid. It names all invalid values.
    """
    __traceback_hide__ = True
    clean, errors = dict[str, Any](), {}
    for name, value in values.items():
        try:
            result = _CLEANERS[name](value)
            clean |= (
                result._asdict()
                if isinstance(result, OwnerKey)
                else {_COLUMNS.get(name, name): result}
            )
        except ValidationError as error:
            errors[name] = error.with_traceback(None)
    if errors:
        raise ValidationError(errors)
    return clean


def owner_key(owner: Any) -> OwnerKey:
    """Convert an owner, which is a model instance, an id or ``TENANT``, to the columns of ``Endpoint``.

    :raises ValidationError: If the owner is invalid.
    """
    if owner is TENANT:
        if current_tenant() is None:
            raise ValidationError(
                _("The owner is the tenant, but no tenant is active."), "no_tenant"
            )
        return OwnerKey("", "")
    value = owner.pk if isinstance(owner, Model) else owner
    is_id = isinstance(value, str | int | UUID) and not isinstance(value, bool)
    if not (is_id and str(value) and _is_short_text(str(value))):
        problem = _("The owner must be a saved model instance, or an id of 1 to 255 characters.")
        raise ValidationError(problem, "invalid")
    label = model_label(owner._meta.model) if isinstance(owner, Model) else None
    return OwnerKey(label or "", str(value))


def _owner(value: Any) -> OwnerKey:
    """Convert an owner to the columns of ``Endpoint``, as ``owner_key`` does.

    Also raise ``ValidationError`` if no ``@webhook_event`` has this kind of owner, which is the
    instance's model or a plain id. ``TENANT`` is exempt from that check.
    """
    key, known = owner_key(value), owner_models()
    if value is TENANT or key.owner_model in known:
        return key
    if key.owner_model:
        problem = _(
            "No webhook event belongs to a %(model)s. Add owner_model to @webhook_event, or give the"
            " owner as a plain id."
        )
    else:
        problem = _("No webhook event belongs to a plain id. Give an instance of: %(models)s.")
    params = {"model": key.owner_model, "models": ", ".join(known) or _("none")}
    raise ValidationError(problem, "unknown_owner", params)


def _is_short_text(value: Any) -> bool:
    return isinstance(value, str) and len(value) <= _LONGEST_TEXT and value.isprintable()


def _url(value: Any) -> str:
    __traceback_hide__ = True
    url = value.strip() if isinstance(value, str) else ""
    if code := webhook_settings().address_policy.url_problem(url):
        problems = {
            "malformed": _("Enter a complete URL, such as https://example.com/webhooks."),
            "scheme": _("The URL must start with https://."),
            "address": _("The URL must point to a public address."),
        }
        raise ValidationError(problems[code], code)
    return url


def _headers(value: Any) -> dict[str, str] | None:
    """Validate a mapping of header names to values, and return it as it is stored: None if it is empty.

    :raises ValidationError: If a name or a value is invalid, or a name is reserved or repeated.
        The error never quotes a value.
    """
    __traceback_hide__ = True
    value = {} if value is None else value
    if not isinstance(value, Mapping) or len(value) > _MOST_HEADERS:
        raise ValidationError(
            _("Give at most 20 headers, each with a name and a value."), "invalid"
        )
    for name, text in value.items():
        if not (isinstance(name, str) and _HEADER_NAME.fullmatch(name)):
            problem = _(
                "A header's name consists of letters, digits and hyphens, such as X-Api-Key."
            )
            raise ValidationError(problem, "invalid")
        if _RESERVED.fullmatch(name.lower().replace("_", "-")):  # Many servers treat both alike.
            problem = _("The header %(name)s is reserved. Use another name.")
            raise ValidationError(problem, "reserved", {"name": name})
        if not (isinstance(text, str) and _HEADER_VALUE.fullmatch(text.strip())):
            problem = _("A header's value must be one line of 1 to 8,000 ASCII characters.")
            raise ValidationError(problem, "invalid")
    if len({name.lower() for name in value}) < len(value):
        raise ValidationError(_("Give each header only once."), "repeated")
    return {name: text.strip() for name, text in value.items()} or None


def keeps_headers(old_url: str, new_url: str) -> bool:
    """Return whether headers that were meant for the old URL may be sent to the new one.

    They may if the host and the port are the same, and HTTPS is not replaced with HTTP.
    """
    __traceback_hide__ = True
    old, new = urlsplit(old_url), urlsplit(new_url)
    ports = {
        None if (u.scheme, u.port) in (("http", 80), ("https", 443)) else u.port for u in (old, new)
    }
    return old.hostname == new.hostname and len(ports) == 1 and new.scheme in (old.scheme, "https")


def _texts(value: Any) -> list[str]:
    is_list = isinstance(value, list | tuple | set | frozenset) and len(value) <= _MOST_ITEMS
    if not (is_list and all(map(_is_short_text, value))):
        problem = _("Give a list of at most 200 texts, each of at most 255 characters.")
        raise ValidationError(problem, "invalid")
    return sorted({each.strip() for each in value})


def _topics(value: Any) -> list[str]:
    patterns, known = _texts(value), webhook_topics()
    if not patterns:
        raise ValidationError(_("Choose at least one topic."), "required")
    for pattern in patterns:
        try:
            pattern_regex(pattern)
            is_known = any(matches(pattern, topic) for topic in known)
        except ValueError:
            is_known = False
        if not is_known:
            raise ValidationError(
                _("“%(pattern)s” matches no topic that is sent as a webhook. Topics: %(topics)s."),
                "unknown_topic",
                {"pattern": pattern, "topics": ", ".join(known) or _("none")},
            )
    return patterns


def _personal_fields(value: Any) -> list[str]:
    grants = _texts(value)
    if not all(each == ALL_FIELDS or each.startswith("/") for each in grants):
        problem = _("Name each field by a JSON pointer such as /customer/email, or all by *.")
        raise ValidationError(problem, "invalid")
    if useless := useless_grants(grants):
        problem = _(
            "“%(grant)s” matches no field of an event that is sent as a webhook. Check its spelling. If it"
            " is part of a personal field, grant that field as a whole."
        )
        raise ValidationError(problem, "unknown_field", {"grant": useless[0]})
    return grants


def _secret(value: Any) -> str:
    __traceback_hide__ = True
    try:
        size = len(key_of(value)) if isinstance(value, str) else 0
    except ValueError:
        size = 0
    if not 24 <= size <= 64:
        problem = _("A secret is whsec_ followed by 24 to 64 random bytes in base64.")
        raise ValidationError(problem, "invalid")
    return str(value.strip())


def _description(value: Any) -> str:
    if not _is_short_text(value):
        raise ValidationError(_("Enter one line of at most 255 characters."), "invalid")
    return str(value)


def _ordered(value: Any) -> bool:
    if not isinstance(value, bool):
        raise ValidationError(_("The value must be True or False."), "invalid")
    return value


def _max_concurrency(value: Any) -> int:
    if type(value) is not int or not 1 <= value <= MAX_CONCURRENCY:
        raise ValidationError(_("Enter a whole number from 1 to 100."), "invalid")
    return value


def _rate_limit(value: Any) -> float | None:
    if value is not None and (type(value) not in (int, float) or not 0.0001 <= value <= 10_000):
        problem = _("Enter a number of requests per second from 0.0001 to 10,000, or none.")
        raise ValidationError(problem, "invalid")
    return None if value is None else float(value)


def _overlap(value: Any) -> timedelta:
    if not isinstance(value, timedelta) or value < timedelta(0):
        raise ValidationError(_("The overlap must be a timedelta of zero or more."), "invalid")
    return value


_CLEANERS: Final[Mapping[str, Callable[[Any], Any]]] = {
    "owner": _owner,
    "url": _url,
    "headers": _headers,
    "topics": _topics,
    "secret": _secret,
    "description": _description,
    "personal_fields": _personal_fields,
    "ordered": _ordered,
    "max_concurrency": _max_concurrency,
    "rate_limit": _rate_limit,
    "overlap": _overlap,
}
