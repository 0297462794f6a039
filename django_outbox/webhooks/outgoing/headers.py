"""The rules for an endpoint's own headers, such as a bearer token. Errors never quote a value."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any, Final
from urllib.parse import urlsplit

from django.core.exceptions import ValidationError
from django.utils.translation import gettext as _

_MOST_HEADERS: Final = 20
_NAME: Final = re.compile(r"[A-Za-z0-9!#$%&'*+.^_`|~-]{1,100}")
_VALUE: Final = re.compile(r"[ -~]{1,8000}")
#: The headers that the sender sets, that describe the body, or that concern only one connection.
_RESERVED: Final = re.compile(
    r"webhook-.*|content-.*|user-agent|accept-encoding|host|expect"
    r"|connection|keep-alive|proxy-.*|te|trailers?|transfer-encoding|upgrade|http2-settings"
)


def cleaned_headers(value: Any) -> dict[str, str] | None:
    """Validate a mapping of header names to values, and return it as it is stored: None if it is empty.

    :raises ValidationError: If a name or a value is invalid, or a name is reserved or repeated.
    """
    __traceback_hide__ = True
    value = {} if value is None else value
    if not isinstance(value, Mapping) or len(value) > _MOST_HEADERS:
        raise ValidationError(
            _("Give at most 20 headers, each with a name and a value."), "invalid"
        )
    for name, text in value.items():
        if not (isinstance(name, str) and _NAME.fullmatch(name)):
            problem = _(
                "A header's name consists of letters, digits and hyphens, such as X-Api-Key."
            )
            raise ValidationError(problem, "invalid")
        if _RESERVED.fullmatch(name.lower().replace("_", "-")):  # Many servers treat both alike.
            problem = _("The header %(name)s is reserved. Use another name.")
            raise ValidationError(problem, "reserved", {"name": name})
        if not (isinstance(text, str) and _VALUE.fullmatch(text.strip())):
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
