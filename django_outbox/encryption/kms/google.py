"""The adapter for Google Cloud Key Management Service."""

from __future__ import annotations

import re
from typing import Any

from django_outbox.encryption.exceptions import KeyringError
from django_outbox.encryption.kms.base import VendorService, Wrapped


class GoogleCloudKms(VendorService):
    """Wrap keys with a symmetric key in Cloud KMS. Options go to ``KeyManagementServiceClient``."""

    module, extra = "google.cloud.kms", "gcp-kms"
    _packages = "google-cloud-kms"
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
        request = {
            "name": self.checked(name),
            "plaintext": plaintext,
            "plaintext_crc32c": crc32c(plaintext),
        }
        answer = self.client().encrypt(request=request, retry=None, timeout=self.timeout)
        if not (
            answer.verified_plaintext_crc32c
            and answer.ciphertext_crc32c == crc32c(answer.ciphertext)
        ):
            raise _corrupted()
        return Wrapped(name, answer.ciphertext)

    def unwrap(self, name: str, ciphertext: bytes) -> bytes:
        """Decrypt a ciphertext from ``wrap()`` with the Cloud KMS key ``name``."""
        request = {
            "name": self.checked(name),
            "ciphertext": ciphertext,
            "ciphertext_crc32c": crc32c(ciphertext),
        }
        answer = self.client().decrypt(request=request, retry=None, timeout=self.timeout)
        if answer.plaintext_crc32c != crc32c(answer.plaintext):
            raise _corrupted()
        return bytes(answer.plaintext)


def _corrupted() -> KeyringError:
    return KeyringError(
        "was damaged on its way to or from Cloud KMS: a CRC32C checksum is wrong or missing. Try"
        " again, and check the network and any proxy if it keeps happening.",
        cause="unreachable",
    )


def crc32c(data: bytes) -> int:
    """Return the CRC32C checksum (RFC 3720), which the client library does not compute."""
    __traceback_hide__ = True
    crc = 0xFFFFFFFF
    for byte in data:
        crc ^= byte
        for _ in range(8):
            crc = (crc >> 1) ^ (0x82F63B78 * (crc & 1))
    return crc ^ 0xFFFFFFFF
