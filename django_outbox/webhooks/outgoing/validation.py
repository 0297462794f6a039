"""Validate the values of an endpoint. The errors are written for customers, and never quote a URL or secret."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from datetime import timedelta
from typing import Any, Final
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
from django_outbox.webhooks.outgoing.headers import cleaned_headers
from django_outbox.webhooks.outgoing.payloads import ALL_FIELDS, useless_grants
from django_outbox.webhooks.signing import key_of

MAX_CONCURRENCY: Final = 100
_MOST_ITEMS: Final = 200
_LONGEST_TEXT: Final = 255
#: The arguments that are stored under another name.
_COLUMNS: Final = {"headers": "secret_headers"}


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
    "headers": cleaned_headers,
    "topics": _topics,
    "secret": _secret,
    "description": _description,
    "personal_fields": _personal_fields,
    "ordered": _ordered,
    "max_concurrency": _max_concurrency,
    "rate_limit": _rate_limit,
    "overlap": _overlap,
}
