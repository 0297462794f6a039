"""The adapter for AWS Key Management Service."""

from __future__ import annotations

import re
from typing import Any

from django_outbox.encryption.kms.base import VendorService, Wrapped

#: Matches the region in the ARN of a multi-Region key.
_MULTI_REGION = re.compile(r"(?<=:kms:)[\w-]+(?=:\d+:key/mrk-)")


class AwsKms(VendorService):
    """Wrap keys with a symmetric key in AWS KMS. Options go to ``boto3.client("kms")``."""

    module, extra = "boto3", "aws-kms"
    _packages = "boto3"
    names = re.compile(r"[A-Za-z0-9:/_-]{1,2048}")
    example = "alias/shop, a key id or an ARN"

    def connect(self) -> Any:
        """Create a boto3 KMS client in AWS's standard retry mode, which makes three attempts."""
        from boto3.session import Session
        from botocore.config import Config

        options = dict(self.options)
        config = Config(
            connect_timeout=self.timeout,
            read_timeout=self.timeout,
            retries={"mode": "standard"},
        ).merge(options.pop("config", Config()))
        # boto3's default session is not thread-safe.
        return Session().client("kms", config=config, **options)

    def wrap(self, name: str, plaintext: bytes) -> Wrapped:
        """Encrypt the bytes with the AWS KMS key ``name``, and return its ARN and the ciphertext.

        The ARN is returned because an alias can be reassigned to another key.
        """
        answer = self.client().encrypt(KeyId=self.checked(name), Plaintext=plaintext)
        return Wrapped(answer["KeyId"], answer["CiphertextBlob"])

    def unwrap(self, name: str, ciphertext: bytes) -> bytes:
        """Decrypt a ciphertext from ``wrap()`` with the AWS KMS key ``name``.

        For a multi-Region key, its replica in the client's region is used.
        """
        name, client = self.checked(name), self.client()
        if _MULTI_REGION.search(name):
            name = _MULTI_REGION.sub(client.meta.region_name, name)
        answer = client.decrypt(KeyId=name, CiphertextBlob=ciphertext)
        return bytes(answer["Plaintext"])
