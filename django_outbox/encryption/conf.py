"""Read the ``OUTBOX_ENCRYPTION`` setting, and load and cache the keyrings.

Nothing is read at import time. The setting and each keyring are loaded on first use, and again
after Django's ``setting_changed`` signal. The module ``keys.reloading`` decides when else a
keyring is reloaded.
"""

from __future__ import annotations

import difflib
import os
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, field, replace
from functools import lru_cache, partial
from typing import TYPE_CHECKING, Any, Literal

from django.conf import settings as django_settings
from django.core.signals import setting_changed
from django.utils.module_loading import import_string

from django_outbox.encryption.crypto import forget_ciphers
from django_outbox.encryption.exceptions import EncryptionSettingsError, KeyringError
from django_outbox.encryption.keys.keyrings import (
    Key,
    Keyring,
    KeyState,
    derive,
    weakness,
)
from django_outbox.encryption.keys.reloading import LoadedKeys
from django_outbox.encryption.providers import (
    EnvironmentKeys,
    FileKeys,
    KeyProvider,
    SettingsKeys,
    TopicKeyProvider,
    load_ring,
    load_topic_keys,
)
from django_outbox.foundation.libraries.secret_settings import is_variable_name

if TYPE_CHECKING:
    from django_outbox.encryption.kms import KeyService


#: The names of the keyring that encrypts values and the keyring that computes blind index tags.
DEFAULT, INDEX = "default", "index"
#: The name of the keyring that encrypts the per-person keys.
SUBJECTS = "subjects"
RINGS = (DEFAULT, INDEX, SUBJECTS)
#: The environment variables that ``KEYRINGS_FROM_ENV`` reads, by keyring.
VARIABLES = {
    DEFAULT: "OUTBOX_KEYRING",
    INDEX: "OUTBOX_INDEX_KEYRING",
    SUBJECTS: "OUTBOX_SUBJECTS_KEYRING",
}
_KEYS = (
    "KEYRINGS",
    "KEYRINGS_FROM_ENV",
    "TOPIC_KEYS",
    "ON_ERROR",
    "ERASURE_JOURNAL",
    "ALLOW_PLAINTEXT",
    "WRITE_PLAINTEXT",
    "ALLOW_FOREIGN_TOKENS",
    "KMS",
    "RELOAD_INTERVAL",
    "SEARCH_MAX_ROWS",
    "SEARCH_MAX_MATCHES",
)
_SEARCH_MAX_ROWS, _SEARCH_MAX_MATCHES = 50_000, 1000
_RELOAD_INTERVAL = 30.0

_keyrings: dict[str, LoadedKeys[Keyring]] = {}
_topic_keys: dict[str, LoadedKeys[tuple[Key, ...]]] = {}
_is_index_required = False
#: Callbacks that run whenever the keyrings are replaced. ``fingerprints`` registers one.
on_change: list[Callable[[], None]] = []


@dataclass(frozen=True, slots=True)
class EncryptionSettings:
    """``settings.OUTBOX_ENCRYPTION`` with its defaults filled in. See docs/reference/encryption.md."""

    providers: Mapping[str, KeyProvider] = field(default_factory=dict, repr=False)
    #: For each topic of another service, the provider that loads the keys which that service
    #: exported for it.
    topic_providers: Mapping[str, TopicKeyProvider] = field(default_factory=dict, repr=False)
    #: Whether the keyring ``index`` comes from ``KEYRINGS_FROM_ENV``, and not from ``KEYRINGS``.
    is_index_implied: bool = False
    on_error: Literal["raise", "sentinel"] = "raise"
    #: The lower-case contexts (such as ``crm.customer.tax_id``) of columns that may hold plaintext.
    allow_plaintext: frozenset[str] = frozenset()
    #: The contexts of columns that may hold plaintext, and whose new values are not encrypted.
    write_plaintext: frozenset[str] = frozenset()
    #: The contexts of columns whose plaintext values may legitimately look like another library's
    #: ciphertext, and must not be rejected for that.
    allow_foreign_tokens: frozenset[str] = frozenset()
    #: The key management services that wrap keys, by name.
    key_services: Mapping[str, KeyService] = field(default_factory=dict, repr=False)
    #: The seconds between reloads of a keyring, or None to never reload automatically.
    reload_interval: float | None = _RELOAD_INTERVAL
    #: The alias in ``STORAGES`` of the storage in which erasures are recorded.
    erasure_journal: str | None = None
    #: The most rows that a search by decrypting reads, and the most that it returns.
    search_max_rows: int = _SEARCH_MAX_ROWS
    search_max_matches: int = _SEARCH_MAX_MATCHES


def encryption_settings() -> EncryptionSettings:
    """Return the parsed settings, or raise ``EncryptionSettingsError`` listing every problem."""
    parsed, problems = _read()
    if problems:
        raise EncryptionSettingsError("\n".join(" ".join(each).strip() for each in problems))
    return parsed


def has_subjects_keyring() -> bool:
    """Return whether the keyring ``subjects``, which per-person keys need, is configured."""
    return SUBJECTS in encryption_settings().providers


def allows_plaintext(context: str) -> bool:
    """Return whether ``ALLOW_PLAINTEXT`` or ``WRITE_PLAINTEXT`` lists this column.

    ``context`` is the column's permanent name, usually ``app.model.field``.
    """
    return context.lower() in encryption_settings().allow_plaintext or writes_plaintext(context)


def writes_plaintext(context: str) -> bool:
    """Return whether ``WRITE_PLAINTEXT`` lists this column."""
    return context.lower() in encryption_settings().write_plaintext


def settings_problems() -> list[tuple[str, str]]:
    """Return a (problem, hint) pair for each mistake in ``settings.OUTBOX_ENCRYPTION``."""
    return list(_read()[1])


def keyring(name: str = DEFAULT) -> Keyring:
    """Return a keyring, loading it on first use.

    If the key provider supports it, the keyring is reloaded every ``RELOAD_INTERVAL`` seconds while
    it is in use. A reload that fails is logged, and the old keys stay in use.

    :param name: ``"default"`` for the encryption keys, ``"index"`` for the blind index keys, or
        ``"subjects"`` for the keys that encrypt the per-person keys.
    :returns: The keyring that this process currently uses.
    :raises KeyringError: On first use, if the keyring is not configured, is invalid, or cannot be
        loaded.
    :raises EncryptionSettingsError: If ``OUTBOX_ENCRYPTION`` is invalid.
    """
    loaded = _keyrings.get(name)
    if loaded is None:
        loaded = _keyrings.setdefault(name, _unloaded(name, _provider(name), _next_keyring))
    return loaded.current()


def keyring_if_configured() -> Keyring | None:
    """Return the default keyring, or None if it is not configured.

    A service that only consumes events may have no keyring.
    """
    return keyring() if DEFAULT in encryption_settings().providers else None


def is_index_left_out() -> bool:
    """Return whether only ``KEYRINGS_FROM_ENV`` implies the keyring ``index``, and its variable is missing."""
    return encryption_settings().is_index_implied and not _has_variable(INDEX)


def _has_variable(ring: str) -> bool:
    return bool(os.environ.get(VARIABLES[ring], "").strip())


def require_index() -> None:
    """Note that a model or an event type needs the keyring ``index``."""
    global _is_index_required
    _is_index_required = True


def required_keyrings() -> list[str]:
    """Return the names of the configured keyrings, except for an ``index`` that is left out and unused."""
    names = list(encryption_settings().providers)
    if is_index_left_out() and not _is_index_required:
        names.remove(INDEX)
    return names


def topic_keys(topic: str, kid: str | None = None) -> tuple[Key, ...]:
    """Return the keys that another service exported for this topic, as set in ``TOPIC_KEYS``.

    The result is empty if no key is configured, or if its environment variable or file does not
    exist. Raise ``KeyringError`` if the keys have not been loaded yet and are invalid or their
    provider is unreachable.

    If ``kid`` is given and no key has that id, try to reload the keys first, and raise
    ``KeyringError`` if the provider is unreachable. All keys are returned, not only that one.
    """
    loaded = _topic_keys.get(topic)
    if loaded is None:
        provider = encryption_settings().topic_providers.get(topic)
        if provider is None:
            return ()
        loaded = _topic_keys.setdefault(topic, _unloaded(topic, provider, _next_topic_keys))
    try:
        keys = loaded.current()
    except KeyringError as error:
        if error.cause != "empty":
            raise
        return ()
    return keys if kid is None or any(key.kid == kid for key in keys) else loaded.looking_for(kid)


def place_of_topic_keys(topic: str) -> str:
    """Return where a user must put the topic's exported keys, as a phrase for an error message."""
    provider = encryption_settings().topic_providers.get(topic)
    if isinstance(provider, EnvironmentKeys):
        return provider.place
    return f'OUTBOX_ENCRYPTION["TOPIC_KEYS"]["{topic}"]'


def load_keyring(name: str) -> Keyring:
    """Load and validate a keyring from its provider, without replacing the cached keyring."""
    loaded = load_ring(_provider(name), name)
    _refuse_weak_keys(loaded)
    return loaded


def load_keyrings() -> None:
    """Load every configured keyring and topic key now, instead of on first use.

    Call this function when a process starts. It then fails at once if a key is not available, and
    neither it nor its forked workers need the KMS later.

    If a server loads the application before it forks, as ``gunicorn --preload`` does, its workers
    inherit the keys and need no valid token for the KMS.

    :raises KeyringError: If a keyring or topic key is invalid or cannot be loaded.
    :raises EncryptionSettingsError: If ``OUTBOX_ENCRYPTION`` is invalid.
    """
    for name in required_keyrings():
        keyring(name)
    for topic in encryption_settings().topic_providers:
        topic_keys(topic)


def reload_keyrings() -> None:
    """Reload all keyrings and topic keys that this process has loaded.

    Call this function to pick up new keys now, instead of at the next automatic reload. If one
    keyring fails to load, the process keeps using all of the old keys.

    :raises KeyringError: If a keyring or topic key is invalid or cannot be loaded.
    """
    keyrings = {name: load_keyring(name) for name, each in list(_keyrings.items()) if each.keys}
    for loaded in keyrings.values():
        refuse_shared_keys(loaded, keyrings.values())
    topics = {
        topic: _next_topic_keys(topic, None)
        for topic, each in list(_topic_keys.items())
        if each.keys is not None
    }
    for name, loaded in keyrings.items():
        _keyrings[name].replace(_with_reloading(name, loaded, _keyrings[name].keys))
    for topic, keys in topics.items():
        _topic_keys[topic].replace(keys)
    _forget_keys()


def _provider(name: str) -> KeyProvider:
    provider = encryption_settings().providers.get(name)
    if provider is None:
        raise KeyringError(
            f'is not configured. Set OUTBOX_ENCRYPTION["KEYRINGS"]["{name}"], or the variable'
            f" {VARIABLES.get(name)} with KEYRINGS_FROM_ENV; make a key with: manage.py outbox_keys generate",
            cause="empty",
            place=name,
        )
    return provider


def _unloaded[Keys](
    name: str, provider: object, load: Callable[[str, Keys | None], Keys]
) -> LoadedKeys[Keys]:
    interval = None
    if getattr(provider, "reloads", True):
        interval = encryption_settings().reload_interval
    return LoadedKeys(
        name,
        partial(load, name),
        local=getattr(provider, "local", False),
        interval=interval,
        changed=_forget_keys,
    )


def _next_keyring(name: str, old: Keyring | None) -> Keyring:
    """Load and return the current version of a keyring, or ``old`` if nothing has changed.

    Raise ``KeyringError`` if a key id of ``old`` now has a different key.
    """
    loaded = load_keyring(name)
    refuse_shared_keys(loaded, [each.keys for each in list(_keyrings.values()) if each.keys])
    for key in old or ():
        if loaded.keys.get(key.kid, key).fingerprint != key.fingerprint:
            raise KeyringError(
                "differs from the key that this process has under the same id. Put the old key"
                " back, and give the new key a different id.",
                kid=key.kid,
                place=name,
            )
    if old is not None and old.keys == loaded.keys:
        return old
    return _with_reloading(name, loaded, old)


def _with_reloading(name: str, loaded: Keyring, old: Keyring | None) -> Keyring:
    """Return a copy of the keyring that reloads for an unknown key id, and succeeds ``old``."""
    former = () if old is None else (*old.former_primaries, old.primary.kid)
    return replace(
        loaded,
        latest=partial(_latest, name),
        former_primaries=tuple(kid for kid in former if kid != loaded.primary.kid),
    )


def _latest(name: str, kid: str) -> Keyring:
    current = keyring(name)
    return current if kid in current.keys else _keyrings[name].looking_for(kid)


def _next_topic_keys(topic: str, old: tuple[Key, ...] | None) -> tuple[Key, ...]:
    keys = load_topic_keys(encryption_settings().topic_providers[topic], topic)
    return old if keys == old else keys


def _forget_keys() -> None:
    forget_ciphers()
    derive.cache_clear()
    for forget in on_change:
        forget()


def _refuse_weak_keys(candidate: Keyring) -> None:
    __traceback_hide__ = True
    settings = (django_settings.SECRET_KEY, *django_settings.SECRET_KEY_FALLBACKS)
    secret_keys = [text for text in settings if isinstance(text, str) and text]
    for key in candidate:
        reason = None if key.state is KeyState.DESTROYED else weakness(key.secret, secret_keys)
        if reason is not None:
            cause = "secret-key" if "SECRET_KEY" in reason else "weak"
            raise KeyringError(
                f"{reason}. Make a key with: manage.py outbox_keys generate",
                cause=cause,
                kid=key.kid,
                place=candidate.name,
            )


def refuse_shared_keys(candidate: Keyring, others: Collection[Keyring]) -> None:
    """Raise ``KeyringError`` if a key of this keyring is also in one of the other keyrings."""
    for other in others:
        if other.name == candidate.name:
            continue
        shared = {key.fingerprint for key in candidate} & {key.fingerprint for key in other}
        if shared:
            kid = next(key.kid for key in candidate if key.fingerprint in shared)
            raise KeyringError(
                f"is in the keyring {other.name!r} too. Use different keys for each keyring.",
                cause="shared",
                kid=kid,
                place=candidate.name,
            )


@lru_cache(maxsize=1)
def _read() -> tuple[EncryptionSettings, tuple[tuple[str, str], ...]]:
    """Return the parsed settings, and a (problem, hint) pair for each mistake in them."""
    raw = getattr(django_settings, "OUTBOX_ENCRYPTION", {})
    if not isinstance(raw, Mapping):
        problem = f"OUTBOX_ENCRYPTION must be a dict, not {type(raw).__name__}."
        return EncryptionSettings(), ((problem, 'OUTBOX_ENCRYPTION = {"KEYRINGS_FROM_ENV": True}'),)
    problems = [_unknown("OUTBOX_ENCRYPTION", key, _KEYS) for key in raw if key not in _KEYS]
    on_error = raw.get("ON_ERROR", "raise")
    if on_error not in ("raise", "sentinel"):
        problem = 'OUTBOX_ENCRYPTION["ON_ERROR"] must be "raise" or "sentinel".'
        hint = '"raise" is the default; "sentinel" shows a mask in place of an unreadable value.'
        problems.append((problem, hint))
    interval = raw.get("RELOAD_INTERVAL", _RELOAD_INTERVAL)
    if interval is not None and not (type(interval) in (int, float) and interval > 0):
        problem = 'OUTBOX_ENCRYPTION["RELOAD_INTERVAL"] must be a positive number of seconds.'
        problems.append((problem, "Use None to turn automatic reloading off."))
    journal = raw.get("ERASURE_JOURNAL")
    if journal is not None and journal not in list(django_settings.STORAGES):
        problem = 'OUTBOX_ENCRYPTION["ERASURE_JOURNAL"] must be an alias in STORAGES.'
        problems.append((problem, "Add a storage that is not restored with the database."))
    implied = _from_environment(raw, problems)
    listed = _providers(raw, "KEYRINGS", problems)
    providers = implied | listed
    parsed = EncryptionSettings(
        providers=providers,
        is_index_implied=INDEX in implied and INDEX not in listed,
        key_services=_key_services(raw, providers, problems),
        reload_interval=interval,
        erasure_journal=journal,
        topic_providers=_providers(raw, "TOPIC_KEYS", problems),
        on_error=on_error,
        allow_plaintext=_contexts(raw, "ALLOW_PLAINTEXT", problems),
        write_plaintext=_contexts(raw, "WRITE_PLAINTEXT", problems),
        allow_foreign_tokens=_contexts(raw, "ALLOW_FOREIGN_TOKENS", problems),
        search_max_rows=_limit(raw, "SEARCH_MAX_ROWS", _SEARCH_MAX_ROWS, problems),
        search_max_matches=_limit(raw, "SEARCH_MAX_MATCHES", _SEARCH_MAX_MATCHES, problems),
    )
    return parsed, tuple(problems)


def _limit(raw: Mapping[str, Any], key: str, default: int, problems: list[tuple[str, str]]) -> int:
    limit = raw.get(key, default)
    if type(limit) is int and limit > 0:
        return limit
    problem = f'OUTBOX_ENCRYPTION["{key}"] must be a positive integer.'
    problems.append((problem, f"The default is {default}."))
    return default


def _contexts(
    settings: Mapping[str, Any], setting: str, problems: list[tuple[str, str]]
) -> frozenset[str]:
    """Return the column names (usually ``app.model.field``) in a setting, in lower case.

    If the setting is not a collection, append that to ``problems`` and return an empty set.
    """
    contexts = settings.get(setting, ())
    if isinstance(contexts, str) or not isinstance(contexts, Collection):
        problem = f'OUTBOX_ENCRYPTION["{setting}"] must be a list of fields.'
        problems.append((problem, 'For example ["crm.customer.tax_id"].'))
        return frozenset()
    return frozenset(str(context).lower() for context in contexts)


def _from_environment(
    settings: Mapping[str, Any], problems: list[tuple[str, str]]
) -> dict[str, KeyProvider]:
    """Return the key providers that ``KEYRINGS_FROM_ENV`` stands for, by keyring name.

    A keyring gets its provider even if its variable is missing, because a project without a keyring
    stores the arguments of tasks in plaintext. For ``subjects``, that holds only if the project can
    erase persons, because the keyring turns on queries that others do not need.
    """
    is_on = settings.get("KEYRINGS_FROM_ENV", False)
    if not isinstance(is_on, bool):
        problem = 'OUTBOX_ENCRYPTION["KEYRINGS_FROM_ENV"] must be True or False.'
        problems.append((problem, f"True reads the variables {', '.join(VARIABLES.values())}."))
    if not is_on:
        return {}
    names = [DEFAULT, INDEX]
    if settings.get("ERASURE_JOURNAL") or _has_variable(SUBJECTS):
        names.append(SUBJECTS)
    return {name: EnvironmentKeys(VARIABLES[name]) for name in names}


def _providers(
    settings: Mapping[str, Any], setting: str, problems: list[tuple[str, str]]
) -> dict[str, Any]:
    """Return the key providers that a setting defines, by keyring name or by topic."""
    entries = settings.get(setting, {})
    container = f'OUTBOX_ENCRYPTION["{setting}"]'
    if not isinstance(entries, Mapping):
        names = ", ".join(RINGS) if setting == "KEYRINGS" else "topics of other services"
        problems.append((f"{container} must be a dict.", f"Its keys: {names}."))
        return {}
    providers: dict[str, Any] = {}
    for name, entry in entries.items():
        where = f"{container}[{name!r}]"
        if setting == "KEYRINGS" and name not in RINGS:
            problems.append(_unknown(container, name, RINGS))
        elif isinstance(entry, Mapping) and "BACKEND" in entry:
            try:
                providers[name] = _backend(entry)
            except (ImportError, TypeError, AttributeError) as error:
                # The text of a TypeError names arguments, not their values.
                hint = "BACKEND must be the dotted path of a key provider class."
                problems.append((f"{where}: {error}.", hint))
            if (
                setting == "TOPIC_KEYS"
                and name in providers
                and not hasattr(providers[name], "load_topic")
            ):
                hint = "See TopicKeyProvider in django_outbox.encryption.providers."
                problems.append((f"{where}: {entry['BACKEND']} has no load_topic().", hint))
        elif setting == "TOPIC_KEYS" and is_variable_name(entry):
            providers[name] = EnvironmentKeys(entry)
        elif isinstance(entry, (str, Mapping)):
            providers[name] = SettingsKeys(entry)
        elif entry is not None:
            problem = f"{where} must be a string or a dict, not {type(entry).__name__}."
            hint = (
                "Use a string of kid:state:key entries, a dict of states, or a dict with a BACKEND."
            )
            if setting == "TOPIC_KEYS":
                hint = "Use the name of an environment variable, or a dict with a BACKEND."
            problems.append((problem, hint))
    return providers


def _key_services(
    settings: Mapping[str, Any], providers: Mapping[str, Any], problems: list[tuple[str, str]]
) -> dict[str, KeyService]:
    """Create the key management services of the ``KMS`` setting, and return them by name.

    Each ``WrappedKeys`` provider in ``providers`` is given the service that decrypts its keys.
    Mistakes in the setting are appended to ``problems``.
    """
    container, entries = 'OUTBOX_ENCRYPTION["KMS"]', settings.get("KMS", {})
    hint = 'For example: "KMS": {"default": {"BACKEND": "django_outbox.encryption.kms.AwsKms"}}'
    if not isinstance(entries, Mapping) or not all(
        isinstance(entry, Mapping) and "BACKEND" in entry for entry in entries.values()
    ):
        problems.append((f"{container} must be a dict of dicts, each with a BACKEND.", hint))
        return {}
    needs_no_service = SettingsKeys | EnvironmentKeys | FileKeys
    if not entries and all(isinstance(each, needs_no_service) for each in providers.values()):
        return {}
    from django_outbox.encryption.kms import KeyService, WrappedKeys  # It is optional.

    services: dict[str, KeyService] = {}
    for name, entry in entries.items():
        try:
            service = _backend(entry)
        except (ImportError, TypeError, AttributeError) as error:
            problems.append((f"{container}[{name!r}]: {error}.", hint))
            continue
        if isinstance(service, KeyService):
            services[name] = service
        else:
            problems.append((f"{container}[{name!r}] has no wrap() and unwrap().", hint))
    for name, provider in providers.items():
        if not isinstance(provider, WrappedKeys):
            continue
        if provider.kms in services:
            provider.service = services[provider.kms]
        elif provider.kms not in entries:
            problem = f"The keyring {name!r} needs {container}[{provider.kms!r}], which is not set."
            problems.append((problem, hint))
    return services


def _backend(entry: Mapping[str, Any]) -> Any:
    """Instantiate the class that ``BACKEND`` names, with the other options as keyword arguments."""
    options = {str(key).lower(): value for key, value in entry.items() if key != "BACKEND"}
    return import_string(entry["BACKEND"])(**options)


def _unknown(container: str, key: object, known: Collection[str]) -> tuple[str, str]:
    close = difflib.get_close_matches(str(key), known, n=1)
    guess = f" Did you mean {close[0]!r}?" if close else ""
    return f"{container}[{key!r}] is not a setting.{guess}", f"Known keys: {', '.join(known)}."


def _reset(*, setting: str, **kwargs: Any) -> None:
    if setting in {"OUTBOX_ENCRYPTION", "SECRET_KEY"}:
        _read.cache_clear()
        _keyrings.clear()
        _topic_keys.clear()
        _forget_keys()


setting_changed.connect(_reset, dispatch_uid="django_outbox.encryption.conf")
