"""Encrypted model fields, blind indexes, and encryption of fields in event payloads.

To learn the code, read how a value is encrypted (``fields``, ``crypto``, ``keys.keyrings``), then how
it is looked up (``blind_index``, ``guards.statements``), then how keys are rotated (``rotation``,
``keys.fingerprints``). The module ``jwe`` encrypts payload fields. The keys of persons are an optional
feature, in the package ``erasure``.

This package is a separate Django app with the label ``django_outbox_encryption``. From the rest of
django_outbox it imports only parts of ``foundation``, so it can be used alone. The exception is
``erasure.outbox``, which only the app django_outbox loads. Users' migrations import the fields from
here, so these import paths must never change. Most names are imported on first use (PEP 810), because
Django loads this package before models can be imported.
"""

from typing import TYPE_CHECKING

from django_outbox.encryption.exceptions import (
    EncryptionError,
    ErasureRefused,
    IndexIncomplete,
    InvalidSubject,
    JournalError,
    SearchRefused,
    SubjectErased,
)
lazy from django_outbox.encryption.blind_index import BlindIndexField
lazy from django_outbox.encryption.conf import keyring, load_keyrings, reload_keyrings
lazy from django_outbox.encryption.erasure.erasing import begin_anew, erase, export_subject
lazy from django_outbox.encryption.erasure.keys import is_erased
lazy from django_outbox.encryption.field_types import EncryptedJSONField
lazy from django_outbox.encryption.keys.keyrings import parse_keyring
lazy from django_outbox.encryption.masking import Undecryptable, mask, masked, stored_values
lazy from django_outbox.encryption.search import search_encrypted
lazy from django_outbox.encryption.subjects import Erased, Subject, erased_as_blank

# typed_fields.pyi gives these classes the type parameters that they cannot have at run time.
if TYPE_CHECKING:
    from django_outbox.encryption.typed_fields import (
        EncryptedBinaryField,
        EncryptedBooleanField,
        EncryptedCharField,
        EncryptedDateField,
        EncryptedDateTimeField,
        EncryptedDecimalField,
        EncryptedEmailField,
        EncryptedIntegerField,
        EncryptedTextField,
    )
else:
    lazy from django_outbox.encryption.field_types import (
        EncryptedBinaryField,
        EncryptedBooleanField,
        EncryptedCharField,
        EncryptedDateField,
        EncryptedDateTimeField,
        EncryptedDecimalField,
        EncryptedEmailField,
        EncryptedIntegerField,
        EncryptedTextField,
    )

__all__ = [
    "BlindIndexField",
    "EncryptedBinaryField",
    "EncryptedBooleanField",
    "EncryptedCharField",
    "EncryptedDateField",
    "EncryptedDateTimeField",
    "EncryptedDecimalField",
    "EncryptedEmailField",
    "EncryptedIntegerField",
    "EncryptedJSONField",
    "EncryptedTextField",
    "EncryptionError",
    "Erased",
    "ErasureRefused",
    "IndexIncomplete",
    "InvalidSubject",
    "JournalError",
    "SearchRefused",
    "Subject",
    "SubjectErased",
    "Undecryptable",
    "begin_anew",
    "erase",
    "erased_as_blank",
    "export_subject",
    "is_erased",
    "keyring",
    "load_keyrings",
    "mask",
    "masked",
    "parse_keyring",
    "reload_keyrings",
    "search_encrypted",
    "stored_values",
]
