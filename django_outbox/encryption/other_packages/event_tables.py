"""Recognise the encrypted fields of django-pghistory's event models.

A trigger copies the ciphertext into the event table, so the copy has the context of the tracked
field. It is a history table like any other, except that each UPDATE of the tracked table can add
rows to it, including the updates of an erasure or a key rotation.
"""

from __future__ import annotations

from typing import Any

from django.db.models import Model


def tracked_field(model: type[Model], name: str) -> Any:
    """Return the encrypted field that a trigger copies into this field of the model, or None."""
    tracked = getattr(model, "pgh_tracked_model", None)
    fields = () if tracked is None else tracked._meta.fields
    return next((f for f in fields if f.name == name and hasattr(f, "is_encrypted")), None)


def is_filled_by_trigger(field: Any) -> bool:
    """Return whether the encrypted field is a copy in one of django-pghistory's event tables."""
    return tracked_field(field.model, field.name) is not None
