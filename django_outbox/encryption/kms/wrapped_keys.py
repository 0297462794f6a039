"""The key provider for keyrings whose keys are wrapped (encrypted) by a KMS.

A wrapped entry is ``kid:state:kms.<name of the KMS key>.<ciphertext>``, with both parts in
base64url. The KMS encrypts the keyring's name and the key's id together with the key, so an entry
works only under its own id in its own keyring.

The KMS's own authenticated data cannot do that job, because Azure's RSA-OAEP has none.
"""

from __future__ import annotations

import os
from collections.abc import Callable

from django_outbox.encryption.exceptions import KeyringError
from django_outbox.encryption.jwe import decode_bytes, encode_bytes
from django_outbox.encryption.keys.keyrings import (
    KEY_BYTES,
    WRAPPED,
    Key,
    Keyring,
    KeyState,
    entry_of,
    format_pae,
    key_from_text,
    parse_entries,
)
from django_outbox.encryption.kms.base import KeyService
from django_outbox.encryption.providers import EnvironmentKeys, FileKeys


class WrappedKeys:
    """A provider for a keyring whose keys are wrapped by a KMS. Each key is unwrapped only once.

    Pass exactly one of ``path``, ``variable`` and ``keys``.

    :param path: A file that contains the wrapped keyring.
    :param variable: An environment variable that contains it.
    :param keys: The wrapped keyring itself.
    :param kms: The name of the service in ``OUTBOX_ENCRYPTION["KMS"]``.
    """

    local = False
    #: The service that ``kms`` names. It is set when the settings are read.
    service: KeyService

    def __init__(
        self,
        *,
        path: str | os.PathLike[str] | None = None,
        variable: str | None = None,
        keys: str | None = None,
        kms: str = "default",
    ) -> None:
        self._read: Callable[[str], str]
        match path, variable, keys:
            case str() | os.PathLike() as file, None, None:
                self._read = FileKeys(file).read
            case None, str() as name, None:
                self._read = EnvironmentKeys(name).read
            case None, None, str() as text:
                self._read = lambda _: text
            case _:
                raise TypeError("exactly one of PATH, VARIABLE and KEYS must be a string")
        if not isinstance(kms, str):
            raise TypeError('KMS must be the name of an entry in OUTBOX_ENCRYPTION["KMS"]')
        self.kms = kms
        self.reloads = path is not None
        #: The keys that have been unwrapped, by keyring name, key id and wrapped text.
        self._secrets: dict[tuple[str, str, str], bytes] = {}

    def load(self, name: str) -> Keyring:
        """Load the keyring, and have the KMS decrypt the keys that are new to this process."""
        __traceback_hide__ = True
        listed: dict[tuple[str, str, str], bytes] = {}

        def key_of(kid: str, state: str, text: str) -> Key:
            __traceback_hide__ = True
            if not text.startswith(WRAPPED) or state == KeyState.DESTROYED:
                return _destroyed(kid, state, text)
            # Validate the id and the state before sending a request.
            checked = key_from_text(kid, state, encode_bytes(bytes(KEY_BYTES)))
            entry = name, kid, text
            secret = self._secrets.get(entry) or unwrapped(self.service, *entry)
            listed[entry] = self._secrets[entry] = secret
            return Key.of(kid, secret, checked.state)

        ring = parse_entries(self._read(name), name, key_of)
        self._secrets = listed
        return ring


def _destroyed(kid: str, state: str, text: str) -> Key:
    """Parse an entry that is not wrapped, which is allowed only for a destroyed key."""
    __traceback_hide__ = True
    key = key_from_text(kid, state, text)
    if key.state is not KeyState.DESTROYED:
        raise KeyringError(
            "is in plaintext, but WrappedKeys accepts only wrapped keys. Convert the keyring with"
            " outbox_keys wrap before you change its BACKEND.",
            kid=kid,
        )
    return key


def wrapped_entry(service: KeyService, kms_key: str, ring_name: str, key: Key) -> str:
    """Encrypt the key with the KMS key ``kms_key``, and return it as a ``kid:state:kms.…`` entry.

    The entry works only in the keyring ``ring_name``. It is decrypted once before it is returned,
    to prove that it can be used. A destroyed key has no secret, so its entry is returned
    unencrypted.
    """
    __traceback_hide__ = True
    if key.state is KeyState.DESTROYED:
        return entry_of(key)
    plaintext = _label(ring_name, key.kid) + key.secret
    name, ciphertext = _request(service, "wrapped", key.kid, service.wrap, kms_key, plaintext)
    text = f"{WRAPPED}{encode_bytes(name.encode())}.{encode_bytes(ciphertext)}"
    if unwrapped(service, ring_name, key.kid, text) != key.secret:
        raise KeyringError("was changed by wrapping and unwrapping it.", kid=key.kid)
    return f"{key.kid}:{key.state}:{text}"


def unwrapped(service: KeyService, ring_name: str, kid: str, text: str) -> bytes:
    """Have the KMS decrypt the ``kms.…`` text of a keyring entry, and return the key's bytes."""
    __traceback_hide__ = True
    try:
        encoded_name, ciphertext = map(decode_bytes, text.removeprefix(WRAPPED).split("."))
        name = encoded_name.decode()
    except ValueError:
        raise KeyringError(
            "is damaged. Copy the whole entry that outbox_keys printed.", kid=kid
        ) from None
    plaintext = _request(service, "unwrapped", kid, service.unwrap, name, ciphertext)
    label = _label(ring_name, kid)
    if not plaintext.startswith(label):
        raise KeyringError(
            "was wrapped for another keyring or under another id. Keep the id, and pass the"
            " keyring's name to outbox_keys with --ring.",
            kid=kid,
        )
    return plaintext.removeprefix(label)


def _label(ring_name: str, kid: str) -> bytes:
    return format_pae("wrapped", ring_name, kid)


def _request[Answer](
    service: KeyService,
    verb: str,
    kid: str,
    send: Callable[[str, bytes], Answer],
    name: str,
    data: bytes,
) -> Answer:
    """Return the KMS's answer to ``send(name, data)``, or raise ``KeyringError`` if that fails.

    Any error of the vendor's client counts as an outage. That includes a refusal, because an
    expired token is not the fault of the message that is being handled. The client's error is not
    chained, because it can refer to the request.
    """
    __traceback_hide__ = True
    try:
        return send(name, data)
    except KeyringError as error:
        error.kid = kid
        raise error.with_traceback(None) from None
    except Exception as error:
        raised = type(error).__name__
        # Add the error code, because botocore and Azure have exception classes for only some
        # errors.
        answer = getattr(error, "response", None)
        code = answer.get("Error", {}).get("Code") if isinstance(answer, dict) else None
        if (code := code or getattr(error, "status_code", None)) not in (None, raised):
            raised += f" ({code!r})"
    raise KeyringError(
        f"could not be {verb} with the KMS key {name!r}: {type(service).__name__} raised {raised}."
        " Check that the service is reachable, and that the credentials may use this KMS key.",
        cause="unreachable",
        kid=kid,
    )
