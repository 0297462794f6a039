"""Re-export the placeholder classes, because cached pickles refer to them by this import path."""

from django_outbox.encryption.masking import SavedMask, StoredValue, Undecryptable, stored_values

__all__ = ["SavedMask", "StoredValue", "Undecryptable", "stored_values"]
