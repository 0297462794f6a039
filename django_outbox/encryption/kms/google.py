"""The adapter for Google Cloud Key Management Service."""

from __future__ import annotations

import re
from collections.abc import Callable
from time import sleep
from typing import Any, Final

from django_outbox.encryption.exceptions import KeyringError
from django_outbox.encryption.kms.base import VendorService, Wrapped

#: The seconds before each retry. The client's own retries would go on for a minute.
_PAUSES: Final = (0.1, 0.5)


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
        return Wrapped(name, _retried(self._encrypt, self.checked(name), plaintext))

    def unwrap(self, name: str, ciphertext: bytes) -> bytes:
        """Decrypt a ciphertext from ``wrap()`` with the Cloud KMS key ``name``."""
        return _retried(self._decrypt, self.checked(name), ciphertext)

    def _encrypt(self, name: str, plaintext: bytes) -> bytes:
        request = {
            "name": name,
            "plaintext": plaintext,
            "plaintext_crc32c": crc32c(plaintext),
        }
        answer = self.client().encrypt(request=request, retry=None, timeout=self.timeout)
        if not (
            answer.verified_plaintext_crc32c
            and answer.ciphertext_crc32c == crc32c(answer.ciphertext)
        ):
            raise _corrupted()
        return bytes(answer.ciphertext)

    def _decrypt(self, name: str, ciphertext: bytes) -> bytes:
        request = {
            "name": name,
            "ciphertext": ciphertext,
            "ciphertext_crc32c": crc32c(ciphertext),
        }
        answer = self.client().decrypt(request=request, retry=None, timeout=self.timeout)
        if answer.plaintext_crc32c != crc32c(answer.plaintext):
            raise _corrupted()
        return bytes(answer.plaintext)


def _retried(send: Callable[[str, bytes], bytes], name: str, data: bytes) -> bytes:
    """Send a request, and repeat it after a transient error, a timeout or a wrong checksum.

    See https://cloud.google.com/kms/docs/data-integrity-guidelines
    """
    __traceback_hide__ = True
    from google.api_core.exceptions import GatewayTimeout
    from google.api_core.retry import if_transient_error
    from requests import Timeout

    for pause in _PAUSES:
        try:
            return send(name, data)
        except Exception as error:
            is_damaged = isinstance(error, KeyringError) and error.cause == "unreachable"
            is_late = isinstance(error, GatewayTimeout | Timeout)
            if not (is_damaged or is_late or if_transient_error(error)):
                raise
        sleep(pause)
    return send(name, data)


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
