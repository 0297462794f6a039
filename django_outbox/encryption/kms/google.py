"""The adapter for Google Cloud Key Management Service."""

from __future__ import annotations

import re
from typing import Any

from django_outbox.encryption.kms.base import VendorService, Wrapped


class GoogleCloudKms(VendorService):
    """Wrap keys with a symmetric key in Cloud KMS. Options go to ``KeyManagementServiceClient``."""

    module, extra = "google.cloud.kms", "gcp-kms"
    names = re.compile(
        r"projects/\w[\w.:-]*/locations/[\w-]+/keyRings/[\w-]+/cryptoKeys/[\w-]+", re.ASCII
    )
    example = "projects/shop/locations/europe/keyRings/shop/cryptoKeys/outbox"

    def connect(self) -> Any:
        """Create a Cloud KMS client. It uses REST by default, because gRPC is not fork-safe."""
        from google.cloud.kms import KeyManagementServiceClient

        options: dict[str, Any] = {"transport": "rest", **self.options}
        return KeyManagementServiceClient(**options)

    def wrap(self, name: str, plaintext: bytes) -> Wrapped:
        """Encrypt the bytes with the primary version of the Cloud KMS key ``name``."""
        request = {"name": self.checked(name), "plaintext": plaintext}
        answer = self.client().encrypt(request=request, retry=None, timeout=self.timeout)
        return Wrapped(name, answer.ciphertext)

    def unwrap(self, name: str, ciphertext: bytes) -> bytes:
        """Decrypt a ciphertext from ``wrap()`` with the Cloud KMS key ``name``."""
        request = {"name": self.checked(name), "ciphertext": ciphertext}
        answer = self.client().decrypt(request=request, retry=None, timeout=self.timeout)
        return bytes(answer.plaintext)
