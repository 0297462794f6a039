"""Placeholders for encrypted values that are hidden or have not been decrypted.

With ``ON_ERROR="sentinel"``, an ``Undecryptable`` replaces a value that could not be decrypted, and
saving it keeps the stored ciphertext. Once it has been converted to text, its mask looks like a
real value, so the module ``guards.overwrites`` prevents that text from being saved.

Inside ``stored_values()``, encrypted fields return and accept ciphertext. Dumps therefore contain
no plaintext and can be created without a key.

django-simple-history copies the stored ciphertext of an ``Undecryptable``, and lookups find that copy
only after the next key rotation. django-reversion records the mask, and refuses to revert to that
version.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager
from contextvars import ContextVar
from functools import lru_cache
from typing import TYPE_CHECKING, Any, NoReturn

from django import forms
from django.utils.functional import Promise
from django.utils.translation import gettext_lazy as _

from django_outbox.encryption.exceptions import DecryptionFailed
from django_outbox.encryption.subjects import Erased

#: The text that is shown instead of a value. Its length does not depend on the value.
MASK = "••••••"
MASK_REFUSED = _(
    "This is the mask of a value that could not be read. Leave the field out, or give it a new value."
)
ERASED_REFUSED = _("This person has been erased, so no value can be stored for them.")


def mask(value: object) -> str:
    """Return a placeholder to show or log instead of a personal value.

    :param value: The value to hide.
    :returns: ``••••••``, or an empty string if the value is None, because NULL is not secret.
    """
    return "" if value is None else MASK


def masked(values: Mapping[str, Any], names: Collection[str]) -> dict[str, Any]:
    """Return a copy of a mapping with some of its values masked, for logs and audit trails.

    :param values: The mapping to copy.
    :param names: The keys whose values are replaced with ``mask(value)``.
    :returns: A new dict.
    """
    copy = dict(values)
    for name, value in values.items():
        if name in names:
            copy[name] = mask(value)
    return copy


class StoredValue:
    """The ciphertext of an encrypted column, as it is returned when it is not decrypted.

    ``raw`` is the stored text, and ``context`` is the column's permanent name. ``str()`` returns
    ``••••••``.
    """

    __slots__ = ("context", "raw")

    def __init__(self, raw: str, context: str) -> None:
        self.raw = raw
        self.context = context

    def __str__(self) -> str:
        return MASK

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.context}>"

    def __eq__(self, other: object) -> bool:
        return (
            isinstance(other, StoredValue)
            and type(other) is type(self)
            and (other.raw, other.context) == (self.raw, self.context)
        )

    def __hash__(self) -> int:
        return hash((self.raw, self.context))


class VerifiedValue(StoredValue):
    """Column text that is known to be readable, so that it is saved without another check."""

    __slots__ = ()


class Undecryptable(StoredValue, Promise):
    """A placeholder for a value that could not be decrypted, used with ``ON_ERROR="sentinel"``.

    The attribute ``reason`` says why decryption failed. If you save the placeholder to the same
    field of any row, the original ciphertext is written. The placeholder is falsy, so that an
    unreadable boolean is never taken for True. ``str()`` and Django's JSON encoder convert it to
    the mask ``••••••``.

    In a model's ``__str__``, convert the value, as in ``str(self.name)``. In ``list_display``, show
    an encrypted boolean through a method. The fields' type annotations do not include this class.
    """

    __slots__ = ("reason",)

    #: Whether code has used this placeholder as text or as a truth value. If so, a value that
    #: replaces it may have been computed from it, and is not saved.
    was_used = False

    def __bool__(self) -> bool:
        self.was_used = True
        return False

    def __str__(self) -> str:
        self.was_used = True
        return MASK

    def _proxy____cast(self) -> NoReturn:
        """Raise ``DecryptionFailed`` when Django tries to save this in an unencrypted field."""
        raise DecryptionFailed(
            "the value could not be decrypted, so it cannot be copied to another field.",
            place=self.context,
        )

    def __init__(self, raw: str, context: str, reason: str) -> None:
        super().__init__(raw, context)
        self.reason = reason


class SavedMask(str):
    """Text that contains ``••••••`` but is a real value, not a placeholder, and may be saved."""

    __slots__ = ()


class SentMask(str):
    """The placeholder ``••••••`` as a form submitted it for an unreadable value.

    Two instances are never equal, so that a formset does not report two masked rows as duplicates.
    """

    __slots__ = ()

    def __eq__(self, other: object) -> bool:
        return self is other if isinstance(other, SentMask) else str(self) == other

    def __ne__(self, other: object) -> bool:
        return not self == other

    __hash__ = str.__hash__


_opening: ContextVar[bool] = ContextVar("django_outbox_encryption_opened", default=False)
#: Return whether an unreadable value must raise an error now, regardless of ``ON_ERROR``.
must_open = _opening.get

_carrying: ContextVar[bool] = ContextVar("django_outbox_encryption_stored", default=False)
#: Return whether the code is running inside ``stored_values()``.
carries_stored = _carrying.get


_searching: ContextVar[bool] = ContextVar("django_outbox_encryption_searched", default=False)
#: Return whether the code is running inside ``searched_values()``.
is_searching = _searching.get

_hiding: ContextVar[bool] = ContextVar("django_outbox_encryption_hidden", default=False)
#: Return whether the code is running inside ``hidden_values()``.
is_hiding = _hiding.get


class ValueHidden(Exception):
    """Code inside ``hidden_values()`` has read the attribute of an encrypted field."""


def needs_key(value: Any) -> bool:
    """Return whether the value is plaintext that must be encrypted when it is saved.

    None, ciphertext, ``Erased`` and query expressions are not.
    """
    return type(value) is str or not (
        value is None
        or isinstance(value, StoredValue | Erased)
        or hasattr(value, "resolve_expression")
    )


@contextmanager
def searched_values() -> Iterator[None]:
    """Decrypt values inside the block, and read unreadable ones as ``Undecryptable``, unlogged."""
    with set_to(_searching, True), set_to(_carrying, False):
        yield


@contextmanager
def hidden_values() -> Iterator[None]:
    """Decrypt nothing inside the block, and make the attributes of encrypted fields raise ``ValueHidden``."""
    with set_to(_hiding, True), stored_values():
        yield


def opened_values() -> AbstractContextManager[None]:
    """Return a context manager in which unreadable values raise, regardless of ``ON_ERROR``."""
    return set_to(_opening, True)


def stored_values() -> AbstractContextManager[None]:
    """Return a context manager in which encrypted fields are not decrypted.

    Inside the block, reading an encrypted value returns a ``StoredValue``, which is serialised as
    its ciphertext. NULL, and plaintext in a column that ``ALLOW_PLAINTEXT`` lists, are read as
    usual. If a deserialiser passes text in the format of ciphertext to an encrypted field, the
    field verifies that it can decrypt the text and then saves it unchanged. Any other text is
    treated as plaintext and is encrypted.
    """
    return set_to(_carrying, True)


@contextmanager
def set_to(variable: ContextVar[Any], value: object) -> Iterator[None]:
    """Give the context variable this value inside the ``with`` block."""
    __traceback_hide__ = True
    token = variable.set(value)
    try:
        yield
    finally:
        variable.reset(token)


# Form fields that preserve an unreadable value (``ON_ERROR="sentinel"``).
#
# The user sees a mask. In a text field, the user can replace the mask with a new value. Fields of
# other types are read-only, because a checkbox or a number input cannot express "unchanged" and
# would overwrite the stored value. A submitted mask means "unchanged", even if the value has become
# readable in the meantime.

if TYPE_CHECKING:
    _FormField = forms.Field
else:
    _FormField = object


class MaskInput(forms.TextInput):
    """The text input that shows ``••••••`` in place of a value that could not be decrypted.

    If its field is disabled, the input is rendered as ``readonly`` instead, because browsers do not
    submit disabled inputs.
    """

    def build_attrs(self, base_attrs: Any, extra_attrs: Any = None) -> Any:
        """Return the HTML attributes, with ``readonly`` in place of ``disabled``."""
        attrs = super().build_attrs(base_attrs, extra_attrs)
        if attrs.pop("disabled", False):
            attrs["readonly"] = True
        return attrs


class MaskingField(_FormField):
    """A form field mixin that shows an unreadable value as a mask and keeps it unchanged."""

    _is_unreadable = False
    _is_erased = False
    #: The row's value, if it was unreadable when the form was rendered but can be read now.
    _unchanged_value: Any = None

    def get_bound_field(self, form: Any, field_name: str) -> Any:
        """Return the bound field, after adapting the widget if the value is unreadable or erased.

        Django calls this before it renders or cleans the field.
        """
        # Do not use get_initial_for_field(), because it removes microseconds.
        initial = form.initial.get(field_name, self.initial)
        instance = getattr(form, "instance", None)
        if isinstance(initial, StoredValue):
            self._show_a_mask()
        elif isinstance(initial, Erased):
            self._is_erased, self.required = True, False
            self.widget.is_required = False
            self.widget.attrs["placeholder"] = _("(erased)")
        elif (
            instance is not None
            and not instance._state.adding
            and form.data.get(form.add_prefix(field_name)) == MASK
        ):
            self._unchanged_value = initial() if callable(initial) else initial
            # The field's own widget could misread the mask. For example, a checkbox returns True.
            self.widget = MaskInput()
        return super().get_bound_field(form, field_name)

    def _show_a_mask(self) -> None:
        # Each form has its own copy of the field.
        self._is_unreadable = True
        takes_text = isinstance(self, forms.CharField) and not isinstance(self, forms.JSONField)
        self.disabled = self.disabled or not takes_text
        # Browsers leave the mask out of a number or e-mail input, or refuse to send it.
        if self.disabled or getattr(self.widget, "input_type", "text") not in ("text", "hidden"):
            self.widget = MaskInput()

    def prepare_value(self, value: Any) -> Any:
        """Return the value to display: ``••••••`` if it is unreadable, and None if it is erased."""
        if isinstance(value, Erased):
            return None
        return MASK if isinstance(value, StoredValue) else super().prepare_value(value)

    def clean(self, value: Any) -> Any:
        """Clean the submitted value, but do not validate a mask that stands for the stored value.

        The mask ``••••••`` stands for the stored value if that value cannot be decrypted, or if the
        form edits an existing object, whose value may have been unreadable when the form was
        rendered. An erased value that is left blank stays erased.
        """
        __traceback_hide__ = True
        if isinstance(value, StoredValue):
            return value
        if self._is_erased and _is_blank(value):
            return Erased()
        if self._is_unreadable and value == MASK:
            return SentMask(value)
        if self._unchanged_value is not None and value == MASK:
            return self._unchanged_value
        return super().clean(value)

    def has_changed(self, initial: Any, data: Any) -> bool:
        """Return whether the user entered a new value. A submitted mask is not a change."""
        if isinstance(initial, Erased):
            return not _is_blank(data)
        if isinstance(initial, StoredValue):
            return not self.disabled and data != MASK
        if self._unchanged_value is not None and data == MASK:
            return False
        return super().has_changed(initial, data)


def _is_blank(data: Any) -> bool:
    """Return whether submitted form data is empty, an unchecked box, or JSON's ``null``."""
    if isinstance(data, list):  # A widget with several inputs.
        return all(map(_is_blank, data))
    return data is False or data in (None, "", "null")


def masking(field: Any) -> Any:
    """Make a form field show ``••••••`` for an unreadable value, and keep that value on saving.

    The field is changed in place and returned. None is returned unchanged.
    """
    if field is not None:
        field.__class__ = _masking_class(field.__class__)
    return field


@lru_cache(maxsize=256)
def _masking_class(field_class: Any) -> Any:
    if issubclass(field_class, MaskingField):
        return field_class
    return type(f"Masking{field_class.__name__}", (MaskingField, field_class), {})
