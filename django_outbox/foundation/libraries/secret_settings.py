"""Keep the secrets in this package's settings out of what other libraries print.

Django's debug page and error mails, ``diffsettings`` and Sentry show the ``repr()`` of a value. So each
secret is replaced by an equal string whose ``repr()`` is masked, and code that reads the settings still
gets the real value. Only Celery sends the values themselves, so its table of settings is patched.
"""

from __future__ import annotations

import re
import sys
from collections import OrderedDict, defaultdict
from collections.abc import Iterator, Mapping
from functools import cache, wraps
from typing import Any, Final

from django.conf import settings
from django.core import checks

from django_outbox.foundation.libraries.import_hooks import after_import

#: The name of a setting, and the keys and indexes that lead to a value in it.
type _Path = tuple[Any, ...]

_MASK: Final = "********"
_SETTINGS: Final = ("OUTBOX", "OUTBOX_ENCRYPTION", "OUTBOX_WEBHOOKS", "TASKS")
#: The containers that are changed in place. Others may be read-only, or fetch their values on use.
_MUTABLE: Final = (dict, OrderedDict, defaultdict, list)
#: The options of a key provider or KMS that only say where the keys are. All others are masked.
_KEY_LOCATIONS: Final = ("BACKEND", "PATH", "VARIABLE", "KMS")
#: The name of an environment variable. A long run of letters and digits could be a key in hex or base32.
_VARIABLE_NAME: Final = re.compile("(?!.*[A-Z0-9]{32})[A-Z][A-Z0-9_]*")
#: A name that contains one of these words is taken for that of a secret.
_WORDS: Final = "pass|pwd|secret|token|key|credential|auth|signature|jaas|dsn"
_SECRET_NAME: Final = re.compile(_WORDS, re.IGNORECASE)
_HARMLESS_NAME: Final = re.compile("(routing.key|_from|file|path|location)$", re.IGNORECASE)
#: The login of a URL. It ends at the last "@", because a password may not be percent-encoded.
_LOGIN: Final = re.compile(r"(://|^(?![^:]*://)(?=[^@]*:)).*@", re.DOTALL)
#: A secret parameter of a URL or connection string, and everything after it.
_PARAMETER: Final = re.compile(rf"((?:{_WORDS}|sig)\w*=).+", re.IGNORECASE | re.DOTALL)


class _Secret(str):
    __slots__ = ()

    def __repr__(self) -> str:
        return repr(_MASK)


class _SecretBytes(bytes):
    __slots__ = ()

    def __repr__(self) -> str:
        return repr(_MASK)


class _Address(str):
    """A URL or connection string, of which only the credentials are secret."""

    __slots__ = ()

    def __repr__(self) -> str:
        return repr(_without_credentials(self))


_MASKED: Final = (_Secret, _SecretBytes, _Address)


def is_variable_name(value: object) -> bool:
    """Return whether the value is the name of an environment variable, and cannot be a key."""
    return isinstance(value, str) and _VARIABLE_NAME.fullmatch(value) is not None


def mask_secrets() -> None:
    """Mask the secrets in the settings. Each app calls this before any model is imported."""
    found: list[_Path] = []
    for name in _SETTINGS:
        _mask(getattr(settings, name, None), (name,), found)
    if found or "celery" in sys.modules:
        _follow_celery()


def _mask(value: Any, path: _Path, found: list[_Path]) -> Any:
    """Return the value with its secrets masked, and append their paths to ``found``.

    Dicts and lists are changed in place, because the project may have other names for them.
    """
    if type(value) in _MUTABLE:
        for key, each in _entries(value):
            value[key] = _mask(each, (*path, key), found)
    elif type(value) is tuple:
        return tuple(_mask(each, (*path, key), found) for key, each in _entries(value))
    elif type(value) in (str, bytes) and (masked_type := _masked_type(value, path)):
        found.append(path)
        return masked_type(value)
    return value


def _entries(container: Any) -> list[tuple[Any, Any]]:
    return list(container.items() if isinstance(container, Mapping) else enumerate(container))


def _masked_type(value: str | bytes, path: _Path) -> type | None:
    """Return the class that masks this value, or None if the value contains no secret."""
    if path[:-1] == ("OUTBOX_ENCRYPTION", "TOPIC_KEYS") and is_variable_name(value):
        return None
    if value and _is_secret(path):
        return _Secret if isinstance(value, str) else _SecretBytes
    if isinstance(value, str) and path[0] != "TASKS" and _without_credentials(value) != value:
        return _Address
    return None


def _is_secret(path: _Path) -> bool:
    # Only the names of options count. An alias, a queue or a topic may well be called "auth".
    match path:
        case ("OUTBOX_ENCRYPTION", "KEYRINGS" | "TOPIC_KEYS" | "KMS", _, option):
            return str(option).upper() not in _KEY_LOCATIONS
        case ("OUTBOX_ENCRYPTION", "KEYRINGS" | "TOPIC_KEYS" | "KMS", *_):
            return True
        case ("TASKS", _, "OPTIONS", "LOCK_SECRET"):
            return True
        case ("OUTBOX", "PUBLISHERS", _, "TOPICS", *_) | ("OUTBOX", "PUBLISHERS", _, "TLS", "key"):
            return False
        case (
            ("OUTBOX", "PUBLISHERS", _, *options)
            | ("OUTBOX", "ARCHIVE" | "MAIL", *options)
            | ("OUTBOX_WEBHOOKS", "INCOMING", _, *options)
        ):
            names = map(str, options)
            return any(_SECRET_NAME.search(n) and not _HARMLESS_NAME.search(n) for n in names)
        case _:
            return False


def _without_credentials(text: str) -> str:
    without_login = _LOGIN.sub(rf"\1{_MASK}@", text)
    return _PARAMETER.sub(rf"\1{_MASK}", without_login)


# Celery.


@cache
def _follow_celery() -> None:
    after_import("celery.app.utils", _patch_celery)


def _patch_celery(module: Any) -> None:
    """Mask the result of ``app.conf.table()``, which ``report`` and ``inspect conf`` show."""
    original = module.Settings.table

    @wraps(original)
    def table(self: Any, with_defaults: bool = False, censored: bool = True) -> Any:
        shown = original(self, with_defaults, censored)
        if censored:
            for name in shown.keys() & _SETTINGS:
                shown[name] = _censored(shown[name], (name,))
        return shown

    module.Settings.table = table


def _censored(value: Any, path: _Path) -> Any:
    """Return a copy of the value that does not contain its secrets."""
    if isinstance(value, Mapping):
        return {key: _censored(each, (*path, key)) for key, each in _entries(value)}
    if isinstance(value, list | tuple):
        return [_censored(each, (*path, key)) for key, each in _entries(value)]
    if isinstance(value, str | bytes) and (masked_type := _masked_type(value, path)):
        return _without_credentials(str(value)) if masked_type is _Address else _MASK
    return value


# The system check.


def check_secrets(**kwargs: Any) -> list[checks.CheckMessage]:
    """Warn about each secret that cannot be masked."""
    return [
        secret_is_not_masked(path)
        for name in _SETTINGS
        for path in _unmaskable(getattr(settings, name, None), (name,), is_reached=True)
    ]


def _unmaskable(value: Any, path: _Path, *, is_reached: bool) -> Iterator[_Path]:
    """Yield the paths of such secrets. ``is_reached`` says whether ``_mask()`` gets to the value."""
    is_reached = is_reached and type(value) in (*_MUTABLE, tuple, str, bytes)
    if isinstance(value, Mapping | list | tuple):
        for key, each in _entries(value):
            yield from _unmaskable(each, (*path, key), is_reached=is_reached)
    elif isinstance(value, str | bytes) and not isinstance(value, _MASKED):
        is_secret = _masked_type(value, path) is not None
        if is_secret and not is_reached:
            yield path


def secret_is_not_masked(path: _Path) -> checks.Warning:
    place = path[0] + "".join(f"[{key!r}]" for key in path[1:])
    return checks.Warning(
        f"{place} contains a secret that cannot be masked, so diffsettings, Django's debug page,"
        " error mails and Sentry may show it.",
        hint="Write this setting with plain dicts, lists and strings.",
        id="django_outbox.W330",
    )
