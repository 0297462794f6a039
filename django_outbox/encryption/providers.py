"""Key providers, which load keyrings from the settings, the environment, a file or a service.

A provider is called when its keyring is first used, and again whenever the keyring is reloaded (see
``reloading``). It loads the whole keyring in that one call, so encrypting and decrypting values
never needs an external request.
"""

from __future__ import annotations

import json
import os
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, Protocol

from django_outbox.encryption.exceptions import (
    EncryptionError,
    EncryptionSettingsError,
    KeyringError,
)
from django_outbox.encryption.jwe import parse_jwks
from django_outbox.encryption.keys.keyrings import (
    Key,
    Keyring,
    KeyState,
    key_from_text,
    parse_keyring,
)
from django_outbox.foundation.libraries.secret_settings import is_variable_name

#: A key has 32 bytes, so a shorter text cannot contain one.
_SHORTEST_KEY = 32


class KeyProvider(Protocol):
    """The interface of a class that loads a keyring.

    The constructor receives the options next to ``BACKEND`` in ``OUTBOX_ENCRYPTION["KEYRINGS"]`` as
    keyword arguments with lower-case names. ``load()`` may be called from any thread, but not
    concurrently for the same keyring. It should raise ``KeyringError`` if the keys are invalid. Any
    other exception means that the provider is unreachable. Messages then wait until the provider is
    back, and no attempt is counted.

    ``load()`` is called again periodically and when a value names an unknown key. To prevent that,
    give the class the attribute ``reloads = False``.

    ``load()`` usually returns the result of ``parse_keyring(text, name)``.
    """

    #: True if loading is fast and needs no network. The system checks then always validate the
    #: keyring. Otherwise only ``check --database`` and ``migrate`` validate it.
    local: bool

    def load(self, name: str) -> Keyring:
        """Return the keyring with this name: ``"default"``, ``"index"`` or ``"subjects"``."""
        ...


class TopicKeyProvider(Protocol):
    """The interface of a class that loads the keys that another service exported for a topic.

    It is configured in ``OUTBOX_ENCRYPTION["TOPIC_KEYS"]`` in the same way as a ``KeyProvider``.
    One class can implement both interfaces.
    """

    local: bool

    def load_topic(self, topic: str) -> Sequence[Key]:
        """Return the keys that were exported for the topic, for example from ``parse_jwks()``."""
        ...


class SettingsKeys:
    """A provider for keys that are given directly in the settings.

    :param keys: For a keyring, a string in the format of ``parse_keyring()``, or a dict of states
        such as ``{"primary": {"2026b": "…"}, "destroyed": {"2024": "<fingerprint>"}}``. For a
        topic, a string of JSON Web Keys, or one such key as a dict.
    """

    local = True
    reloads = False

    def __init__(self, keys: str | Mapping[str, Any]) -> None:
        self._keys = keys

    def load(self, name: str) -> Keyring:
        """Return the keyring, or raise ``KeyringError`` if the setting is empty or invalid."""
        if not (self._keys.strip() if isinstance(self._keys, str) else self._keys):
            raise KeyringError(
                f'has no keys: OUTBOX_ENCRYPTION["KEYRINGS"]["{name}"] is empty. If the'
                " setting comes from an environment variable, set that variable. Generate a"
                " key with: manage.py outbox_keys generate",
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
                    raise KeyringError("has an id or a key that is not a string.")
                keys.append(key_from_text(kid, state, text))
        return Keyring.of(name, keys)

    def load_topic(self, topic: str) -> Sequence[Key]:
        """Return the topic's keys, or raise ``KeyringError`` if the setting is empty or invalid."""
        if isinstance(self._keys, str) and not self._keys.strip():
            raise KeyringError(
                f'has no keys: OUTBOX_ENCRYPTION["TOPIC_KEYS"]["{topic}"] is empty. Set it, or its'
                " environment variable, to the output of this command in the service that sends"
                f" the topic: manage.py outbox_keys export --topic {topic} --for NAME",
                cause="empty",
                place=topic,
            )
        if isinstance(self._keys, str) and "{" not in self._keys:
            raise KeyringError(
                'is not valid. Set its entry in OUTBOX_ENCRYPTION["TOPIC_KEYS"] to the name of an'
                ' environment variable in capital letters, such as "INVOICE_KEYS". Put the output of'
                " this command in the service that sends the topic into that variable: manage.py"
                f" outbox_keys export --topic {topic} --for NAME"
            )
        return parse_jwks(self._keys if isinstance(self._keys, str) else json.dumps(self._keys))


class _TextKeys:
    """The base class of the providers that parse the text which their ``read()`` returns."""

    local = True
    read: Callable[..., str]

    def load(self, name: str) -> Keyring:
        """Return the keyring, or raise ``KeyringError`` if its text is missing or invalid."""
        return parse_keyring(self.read(name), name)

    def load_topic(self, topic: str) -> Sequence[Key]:
        """Return the topic's keys, or raise ``KeyringError`` if their text is missing or invalid."""
        return parse_jwks(self.read(topic))


class EnvironmentKeys(_TextKeys):
    """A provider that reads keys from an environment variable.

    :param variable: The name of the variable. It contains a keyring in the format of
        ``parse_keyring()``, or the exported keys of a topic.
    """

    reloads = False

    def __init__(self, variable: str) -> None:
        self._variable = variable

    @property
    def place(self) -> str:
        """A phrase that names the variable in an error, unless the name could be a pasted key."""
        if is_variable_name(self._variable) or len(self._variable) < _SHORTEST_KEY:
            return f"the environment variable {self._variable}"
        return "the environment variable in VARIABLE (which looks like a key instead of a name)"

    def read(self, name: str) -> str:
        """Return the variable's text, or raise ``KeyringError`` if it is unset or blank.

        ``name`` is the keyring or topic to name in that error.
        """
        text = os.environ.get(self._variable, "")
        if not text.strip():
            raise KeyringError(
                f"has no keys: {self.place} is empty or not set.", cause="empty", place=name
            )
        return text


class FileKeys(_TextKeys):
    """A provider that reads keys from a file, such as a mounted secret.

    :param path: The path of the file. It contains a keyring in the format of ``parse_keyring()``,
        or the exported keys of a topic, one per line.
    """

    def __init__(self, path: str | os.PathLike[str]) -> None:
        self.path = Path(path)

    def read(self, name: str) -> str:
        """Return the file's text, or raise ``KeyringError`` if the file is missing or unreadable.

        ``name`` is the keyring or topic to name in that error.
        """
        try:
            raw = self.path.read_bytes()
            # Windows PowerShell writes UTF-16 if the output of a command is redirected to a file.
            return raw.decode(json.detect_encoding(raw))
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
    """Load a keyring from the provider. Unexpected exceptions are wrapped in ``KeyringError``."""
    ring = _ask(provider, provider.load, name)
    if not isinstance(ring, Keyring):
        raise EncryptionSettingsError(
            f"{type(provider).__name__}.load() must return a Keyring, not {type(ring).__name__}.",
            place=name,
        )
    return ring


def load_topic_keys(provider: TopicKeyProvider, topic: str) -> tuple[Key, ...]:
    """Load a topic's keys from the provider, wrapping unexpected exceptions in ``KeyringError``."""
    return tuple(_ask(provider, provider.load_topic, topic))


def _ask[Loaded](provider: object, load: Callable[[str], Loaded], name: str) -> Loaded:
    """Return ``load(name)``, and remove the traceback from any error that the provider raises.

    An exception page would otherwise show the keys in the provider's local variables. An error that
    is not an ``EncryptionError`` becomes a ``KeyringError`` with the cause ``unreachable``.
    """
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
