"""The adapter for Azure Key Vault."""

from __future__ import annotations

import re
from typing import Any

from django_outbox.encryption.jwe import decode_bytes, encode_bytes
from django_outbox.encryption.kms.base import VendorService, Wrapped

_ALGORITHM = "RSA-OAEP-256"


class AzureKeyVault(VendorService):
    """Wrap keys with an RSA key in Azure Key Vault. Options go to ``KeyClient``.

    The default ``credential`` is a ``DefaultAzureCredential``.
    """

    module, extra = "azure.keyvault.keys", "azure-kms"
    _packages = "azure-identity azure-keyvault-keys"
    names = re.compile(r"[A-Za-z0-9-]{1,127}(/[A-Za-z0-9]+)?")
    example = "shop, or shop/<version>"

    def __init__(self, **options: Any) -> None:
        if options.keys().isdisjoint({"vault_url", "client"}):
            raise TypeError("VAULT_URL is missing")
        super().__init__(**options)

    def connect(self) -> Any:
        """Create a ``KeyClient`` that makes three attempts, so that an outage is still reported quickly."""
        from azure.keyvault.keys import KeyClient

        options: dict[str, Any] = {
            "connection_timeout": self.timeout,
            "read_timeout": self.timeout,
            "retry_total": 2,
            **self.options,
        }
        if "credential" not in options:
            from azure.identity import DefaultAzureCredential

            options["credential"] = DefaultAzureCredential()
        return KeyClient(**options)

    def wrap(self, name: str, plaintext: bytes) -> Wrapped:
        """Encrypt the bytes with a Key Vault key, and return ``name/version`` and the ciphertext.

        The version is returned because the ciphertext does not identify it.
        """
        key, _, version = self.checked(name).partition("/")
        client = self.client()
        version = version or client.get_key(key).properties.version
        cipher = client.get_cryptography_client(key, key_version=version)
        return Wrapped(f"{key}/{version}", cipher.wrap_key(_ALGORITHM, plaintext).encrypted_key)

    def unwrap(self, name: str, ciphertext: bytes) -> bytes:
        """Decrypt a ciphertext from ``wrap()`` with the Key Vault key ``name/version``."""
        from azure.core.rest import HttpRequest

        key, _, version = self.checked(name).partition("/")
        # CryptographyClient would first try to download the key, which needs another permission.
        client = self.client()
        url = f"{client.vault_url}/keys/{key}/{version}/unwrapkey"
        body = {"alg": _ALGORITHM, "value": encode_bytes(ciphertext)}
        answer = client.send_request(HttpRequest("POST", url, json=body))
        answer.raise_for_status()
        return decode_bytes(answer.json()["value"].rstrip("="))
