"""Keep an unreadable value from being overwritten by something that was computed from it.

With ``ON_ERROR="sentinel"``, code that does not expect an ``Undecryptable`` sees a mask or a false
value, and may save what it makes of that: ``f"{row.notes}; called"``, ``(row.visits or 0) + 1``,
``not row.is_active``. The result does not always show where it came from, so there are two guards:

* An ``Undecryptable`` remembers that it was used as text or as a truth value. A value that is
  assigned in its place after that cannot be saved. A value that is assigned without looking at the
  old one is a deliberate replacement, and is saved.
* Text that contains the mask does not replace an existing value. This also covers a mask that has
  been to a client and back.
"""

from __future__ import annotations

from collections.abc import Iterable
from time import time
from typing import Any, Final

from django.core.exceptions import ValidationError
from django.db.models import Model, QuerySet
from django.db.models.query_utils import DeferredAttribute
from django.utils.translation import gettext_lazy as _

from django_outbox.encryption import compat
from django_outbox.encryption.conf import encryption_settings, keyring
from django_outbox.encryption.exceptions import EncryptionError
from django_outbox.encryption.guards.queries import label_of, stored_text
from django_outbox.encryption.masking import (
    MASK,
    MASK_REFUSED,
    SavedMask,
    StoredValue,
    Undecryptable,
    ValueHidden,
    is_hiding,
)

#: Begins the attributes of ``instance._state`` that say when a field with a subject got its value.
SET_AT: Final = "outbox_set_at_"

_UNREADABLE = object()
_DERIVED = _(
    "The new value of %(field)s may have been computed from the mask of a value that could not be read."
    " Restore the key and load the row again. To discard the stored value, assign the new value"
    " without reading the old one, or use QuerySet.update()."
)


def has_mask(value: object) -> bool:
    """Return whether the value is text that contains ``••••••``, the mask of an unreadable value.

    Always return False unless ``ON_ERROR`` is ``"sentinel"``.
    """
    return isinstance(value, str) and MASK in value and encryption_settings().on_error == "sentinel"


def refuse_mask(value: object) -> None:
    """Raise ``ValidationError`` if the value is text that contains ``••••••``.

    Such text was probably built from the placeholder of an unreadable value. Nothing is raised for
    a ``SavedMask``, which marks the text as a real value, or if ``ON_ERROR`` is not ``"sentinel"``.
    """
    if has_mask(value) and not isinstance(value, SavedMask):
        raise ValidationError(MASK_REFUSED, code="masked")


def replacing(old: object, new: Any) -> Any:
    """Mark a new value that contains ``••••••`` as safe to save, if it is a real value.

    Real values such as ``••••••1234`` contain the same characters as the placeholder for an
    unreadable value. Such a ``new`` is returned as a ``SavedMask`` if ``old`` is a ``SavedMask``
    too, or if ``old`` is empty and ``new`` is more than the bare placeholder. Otherwise it is
    returned unchanged.
    """
    if has_mask(new) and (isinstance(old, SavedMask) or (old in (None, "") and new != MASK)):
        return SavedMask(new)
    return new


class EncryptedAttribute(DeferredAttribute):
    """The model attribute of an encrypted field, which guards unreadable values.

    It records when code uses the placeholder of an unreadable value and then assigns a new value,
    so that saving can refuse a value that may have been computed from the placeholder.

    The assignment itself does not raise, because views also assign values just to display them.

    It also records when a person's value is assigned, which ``erasure.outdated`` explains.
    """

    def __init__(self, field: Any) -> None:
        super().__init__(field)
        # Python cannot cache lookups of a field's attributes, because Django keeps changing the class.
        self._attname = field.attname
        self._set_at = None if field.subject is None else SET_AT + field.attname

    def __get__(self, instance: Model | None, cls: type[Model] | None = None) -> Any:
        if instance is not None and is_hiding():
            raise ValueHidden
        return super().__get__(instance, cls)

    def __set__(self, instance: Model, value: Any) -> None:
        __traceback_hide__ = True
        data = instance.__dict__
        if self._attname in data:
            field, old = self.field, data[self._attname]
            value = replacing(old, value)
            replaced = data.pop(_marker(field), None)
            if isinstance(old, Undecryptable) and old.was_used:
                replaced = old
            if not (
                replaced is None
                or isinstance(value, StoredValue)
                # The key is back and this is the stored value, as after refresh_from_db().
                or _value_of(field, replaced.raw) == value
            ):
                data[_marker(field)] = replaced
        data[self._attname] = value
        if self._set_at and "_state" in data:
            setattr(data["_state"], self._set_at, time())

    def __delete__(self, instance: Model) -> None:
        if self.field.attname not in instance.__dict__:
            raise AttributeError(self.field.attname)
        del instance.__dict__[self.field.attname]
        confirm_replacement(self.field, instance)


def _marker(field: Any) -> str:
    return f"_unreadable_{field.attname}"


def _value_of(field: Any, raw: str) -> Any:
    __traceback_hide__ = True
    try:
        return field.from_plaintext(field.decrypt(raw, keyring()))
    except EncryptionError, ValueError:
        return _UNREADABLE


def confirm_replacement(field: Any, instance: Model) -> None:
    """Allow the instance's current value to be saved over a value that could not be decrypted."""
    instance.__dict__.pop(_marker(field), None)


def refuse_derived(field: Any, instance: Model) -> None:
    """Raise ``ValidationError`` if the new value may have been computed from an unreadable one.

    That is assumed if the old value's ``Undecryptable`` placeholder was used as text or as a truth
    value before it was replaced. Nothing is raised if another, readable value has been written to
    the row since.
    """
    __traceback_hide__ = True
    replaced = instance.__dict__.get(_marker(field))
    if replaced is None:
        return
    pk = getattr(instance, field.model._meta.pk.attname)
    row = field.model._base_manager.db_manager(instance._state.db).filter(pk=pk)
    current = row.values_list(stored_text(field), flat=True).first()
    # If a readable value has been written since, the instance may simply have been refreshed.
    if current is not None and (
        current == replaced.raw or _value_of(field, current) is _UNREADABLE
    ):
        raise ValidationError(_DERIVED, code="masked", params={"field": label_of(field)})


def install() -> None:
    """Make ``bulk_update()`` protect unreadable values too, as it does not call ``pre_save()``."""
    compat.wrap(QuerySet, "bulk_update", _bulk_update)


def _bulk_update(
    original: Any, queryset: Any, objs: Iterable[Model], fields: Any, *args: Any, **kwargs: Any
) -> Any:
    __traceback_hide__ = True
    encrypted = [each for each in queryset.model._meta.fields if hasattr(each, "is_encrypted")]
    if encrypted and fields:
        objs, fields = tuple(objs), list(fields)
        for field in encrypted:
            for instance in objs if field.name in fields else ():
                refuse_derived(field, instance)
    return original(queryset, objs, fields, *args, **kwargs)
