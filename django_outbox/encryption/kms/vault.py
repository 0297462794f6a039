"""The adapter for the transit secrets engine of HashiCorp Vault."""

from __future__ import annotations

import os
import re
from base64 import b64decode, b64encode
from pathlib import Path
from typing import Any

from django_outbox.encryption.exceptions import KeyringError
from django_outbox.encryption.keys.keyrings import without_invisible
from django_outbox.encryption.kms.base import VendorService, Wrapped


class VaultTransit(VendorService):
    """Wrap keys with Vault's transit engine. Other options go to ``hvac.Client``.

    :param mount: The path at which the engine is mounted.
    :param token_file: A file that contains the token, such as the sink of a Vault agent. It is read
        for each request.
    """

    module, extra = "hvac", "vault"
    _packages = "hvac"
    names = re.compile(r"\w[\w.-]*", re.ASCII)
    example = "shop"

    def __init__(
        self,
        *,
        mount: str = "transit",
        token_file: str | os.PathLike[str] | None = None,
        **options: Any,
    ) -> None:
        super().__init__(**options)
        self._mount = mount
        self._token_file = token_file

    def connect(self) -> Any:
        """Create an ``hvac.Client`` with the configured options and timeout."""
        import hvac

        return hvac.Client(timeout=self.timeout, **self.options)

    def wrap(self, name: str, plaintext: bytes) -> Wrapped:
        """Encrypt the bytes with the latest version of Vault's transit key ``name``."""
        self._refuse_missing(name)
        answer = self._transit().encrypt_data(
            self.checked(name), plaintext=b64encode(plaintext).decode(), mount_point=self._mount
        )
        return Wrapped(name, answer["data"]["ciphertext"].encode())

    def unwrap(self, name: str, ciphertext: bytes) -> bytes:
        """Decrypt a ciphertext from ``wrap()`` with Vault's transit key ``name``."""
        answer = self._transit().decrypt_data(
            self.checked(name), ciphertext=ciphertext.decode(), mount_point=self._mount
        )
        return b64decode(answer["data"]["plaintext"])

    def _refuse_missing(self, name: str) -> None:
        """Raise ``KeyringError`` if the key does not exist, because encrypting would create it.

        Decrypting something invalid finds this out, and needs no permission to read the key.
        """
        from hvac.exceptions import InvalidRequest

        try:
            self.unwrap(name, b"vault:v1:")
        except InvalidRequest as error:
            if "key not found" in str(error):
                raise KeyringError(
                    f"cannot be wrapped, because Vault has no transit key {name!r}. Check the name,"
                    f" or create the key: vault write -f {self._mount}/keys/{name}"
                ) from None

    def _transit(self) -> Any:
        client = self.client()
        if self._token_file is not None:
            client.token = without_invisible(Path(self._token_file).read_text("utf-8"))
        return client.secrets.transit
