"""Encrypted model fields with blind indexes, and sealed members of payloads.

To read in this order: how a value is sealed (``fields``, ``crypto``, ``keyrings``), how it is found
(``blind_index``, ``queries``), and how it gets another key (``rotation``, ``fingerprints``).
Members of payloads are sealed in ``jwe``.

A Django app of its own (label ``django_outbox_encryption``): it imports nothing else of
django_outbox and can be used alone. The path of the fields here enters users' migrations and is
final. Names are imported on first use (PEP 562), since Django loads this package before any model.
"""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from django_outbox.encryption.blind_index import BlindIndexField
    from django_outbox.encryption.conf import keyring, reload_keyrings
    from django_outbox.encryption.field_types import EncryptedJSONField
    from django_outbox.encryption.keyrings import parse_keyring
    from django_outbox.encryption.masking import Undecryptable, mask, masked, stored_values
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

#: The modules of what is not in ``field_types``.
_HOMES = {
    "BlindIndexField": "blind_index",
    "Undecryptable": "masking",
    "keyring": "conf",
    "mask": "masking",
    "masked": "masking",
    "parse_keyring": "keyrings",
    "reload_keyrings": "conf",
    "stored_values": "masking",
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
    "Undecryptable",
    "keyring",
    "mask",
    "masked",
    "parse_keyring",
    "reload_keyrings",
    "stored_values",
]


def __getattr__(name: str) -> Any:
    if name not in __all__:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    home = _HOMES.get(name, "field_types")
    return getattr(import_module(f"{__name__}.{home}"), name)


def __dir__() -> list[str]:
    return sorted([*globals(), *__all__])
