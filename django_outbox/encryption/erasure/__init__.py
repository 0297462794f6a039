"""Give each person a key of their own, and erase or export a person's data. This feature is optional.

A field or an event type with the ``subject`` option encrypts its values with the person's key, and an
erasure destroys that key. To learn the code, read ``keys``, then ``fields``, then ``erasing``. The
modules ``journal`` and ``restores`` repeat erasures after a restore. The package ``outbox`` erases the
messages of the app django_outbox, and is the only part that needs that app.

Two things are outside of this package, because every encrypted field needs them: the value types in
``encryption.subjects``, and ``encryption.keys.persons``, which decrypts a person's key for a stored value.

Django imports this module while it starts, so it holds only the signals and the registrations.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from django.dispatch import Signal
from django.utils.functional import Promise

from django_outbox.encryption.hooks import Registry

if TYPE_CHECKING:
    from django_outbox.encryption.erasure.places import Place

__all__ = [
    "register_place",
    "register_unreached",
    "subject_began_anew",
    "subject_erased",
    "subject_erasing",
]

#: Sent inside the transaction of an erasure before anything is erased, so receivers can still read
#: the person's values. An exception in a receiver cancels the erasure. Arguments: ``subject``
#: (Subject), ``using`` (alias), and ``is_repeat``, which is true if the person was erased
#: before. The values may then be ``Erased`` already.
subject_erasing = Signal()
#: Sent inside the transaction of an erasure, so an exception in a receiver rolls the erasure back.
#: Arguments: ``subject`` (Subject), ``key_id`` (the id of the erased key), ``using`` (alias).
subject_erased = Signal()
#: Sent inside the transaction in which ``begin_anew()`` gives an erased person a new key.
#: Arguments: ``subject`` (Subject), ``key_id`` (the id of the new key), ``using`` (alias).
subject_began_anew = Signal()

#: The stores of personal data other than the columns of models.
registered_places: Registry[Place] = Registry()
#: The explanations about stores that no erasure can clean.
registered_unreached: Registry[str | Promise] = Registry()


def register_place(name: str, place: Place) -> None:
    """Include another store of personal data in ``erase()`` and ``export_subject()``.

    Call this function from an app's ``ready()``.

    :param name: A unique name for the store.
    :param place: An object with the methods of ``Place``.
    """
    registered_places.add(name, place)


def register_unreached(name: str, explanation: str | Promise) -> None:
    """Add a warning to every erasure report about a store that ``erase()`` cannot clean.

    Call this function from an app's ``ready()``.

    :param name: The name of the store, such as ``"search index"``.
    :param explanation: What the store may hold, and how to remove it. It may be a lazy
        translation.
    """
    registered_unreached.add(name, explanation)
