"""The import path that pickled rows in caches name for unopened values."""

from django_outbox.encryption.masking import SavedMask, StoredValue, Undecryptable, stored_values

__all__ = ["SavedMask", "StoredValue", "Undecryptable", "stored_values"]
