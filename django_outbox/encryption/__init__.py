"""Encrypted model fields, blind indexes, and encryption of fields in event payloads.

To learn the code, read how a value is encrypted (``fields``, ``crypto``, ``keys.keyrings``), then how
it is looked up (``blind_index``, ``guards.statements``), then how keys are rotated (``rotation``,
``keys.fingerprints``). The module ``jwe`` encrypts payload fields. The keys of persons are an optional
feature, in the package ``erasure``.

This package is a separate Django app with the label ``django_outbox_encryption``. From the rest of
django_outbox it imports only parts of ``foundation``, so it can be used alone. The exception is
``erasure.outbox``, which only the app django_outbox loads. Users' migrations import the fields from
here, so these import paths must never change. Most names are imported on first use (PEP 562), because
Django loads this package before models can be imported.
"""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING, Any

from django_outbox.encryption.exceptions import (
    EncryptionError,
    ErasureRefused,
    IndexIncomplete,
    InvalidSubject,
    JournalError,
    SearchRefused,
    SubjectErased,
)

if TYPE_CHECKING:
    from django_outbox.encryption.blind_index import BlindIndexField
    from django_outbox.encryption.conf import keyring, load_keyrings, reload_keyrings
    from django_outbox.encryption.erasure.erasing import begin_anew, erase, export_subject
    from django_outbox.encryption.erasure.keys import is_erased
    from django_outbox.encryption.field_types import EncryptedJSONField
    from django_outbox.encryption.keys.keyrings import parse_keyring
    from django_outbox.encryption.masking import Undecryptable, mask, masked, stored_values
    from django_outbox.encryption.search import search_encrypted
    from django_outbox.encryption.subjects import Erased, Subject, erased_as_blank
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

#: The public names of each submodule. Names that are not listed are in ``field_types``.
_NAMES = {
    "blind_index": ["BlindIndexField"],
    "conf": ["keyring", "load_keyrings", "reload_keyrings"],
    "erasure.erasing": ["begin_anew", "erase", "export_subject"],
    "erasure.keys": ["is_erased"],
    "keys.keyrings": ["parse_keyring"],
    "masking": ["Undecryptable", "mask", "masked", "stored_values"],
    "search": ["search_encrypted"],
    "subjects": ["Erased", "Subject", "erased_as_blank"],
}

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


if not TYPE_CHECKING:  # A type checker would otherwise accept any name.

    def __getattr__(name: str) -> Any:
        if name not in __all__:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        home = next((each for each, names in _NAMES.items() if name in names), "field_types")
        return getattr(import_module(f"{__name__}.{home}"), name)


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__})
