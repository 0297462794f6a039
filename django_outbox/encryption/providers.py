"""Where keyrings come from: the settings, the environment, a file, or a service of yours.

A provider is asked once, at the first use of its ring, and again at ``reload_keyrings()``. One for a
KMS or Vault unwraps the whole ring in that one call; nothing else ever calls out.
"""

from __future__ import annotations

import json
import os
from codecs import BOM_UTF16_BE, BOM_UTF16_LE
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, Protocol, TypeVar

from django_outbox.encryption.exceptions import (
    EncryptionError,
    EncryptionSettingsError,
    KeyringError,
)
from django_outbox.encryption.jwe import parse_jwks
from django_outbox.encryption.keyrings import Key, Keyring, KeyState, key_from_text, parse_keyring

Loaded = TypeVar("Loaded")


class KeyProvider(Protocol):
    """Hands out one keyring.

    Made from the options beside ``BACKEND`` in ``OUTBOX_ENCRYPTION["KEYRINGS"]``, as keyword
    arguments in lower case. ``load`` may be called from any thread, never from two at once for the
    same ring. It raises ``KeyringError`` when the keys it finds are no ring; any other exception means
    that the provider is unreachable. That is an outage: messages wait for it, and no attempt is counted.
    """

    #: Whether loading is cheap and needs no network: then the system checks look at the ring too.
    #: Others are looked at by ``check --database`` alone.
    local: bool

    def load(self, name: str) -> Keyring:
        """The ring of this name ("default" or "index")."""
        ...


class TopicKeyProvider(Protocol):
    """Hands out the keys of one topic that another service exported.

    Made and asked as a ``KeyProvider`` is, from ``OUTBOX_ENCRYPTION["TOPIC_KEYS"]``. One class can be both.
    """

    local: bool

    def load_topic(self, topic: str) -> Sequence[Key]:
        """What ``parse_jwks`` makes of the exported text."""
        ...


class SettingsKeys:
    """Keys written in the settings, mostly read there from the environment.

    A string is the short form of ``parse_keyring``. A dict goes by states:
    ``{"primary": {"2026b": "…"}, "retired": {"2026a": "…"}, "destroyed": {"2024": "<fingerprint>"}}``.
    Keys of a topic are a string of JWKs, or one JWK as a dict.
    """

    local = True

    def __init__(self, keys: str | Mapping[str, Any]) -> None:
        self._keys = keys

    def load(self, name: str) -> Keyring:
        """The ring as the settings have it. Raises ``KeyringError`` (empty) where they have no key."""
        if not (self._keys.strip() if isinstance(self._keys, str) else self._keys):
            raise KeyringError(
                f'has no keys: OUTBOX_ENCRYPTION["KEYRINGS"]["{name}"] is empty. Where it is read from'
                " the environment, that variable is not set. Make a key with: manage.py outbox_keys"
                " generate",
                cause="empty",
                place=name,
            )
        if isinstance(self._keys, str):
            return parse_keyring(self._keys, name)
        keys: list[Key] = []
        for state, entries in self._keys.items():
            if state not in list(KeyState) or not isinstance(entries, Mapping):
                raise KeyringError(
                    f"must be a dict of the states {', '.join(KeyState)}, each a dict of ids and"
                    " keys."
                )
            for kid, text in entries.items():
                if not isinstance(kid, str) or not isinstance(text, str):
                    raise KeyringError("has an id or a key that is no string.")
                keys.append(key_from_text(kid, state, text))
        return Keyring.of(name, keys)

    def load_topic(self, topic: str) -> Sequence[Key]:
        """The topic's keys as the settings have them. Raises ``KeyringError`` (empty, form)."""
        return parse_jwks(self._keys if isinstance(self._keys, str) else json.dumps(self._keys))


class EnvironmentKeys:
    """Keys from an environment variable: the short form of ``parse_keyring``, or JWKs for a topic."""

    local = True

    def __init__(self, variable: str) -> None:
        self._variable = variable

    def load(self, name: str) -> Keyring:
        """The ring in the variable. Raises ``KeyringError`` (empty) when it is not set."""
        return parse_keyring(self._read(name), name)

    def load_topic(self, topic: str) -> Sequence[Key]:
        """The topic's keys in the variable. Raises ``KeyringError`` (empty) when it is not set."""
        return parse_jwks(self._read(topic))

    def _read(self, name: str) -> str:
        text = os.environ.get(self._variable, "")
        if not text.strip():
            raise KeyringError(
                f"has no keys: the environment variable {self._variable} is not set.",
                cause="empty",
                place=name,
            )
        return text


class FileKeys:
    """Keys from a file, such as a mounted secret: entries of the short form, or JWKs for a topic, one a line."""

    local = True

    def __init__(self, path: str | os.PathLike[str]) -> None:
        self.path = Path(path)

    def load(self, name: str) -> Keyring:
        """The ring in the file. Raises ``KeyringError`` (empty, unreadable) and those of its form."""
        return parse_keyring(self._read(name), name)

    def load_topic(self, topic: str) -> Sequence[Key]:
        """The topic's keys in the file. Raises ``KeyringError`` (empty, unreadable, form)."""
        return parse_jwks(self._read(topic))

    def _read(self, name: str) -> str:
        try:
            raw = self.path.read_bytes()
            # Windows PowerShell writes UTF-16 if the output of a command is redirected to a file.
            return raw.decode(
                "utf-16" if raw.startswith((BOM_UTF16_LE, BOM_UTF16_BE)) else "utf-8-sig"
            )
        except FileNotFoundError:
            raise KeyringError(
                f"has no keys: there is no file {self.path}.", cause="empty", place=name
            ) from None
        except (OSError, UnicodeDecodeError) as error:
            raise KeyringError(
                f"cannot be read from {self.path} ({type(error).__name__}).",
                cause="unreachable",
                place=name,
            ) from None


def load_ring(provider: KeyProvider, name: str) -> Keyring:
    """Ask the provider. Raises ``KeyringError`` whatever goes wrong there; the cause is chained."""
    ring = _ask(provider, provider.load, name)
    if not isinstance(ring, Keyring):
        raise EncryptionSettingsError(
            f"{type(provider).__name__}.load() must return a Keyring, not {type(ring).__name__}.",
            place=name,
        )
    return ring


def load_topic_keys(provider: TopicKeyProvider, topic: str) -> tuple[Key, ...]:
    """Ask the provider for the keys of a topic. Raises what ``load_ring`` raises."""
    return tuple(_ask(provider, provider.load_topic, topic))


def _ask(provider: object, load: Callable[[str], Loaded], name: str) -> Loaded:
    """Call the provider, and strip the traceback of its errors: exception pages would print the keys in it."""
    try:
        return load(name)
    except EncryptionError as error:
        error.place = error.place or name
        raise error.with_traceback(None) from None
    except Exception as error:
        # The provider's error text may hold keys, and checks and logs would repeat it.
        raise KeyringError(
            f"could not be loaded: its provider {type(provider).__name__} raised {type(error).__name__}.",
            cause="unreachable",
            place=name,
        ) from error.with_traceback(None)
