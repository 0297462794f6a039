"""What stands where a personal value is not shown: a mask for people, the stored text for the column.

``Undecryptable`` stands where a value could not be opened (``ON_ERROR="sentinel"``) and saves back
unchanged. Its mask, once it has become text, cannot be told from a value: ``overwrites`` keeps it out
of the column. Inside ``stored_values()`` every encrypted field reads and takes its stored form, so that
dumps hold tokens and need no key to be made.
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

#: Stands for any value. Its length says nothing.
MASK = "••••••"
MASK_REFUSED = _(
    "This is the mask of a value that could not be read. Leave the field out, or give it a new value."
)


def mask(value: object) -> str:
    """The mask for a value; an empty string for None, since NULL is no secret."""
    return "" if value is None else MASK


def masked(values: Mapping[str, Any], names: Collection[str]) -> dict[str, Any]:
    """A copy of the mapping in which the named members are masked, for logs and audit trails."""
    return {name: mask(value) if name in names else value for name, value in values.items()}


class StoredValue:
    """The text of a column, unopened, and the context that it belongs to. ``str()`` of it is a mask."""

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


class Undecryptable(StoredValue, Promise):
    """A value that could not be opened; ``reason`` says why, without the value.

    Assigned to the same field, of this row or another, it writes back what was stored. It is false,
    since an unreadable boolean must not pass for true. JSON encoders take a ``Promise`` as its text.
    """

    __slots__ = ("reason",)

    #: Whether it has been used as text or as a truth value, so that something may be derived from it.
    was_used = False

    def __bool__(self) -> bool:
        self.was_used = True
        return False

    def __str__(self) -> str:
        self.was_used = True
        return MASK

    def _proxy____cast(self) -> NoReturn:
        """Fields that are not encrypted ask here for the value of a ``Promise`` that they are to write."""
        raise DecryptionFailed("it cannot be read, so it cannot be copied.", place=self.context)

    def __init__(self, raw: str, context: str, reason: str) -> None:
        super().__init__(raw, context)
        self.reason = reason


class SavedMask(str):
    """Text that includes the mask and is a real value, so it may be saved."""

    __slots__ = ()


class SentMask(str):
    """The mask as a form sent it back, for the value of one row: in a formset no two are the same value."""

    __slots__ = ()

    def __eq__(self, other: object) -> bool:
        return self is other if isinstance(other, SentMask) else str(self) == other

    def __ne__(self, other: object) -> bool:
        return not self == other

    __hash__ = str.__hash__


_opening: ContextVar[bool] = ContextVar("django_outbox_encryption_opened", default=False)
#: Whether an unreadable value is an error here, whatever ``ON_ERROR`` says.
must_open = _opening.get

_carrying: ContextVar[bool] = ContextVar("django_outbox_encryption_stored", default=False)
#: Whether encrypted fields read and take their stored form here.
carries_stored = _carrying.get


def opened_values() -> AbstractContextManager[None]:
    """Raise for each value that cannot be read: inside the block a mask would be a loss."""
    return _set(_opening)


def stored_values() -> AbstractContextManager[None]:
    """Read and take encrypted fields in their stored form, unopened, inside the block.

    What is read is a ``StoredValue``, serialised as its token. Text that a deserialiser hands to an
    encrypted field is taken for a token when it has the form of one, and is then written as it is, once
    it has been opened to prove that it belongs there; other text is a clear value and gets sealed.
    """
    return _set(_carrying)


@contextmanager
def _set(flag: ContextVar[bool]) -> Iterator[None]:
    token = flag.set(True)
    try:
        yield
    finally:
        flag.reset(token)


# Form fields that leave an unreadable value alone (``ON_ERROR="sentinel"``).
#
# A person sees a mask. A text field can be given a new value in its place; a field of another type is
# locked, since its widgets have no way to say "as it was": a checkbox or a number input would post a value
# of its own, and the stored one would be gone. A mask that comes back means "as it was", also where the
# value can be read again by then.

if TYPE_CHECKING:
    _FormField = forms.Field
else:
    _FormField = object


class MaskInput(forms.TextInput):
    """Shows the mask. Locked it is read-only: a browser sends nothing of an input that is disabled."""

    def build_attrs(self, base_attrs: Any, extra_attrs: Any = None) -> Any:
        """Django's, with ``readonly`` in place of ``disabled``."""
        attrs = super().build_attrs(base_attrs, extra_attrs)
        if attrs.pop("disabled", False):
            attrs["readonly"] = True
        return attrs


class MaskingField(_FormField):
    """The first base of an encrypted field's form field; the second is Django's."""

    _is_unreadable = False
    #: The value of a row that could not be read when its form was made, and can be by now.
    _unchanged_value: Any = None

    def get_bound_field(self, form: Any, field_name: str) -> Any:
        """Django asks here for each form, before it renders or cleans."""
        # Not get_initial_for_field(): it cuts microseconds off.
        initial = form.initial.get(field_name, self.initial)
        instance = getattr(form, "instance", None)
        if isinstance(initial, StoredValue):
            self._show_a_mask()
        elif (
            instance is not None
            and not instance._state.adding
            and form.data.get(form.add_prefix(field_name)) == MASK
        ):
            self._unchanged_value = initial() if callable(initial) else initial
            # The field's own may make something else of the mask: a checkbox makes True.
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
        """The mask in place of what cannot be read."""
        return MASK if isinstance(value, StoredValue) else super().prepare_value(value)

    def clean(self, value: Any) -> Any:
        """Let the mask through, which ``save_form_data`` knows; anything else is cleaned."""
        __traceback_hide__ = True
        if isinstance(value, StoredValue):
            return value
        if self._is_unreadable and value == MASK:
            return SentMask(value)
        if self._unchanged_value is not None and value == MASK:
            return self._unchanged_value
        return super().clean(value)

    def has_changed(self, initial: Any, data: Any) -> bool:
        """Whether another value was filled in."""
        if isinstance(initial, StoredValue):
            return not self.disabled and data != MASK
        if self._unchanged_value is not None and data == MASK:
            return False
        return super().has_changed(initial, data)


def masking(field: Any) -> Any:
    """The form field, made to leave unreadable values alone; None where there is none."""
    if field is not None:
        field.__class__ = _masking_class(field.__class__)
    return field


@lru_cache(maxsize=256)
def _masking_class(field_class: Any) -> Any:
    if issubclass(field_class, MaskingField):
        return field_class
    return type(f"Masking{field_class.__name__}", (MaskingField, field_class), {})
