"""Keyrings whose keys are wrapped (encrypted) by a key management service (KMS).

``WrappedKeys`` is the key provider. The other classes are the adapters for the services. Each
imports its vendor's client only when it first sends a request.
"""

from django_outbox.encryption.kms.aws import AwsKms
from django_outbox.encryption.kms.azure import AzureKeyVault
from django_outbox.encryption.kms.base import KeyService, Wrapped
from django_outbox.encryption.kms.google import GoogleCloudKms
from django_outbox.encryption.kms.vault import VaultTransit
from django_outbox.encryption.kms.wrapped_keys import WrappedKeys

__all__ = [
    "AwsKms",
    "AzureKeyVault",
    "GoogleCloudKms",
    "KeyService",
    "VaultTransit",
    "Wrapped",
    "WrappedKeys",
]
