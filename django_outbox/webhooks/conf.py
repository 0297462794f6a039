"""Parse and validate ``settings.OUTBOX_WEBHOOKS`` into an immutable, typed object."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from datetime import timedelta
from functools import lru_cache
from ipaddress import IPv4Network, IPv6Network, ip_network
from typing import Any, Final
from urllib.parse import urlsplit

from django.conf import settings as django_settings
from django.core.signals import setting_changed

from django_outbox.conf import (
    Problem,
    SettingsReader,
    WrongValue,
    flag,
    seconds,
    text,
    valid,
    whole,
)
from django_outbox.webhooks.outgoing.addresses import AddressPolicy

_HOUR: Final = 3600
#: The default retry delays in seconds. They are the example schedule of the Standard Webhooks
#: specification, which covers three days.
_RETRY_DELAYS: Final = (5, 300, 1800, *(hours * _HOUR for hours in (2, 5, 10, 14, 20, 24)))


@dataclass(frozen=True)
class WebhookSettings:
    """``settings.OUTBOX_WEBHOOKS`` with every default filled in."""

    timeout: float = 15.0
    concurrency: int = 300
    retry_delays: tuple[timedelta, ...] = tuple(timedelta(seconds=s) for s in _RETRY_DELAYS)
    max_retry_after: timedelta = timedelta(hours=1)
    failing_after: timedelta = timedelta(minutes=5)
    disable_after: timedelta = timedelta(days=5)
    health_events: bool = True
    replay_retention: timedelta = timedelta(days=30)
    attempt_retention: timedelta = timedelta(days=7)
    response_bytes: int = 0
    allow_http: bool = False
    allowed_networks: tuple[IPv4Network | IPv6Network, ...] = ()
    denied_networks: tuple[IPv4Network | IPv6Network, ...] = ()
    proxy: str | None = field(default=None, repr=False)
    ca_file: str | None = None
    user_agent: str = "django-outbox-webhooks"

    @property
    def address_policy(self) -> AddressPolicy:
        """The rule that decides which URLs and IP addresses outgoing webhooks may be sent to."""
        return AddressPolicy(self.allow_http, self.allowed_networks, self.denied_networks)


def webhook_settings() -> WebhookSettings:
    """Return the parsed ``OUTBOX_WEBHOOKS`` setting, without the entries of ``"INCOMING"``.

    :raises ImproperlyConfiguredOutbox: If the setting is invalid. The error names every invalid
        key.
    """
    return valid(*_read())


def settings_problems() -> list[Problem]:
    """Return a (problem, hint) pair for each error in ``OUTBOX_WEBHOOKS``, for system checks.

    The entries of ``"INCOMING"`` are not checked here.
    """
    return list(_read()[1])


def duration(value: Any) -> timedelta:
    """Convert a timedelta or a number of seconds to a timedelta.

    Raise ``WrongValue`` for any other type, and unless it is positive and below about thirty years.
    """
    if isinstance(value, timedelta):
        value = value.total_seconds()
    if isinstance(value, bool) or not isinstance(value, int | float) or not 0 < value < 10**9:
        raise WrongValue("must be a positive timedelta or number of seconds, below thirty years.")
    return timedelta(seconds=value)


def _delays(value: Any) -> tuple[timedelta, ...]:
    if not isinstance(value, list | tuple) or not 1 <= len(value) <= 1000:
        raise WrongValue("must be a list of 1 to 1,000 delays.", "For example [5, 300, 1800].")
    return tuple(map(duration, value))


def _networks(value: Any) -> tuple[IPv4Network | IPv6Network, ...]:
    hint = 'For example ["10.20.0.0/16", "fd00:1::/64"]. Host names are not accepted.'
    if not isinstance(value, list | tuple):
        raise WrongValue("must be a list of networks.", hint)
    try:
        return tuple(ip_network(str(each).strip()) for each in value)
    except ValueError as error:
        raise WrongValue(f"is wrong: {error}.", hint) from None


def _proxy(value: Any) -> str | None:
    if value is None or value == "":
        return None
    try:
        parts = urlsplit(text(value))
        is_valid = parts.scheme in ("http", "https") and parts.hostname and parts.port != 0
    except ValueError:
        is_valid = False
    if not is_valid:
        raise WrongValue("must be the URL of an HTTP proxy.", 'For example "http://egress:4750".')
    return text(value)


def _header_value(value: Any) -> str:
    if not (text(value).isascii() and value.isprintable()):
        raise WrongValue("must consist of printable ASCII characters.")
    return text(value)


#: The converter for each key. The attribute of ``WebhookSettings`` is the key in lower case.
_KEYS: Final[Mapping[str, Callable[[Any], Any]]] = {
    "TIMEOUT": seconds,
    "CONCURRENCY": whole(2),
    "RETRY_DELAYS": _delays,
    "MAX_RETRY_AFTER": duration,
    "FAILING_AFTER": duration,
    "DISABLE_AFTER": duration,
    "HEALTH_EVENTS": flag,
    "REPLAY_RETENTION": duration,
    "ATTEMPT_RETENTION": duration,
    "RESPONSE_BYTES": whole(0),
    "ALLOW_HTTP": flag,
    "ALLOWED_NETWORKS": _networks,
    "DENIED_NETWORKS": _networks,
    "PROXY": _proxy,
    "CA_FILE": lambda path: None if path is None else str(path),
    "USER_AGENT": _header_value,
}


@lru_cache(maxsize=1)
def _read() -> tuple[WebhookSettings, tuple[Problem, ...]]:
    raw = getattr(django_settings, "OUTBOX_WEBHOOKS", {})
    if not isinstance(raw, Mapping):
        problem = f"OUTBOX_WEBHOOKS must be a dict, not {type(raw).__name__}."
        return WebhookSettings(), ((problem, 'For example {"TIMEOUT": 15}.'),)
    reader = SettingsReader(raw, "OUTBOX_WEBHOOKS")
    values = reader.given(**_KEYS)
    # incoming/senders.py reads the entries, so that a mistake in one sender does not disable the others.
    reader.section("INCOMING", '{"stripe": {"VERIFIER": "…", "SECRETS": ["…"]}}')
    reader.find_unknown()
    return WebhookSettings(**values), tuple(reader.problems)


def _reset(*, setting: str, **kwargs: Any) -> None:
    if setting == "OUTBOX_WEBHOOKS":
        _read.cache_clear()


setting_changed.connect(_reset, dispatch_uid=__name__)
