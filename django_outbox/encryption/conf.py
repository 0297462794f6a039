"""The settings of encryption and the keyrings in force.

Nothing is read at import: the settings at first use, each keyring when it is first needed. Both are
read again after Django's ``setting_changed``, and the rings at ``reload_keyrings()``.
"""

from __future__ import annotations

import difflib
import threading
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, field
from functools import lru_cache
from typing import Any, Literal

from django.conf import settings as django_settings
from django.core.signals import setting_changed
from django.utils.module_loading import import_string

from django_outbox.encryption.crypto import forget_ciphers
from django_outbox.encryption.exceptions import EncryptionSettingsError, KeyringError
from django_outbox.encryption.keyrings import (
    Key,
    Keyring,
    KeyState,
    forget_derived_keys,
    weakness,
)
from django_outbox.encryption.providers import (
    KeyProvider,
    SettingsKeys,
    TopicKeyProvider,
    load_ring,
    load_topic_keys,
)

#: The ring that seals values, and the ring that makes blind-index tags.
DEFAULT, INDEX = "default", "index"
RINGS = (DEFAULT, INDEX)
_KEYS = ("KEYRINGS", "TOPIC_KEYS", "ON_ERROR", "ALLOW_PLAINTEXT", "ALLOW_FOREIGN_TOKENS")

_rings: dict[str, Keyring] = {}
_topic_keys: dict[str, tuple[Key, ...]] = {}
_lock = threading.RLock()
#: Called whenever other rings are in force; see ``fingerprints``.
on_change: list[Callable[[], None]] = []


@dataclass(frozen=True, slots=True)
class EncryptionSettings:
    """``settings.OUTBOX_ENCRYPTION`` with its defaults filled in. See docs/reference/encryption.md."""

    providers: Mapping[str, KeyProvider] = field(default_factory=dict, repr=False)
    #: By topic, for the keys that other services exported.
    topic_providers: Mapping[str, TopicKeyProvider] = field(default_factory=dict, repr=False)
    on_error: Literal["raise", "sentinel"] = "raise"
    #: Contexts (``crm.customer.tax_id``, in lower case) whose columns may still hold clear values.
    allow_plaintext: frozenset[str] = frozenset()
    #: Contexts whose plaintext may look like the ciphertext of another library.
    allow_foreign_tokens: frozenset[str] = frozenset()


def encryption_settings() -> EncryptionSettings:
    """The settings in force. Raises ``EncryptionSettingsError`` naming every key that is wrong."""
    parsed, problems = _read()
    if problems:
        raise EncryptionSettingsError("\n".join(" ".join(each).strip() for each in problems))
    return parsed


def allows_plaintext(context: str) -> bool:
    """Whether the column of this context may still hold clear values."""
    return context.lower() in encryption_settings().allow_plaintext


def settings_problems() -> list[tuple[str, str]]:
    """All that is wrong with ``settings.OUTBOX_ENCRYPTION``, as (problem, hint)."""
    return list(_read()[1])


def keyring(name: str = DEFAULT) -> Keyring:
    """The ring in force, loaded at its first use. Raises ``KeyringError`` when it cannot be used."""
    ring = _rings.get(name)
    if ring is not None:
        return ring
    # Under the lock, so that a service behind a provider is asked once, whatever the threads.
    with _lock:
        if name not in _rings:
            ring = load_keyring(name)
            refuse_shared_keys(ring, _rings.values())
            _rings[name] = ring
        return _rings[name]


def keyring_if_configured() -> Keyring | None:
    """The default ring; None in a service that has none, as one that only receives may."""
    return keyring() if DEFAULT in encryption_settings().providers else None


def topic_keys(topic: str) -> tuple[Key, ...]:
    """The keys of this topic that another service exported; none while its variable or file is not there.

    Raises ``KeyringError`` when they cannot be used.
    """
    found = _topic_keys.get(topic)
    if found is not None:
        return found
    provider = encryption_settings().topic_providers.get(topic)
    if provider is None:
        return ()
    with _lock:
        try:
            return _topic_keys.get(topic) or _topic_keys.setdefault(
                topic, load_topic_keys(provider, topic)
            )
        except KeyringError as error:
            if error.cause != "empty":
                raise
            return ()


def load_keyring(name: str) -> Keyring:
    """Load a ring anew and look at its keys, without putting it in force."""
    provider = encryption_settings().providers.get(name)
    if provider is None:
        raise KeyringError(
            f'is not configured. Set OUTBOX_ENCRYPTION["KEYRINGS"]["{name}"]; make a key with:'
            " manage.py outbox_keys generate",
            cause="empty",
            place=name,
        )
    ring = load_ring(provider, name)
    _refuse_weak_keys(ring)
    return ring


def reload_keyrings() -> None:
    """Load every ring and every topic's keys in use again and put them in force together.

    When one of them cannot be loaded its error is raised and the old ones stay in force.
    """
    with _lock:
        fresh = {name: load_keyring(name) for name in _rings}
        for ring in fresh.values():
            refuse_shared_keys(ring, fresh.values())
        providers = encryption_settings().topic_providers
        topics = {topic: load_topic_keys(providers[topic], topic) for topic in _topic_keys}
        _rings.update(fresh)
        _topic_keys.update(topics)
        _forget_keys()


def _forget_keys() -> None:
    forget_ciphers()
    forget_derived_keys()
    for forget in on_change:
        forget()


def _refuse_weak_keys(ring: Keyring) -> None:
    __traceback_hide__ = True
    settings = (django_settings.SECRET_KEY, *django_settings.SECRET_KEY_FALLBACKS)
    secret_keys = [text for text in settings if isinstance(text, str) and text]
    for key in ring:
        reason = None if key.state is KeyState.DESTROYED else weakness(key.secret, secret_keys)
        if reason is not None:
            raise KeyringError(
                f"{reason}. Make a key with: manage.py outbox_keys generate",
                cause="secret-key" if "SECRET_KEY" in reason else "weak",
                kid=key.kid,
                place=ring.name,
            )


def refuse_shared_keys(ring: Keyring, others: Collection[Keyring]) -> None:
    """Raise ``KeyringError`` (shared) for a key that is in another ring too."""
    for other in others:
        if other.name == ring.name:
            continue
        shared = {key.fingerprint for key in ring} & {key.fingerprint for key in other}
        if shared:
            kid = next(key.kid for key in ring if key.fingerprint in shared)
            raise KeyringError(
                f"is in the keyring {other.name!r} too. Index keys and sealing keys are kept apart.",
                cause="shared",
                kid=kid,
                place=ring.name,
            )


@lru_cache(maxsize=1)
def _read() -> tuple[EncryptionSettings, tuple[tuple[str, str], ...]]:
    """The settings, and what is wrong with them as (problem, hint)."""
    raw = getattr(django_settings, "OUTBOX_ENCRYPTION", {})
    if not isinstance(raw, Mapping):
        problem = f"OUTBOX_ENCRYPTION must be a dict, not {type(raw).__name__}."
        return EncryptionSettings(), ((problem, 'OUTBOX_ENCRYPTION = {"KEYRINGS": {…}}'),)
    problems = [_unknown("OUTBOX_ENCRYPTION", key, _KEYS) for key in raw if key not in _KEYS]
    on_error = raw.get("ON_ERROR", "raise")
    if on_error not in ("raise", "sentinel"):
        problem = 'OUTBOX_ENCRYPTION["ON_ERROR"] must be "raise" or "sentinel".'
        hint = '"raise" is the default; "sentinel" shows a mask in place of an unreadable value.'
        problems.append((problem, hint))
    parsed = EncryptionSettings(
        providers=_providers(raw, "KEYRINGS", problems),
        topic_providers=_providers(raw, "TOPIC_KEYS", problems),
        on_error=on_error,
        allow_plaintext=_contexts(raw, "ALLOW_PLAINTEXT", problems),
        allow_foreign_tokens=_contexts(raw, "ALLOW_FOREIGN_TOKENS", problems),
    )
    return parsed, tuple(problems)


def _contexts(
    settings: Mapping[str, Any], setting: str, problems: list[tuple[str, str]]
) -> frozenset[str]:
    """Return the contexts that a setting lists, in lower case."""
    contexts = settings.get(setting, ())
    if isinstance(contexts, str) or not isinstance(contexts, Collection):
        problem = f'OUTBOX_ENCRYPTION["{setting}"] must be a list of fields.'
        problems.append((problem, 'For example ["crm.customer.tax_id"].'))
        return frozenset()
    return frozenset(str(context).lower() for context in contexts)


def _providers(
    settings: Mapping[str, Any], setting: str, problems: list[tuple[str, str]]
) -> dict[str, Any]:
    """The key provider of each ring, or of each topic."""
    entries = settings.get(setting, {})
    container = f'OUTBOX_ENCRYPTION["{setting}"]'
    if not isinstance(entries, Mapping):
        names = ", ".join(RINGS) if setting == "KEYRINGS" else "topics of other services"
        problems.append((f"{container} must be a dict.", f"Its keys: {names}."))
        return {}
    made: dict[str, Any] = {}
    for name, entry in entries.items():
        where = f"{container}[{name!r}]"
        if setting == "KEYRINGS" and name not in RINGS:
            problems.append(_unknown(container, name, RINGS))
        elif isinstance(entry, Mapping) and "BACKEND" in entry:
            options = {str(key).lower(): value for key, value in entry.items() if key != "BACKEND"}
            try:
                made[name] = import_string(entry["BACKEND"])(**options)
            except (ImportError, TypeError, AttributeError) as error:
                # The text of a TypeError names arguments, not their values.
                hint = "BACKEND is the path of a key provider's class."
                problems.append((f"{where}: {error}.", hint))
            if setting == "TOPIC_KEYS" and name in made and not hasattr(made[name], "load_topic"):
                hint = "See TopicKeyProvider in django_outbox.encryption.providers."
                problems.append((f"{where}: {entry['BACKEND']} has no load_topic().", hint))
        elif isinstance(entry, (str, Mapping)):
            made[name] = SettingsKeys(entry)
        elif entry is not None:
            problem = f"{where} must be a string or a dict, not {type(entry).__name__}."
            hint = "A string of kid:state:key entries, a dict of states, or a dict with a BACKEND."
            problems.append((problem, hint))
    return made


def _unknown(container: str, key: object, known: Collection[str]) -> tuple[str, str]:
    close = difflib.get_close_matches(str(key), known, n=1)
    guess = f" Did you mean {close[0]!r}?" if close else ""
    return f"{container}[{key!r}] is not a setting.{guess}", f"Known keys: {', '.join(known)}."


def _reset(*, setting: str, **kwargs: Any) -> None:
    if setting in {"OUTBOX_ENCRYPTION", "SECRET_KEY"}:
        with _lock:
            _read.cache_clear()
            _rings.clear()
            _topic_keys.clear()
            _forget_keys()


setting_changed.connect(_reset, dispatch_uid="django_outbox.encryption.conf")
