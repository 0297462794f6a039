"""Recognise a value that an instance has held since before its person was erased.

After ``begin_anew()``, the person has a key again, so saving such an instance, for example one from a
cache, would bring the erased values back. Django does not tell a field which row it has decrypted, so
an instance cannot remember its key. It remembers when each value was loaded or assigned instead.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from math import inf
from typing import Any

from django.db.models import Model

from django_outbox.encryption.crypto import SubjectSecret
from django_outbox.encryption.exceptions import SubjectErased
from django_outbox.encryption.guards.overwrites import SET_AT


def is_outdated(field: Any, instance: Model, key: SubjectSecret) -> bool:
    """Return whether the instance's value is older than the last erasure of the key's person."""
    if key.erased_at is None:
        return False
    if instance._state.adding and field.original_model is None:
        return False  # It was not loaded, so the erasure did not concern its values.
    set_at: float = getattr(instance._state, SET_AT + field.attname, inf)
    return set_at < key.erased_at


def outdated_error(field: Any) -> SubjectErased:
    """Return the error for an attempt to save such a value."""
    return SubjectErased(
        "the instance was loaded before its person was erased, so saving it would bring an erased"
        " value back. Load it again, or call refresh_from_db(), and assign the new values.",
        place=field.seal_context,
    )


def _times(instance: Model) -> dict[str, float]:
    return {name: time for name, time in vars(instance._state).items() if name.startswith(SET_AT)}


@contextmanager
def keeping_times(instance: Model) -> Iterator[None]:
    """Keep the values that the block assigns from counting as new."""
    times = _times(instance)
    try:
        yield
    finally:
        vars(instance._state).update(times)


def copy_to_history(instance: Model, history_instance: Model, **kwargs: Any) -> None:
    """Give a new row of django-simple-history the times of the values that it copies."""
    vars(history_instance._state).update(_times(instance))
