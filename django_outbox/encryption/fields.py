"""EncryptedField: what every encrypted model field does between Python and its text column.

Values are sealed in ``get_db_prep_value`` and opened in ``from_db_value``, nowhere else: not in
``to_python``, forms or serialisers. NULL stays NULL; everything else is sealed, whatever it looks
like.

Django prints the variables of frames on exception pages, except of those that set
``__traceback_hide__``: here, all that hold a clear value.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator, Mapping
from contextlib import suppress
from functools import cached_property
from typing import Any

from django.apps import apps
from django.core.exceptions import ValidationError
from django.db import DatabaseError, models
from django.db.models.lookups import Exact
from django.utils.translation import gettext_lazy as _

from django_outbox.encryption import crypto, overwrites, uniqueness
from django_outbox.encryption.blind_index import BlindIndexField, lookup_for
from django_outbox.encryption.conf import allows_plaintext, encryption_settings, keyring
from django_outbox.encryption.crypto import open_stored, seal
from django_outbox.encryption.exceptions import (
    DecryptionFailed,
    EncryptionError,
    PlaintextFound,
)
from django_outbox.encryption.fingerprints import (
    key_problem,
    known_fingerprints,
    verify_for_writing,
)
from django_outbox.encryption.foreign_tokens import foreign_format
from django_outbox.encryption.keyrings import Keyring
from django_outbox.encryption.masking import (
    MASK,
    SavedMask,
    StoredValue,
    Undecryptable,
    carries_stored,
    masking,
    must_open,
)
from django_outbox.encryption.queries import EncryptedCol, expression_to_save, stored_text

logger = logging.getLogger("django_outbox.encryption")


class OwnContext(str):
    """The context that a field has by its place, ``app.model.field``. Equal to every other context.

    ``makemigrations`` takes two fields for the same one, renamed, while their deconstructed arguments
    are equal, and writes whatever else differs into the next migration. The first would fail, and the
    second would lose the context that the values were sealed for: ``check_stored`` compares them.
    """

    __slots__ = ()

    def __eq__(self, other: object) -> bool:
        return isinstance(other, str)

    def __ne__(self, other: object) -> bool:
        return not isinstance(other, str)

    __hash__ = str.__hash__


class EncryptedField(models.Field):
    """The first base of every encrypted field; the second is Django's field of the same type.

    ``context`` names the column for ever and is part of what is authenticated: ``app.model.field``
    unless given. Give the old one when a field, model or app is renamed. Where several models have the
    field, from an abstract parent or as a history table, it is a dict: ``{"app.model": context}``.
    """

    is_encrypted = True
    #: Django's message quotes the value, and error messages end in logs.
    default_error_messages = {"invalid_choice": _("The value is not a valid choice.")}
    #: Whether a blind index over values of this type makes sense.
    can_be_indexed = True
    descriptor_class = overwrites.EncryptedAttribute
    #: If this field is a copy in a history table, the context of the field that it was copied from.
    original_context: str | None = None

    def __init__(
        self, *args: Any, context: str | Mapping[str, str] | None = None, **kwargs: Any
    ) -> None:
        super().__init__(*args, **kwargs)
        self._given_context = context
        self._set_context(context if isinstance(context, str) else None, "")

    def _set_context(self, given: str | None, own: str) -> None:
        #: Whether the model, or a migration, names the context, and not the field's place.
        self.has_given_context = bool(given) and not isinstance(given, OwnContext)
        #: What values are sealed for. Plain text: ``OwnContext`` is for migrations alone.
        self.seal_context = str(given or own)

    def deconstruct(self) -> Any:
        """The path that migrations name for ever, and the context."""
        name, path, args, kwargs = super().deconstruct()
        if path.startswith("django_outbox.encryption.field_types."):
            path = f"django_outbox.encryption.{type(self).__name__}"
        if self.seal_context:
            kwargs["context"] = (
                self.seal_context if self.has_given_context else OwnContext(self.seal_context)
            )
        elif self._given_context:
            kwargs["context"] = self._given_context
        return name, path, args, kwargs

    def contribute_to_class(
        self, cls: type[models.Model], name: str, *args: Any, **kw: Any
    ) -> None:
        """Take the context from the model, unless it is pinned. Each child of an abstract model has its own."""
        copied_from = getattr(self, "model", None)
        if copied_from is not None and not copied_from._meta.abstract:
            self.original_context = self.seal_context
        super().contribute_to_class(cls, name, *args, **kw)
        for cached in ("blind_index", "cached_col"):  # of the model that the field was copied from
            self.__dict__.pop(cached, None)
        label, given = cls._meta.label_lower, self._given_context
        if isinstance(given, Mapping):
            given = {key.lower(): context for key, context in given.items()}.get(label)
        self._set_context(given, f"{label}.{name}")

    def get_internal_type(self) -> str:
        """A text column, whatever the Python type."""
        return "TextField"

    @cached_property
    def blind_index(self) -> BlindIndexField | None:
        """The model's blind index over this field, if there is one."""
        for field in self.model._meta.local_fields:
            if isinstance(field, BlindIndexField) and field.source_name == self.name:
                return field
        return None

    # What a subclass says of its type.

    def to_plaintext(self, value: Any) -> str | bytes:
        """The value as it is sealed, one text for each value. Raises ``TypeError`` or ``ValueError``."""
        raise TypeError(f"{type(self).__name__} does not say how its values become text.")

    def from_plaintext(self, plaintext: bytes) -> Any:
        """The value again. Raises ``ValueError`` for what no value is sealed as."""
        raise TypeError(f"{type(self).__name__} does not say how text becomes its values.")

    def from_clear(self, text: str) -> Any:
        """The value of a column that is not sealed yet. Raises ``ValidationError`` or ``ValueError``."""
        return super().to_python(text)

    def read_plaintext(self, raw: str) -> Any:
        """Return the value of a text that is not encrypted yet.

        Raises ``PlaintextFound`` if the text is another library's ciphertext.
        """
        __traceback_hide__ = True
        if name := self._foreign_format(raw):
            raise PlaintextFound(
                f"the column holds {name} ciphertext of another library, not plaintext. Decrypt it"
                " with that library first. If such texts really are the values, list the field in"
                ' OUTBOX_ENCRYPTION["ALLOW_FOREIGN_TOKENS"].',
                place=self.seal_context,
            )
        return self.from_clear(raw)

    def _foreign_format(self, raw: str) -> str | None:
        __traceback_hide__ = True
        is_allowed = self.seal_context.lower() in encryption_settings().allow_foreign_tokens
        return None if is_allowed else foreign_format(raw)

    def decrypt(self, raw: str, ring: Keyring) -> bytes:
        """Return the plaintext of a stored text. Raises ``EncryptionError``.

        A history table also holds tokens of the original column, if they were unreadable when the
        row was copied.
        """
        __traceback_hide__ = True
        try:
            return open_stored(raw, ring, self.seal_context)
        except DecryptionFailed:
            if self.original_context is None:
                raise
        return open_stored(raw, ring, self.original_context)

    # Into the database.

    def get_db_prep_value(self, value: Any, connection: Any, prepared: bool = False) -> Any:
        """Seal the value; None and expressions pass."""
        __traceback_hide__ = True
        if value is None or hasattr(value, "resolve_expression"):
            return value
        if isinstance(value, StoredValue):
            if isinstance(value, Undecryptable) or not self.is_clear(value.raw, connection.alias):
                return self._stored(value)
            value = self.read_plaintext(value.raw)
        plaintext = self.plaintext_of(value)
        key = verify_for_writing(keyring(), connection.alias)
        index = self.blind_index
        tag = None if index is None else index.tag(plaintext.decode(), connection.alias)
        return seal(plaintext, key, self.seal_context, tag)

    def get_db_prep_save(self, value: Any, connection: Any) -> Any:
        """The same for INSERT and UPDATE, where expressions are looked at too."""
        __traceback_hide__ = True
        if isinstance(value, uniqueness.Unsaved):
            uniqueness.refuse_taken(self, value, connection.alias)
            value = value.value
        if hasattr(value, "resolve_expression"):
            return expression_to_save(self, value)
        overwrites.refuse_mask(value)
        return self.get_db_prep_value(value, connection)

    def pre_save(self, model_instance: models.Model, add: bool) -> Any:
        """The instance's value, wrapped for a uniqueness check where the unique index could miss a duplicate."""
        __traceback_hide__ = True
        self._forget_tag(model_instance)
        value = super().pre_save(model_instance, add)
        overwrites.refuse_derived(self, model_instance)
        if add and overwrites.has_mask(value):
            value = model_instance.__dict__[self.attname] = overwrites.replacing(None, value)
        if (
            value is None
            or isinstance(value, StoredValue)
            or hasattr(value, "resolve_expression")
            or not uniqueness.index_may_miss_duplicates(self)
        ):
            return value
        return uniqueness.Unsaved(value, model_instance)

    def _forget_tag(self, instance: models.Model) -> None:
        """Have the tag read anew: the instance's may be that of an earlier value, and Django validates by it."""
        if self.blind_index is not None:
            instance.__dict__.pop(self.blind_index.attname, None)

    def index_text(self, value: Any) -> str:
        """The value as the blind index sees it, before its normalisers."""
        __traceback_hide__ = True
        return self.plaintext_of(value).decode()

    def plaintext_of(self, value: Any) -> bytes:
        """The bytes that are sealed for this value."""
        __traceback_hide__ = True
        try:
            plaintext = self.to_plaintext(value)
        except (TypeError, ValueError) as error:
            # Exception pages print the variables of every frame, and those below hold the value.
            raise error.with_traceback(None) from None
        if isinstance(plaintext, bytes):
            return plaintext
        try:
            return plaintext.encode()
        except UnicodeEncodeError:
            raise ValueError(
                f"{self.seal_context}: text with lone surrogates is not Unicode."
            ) from None

    def _stored(self, value: StoredValue) -> str:
        if value.context != self.seal_context:
            if value.context == self.original_context:
                return value.raw
            raise DecryptionFailed(
                f"a stored value of {value.context} cannot be written here.",
                place=self.seal_context,
            )
        if not isinstance(value, Undecryptable):
            try:
                self.decrypt(value.raw, keyring())
            except EncryptionError as error:
                error.place = self.seal_context
                raise
        return value.raw

    def is_clear(self, raw: str, using: str) -> bool:
        """Whether this text of the column is a clear value: only where ``ALLOW_PLAINTEXT`` lets it be.

        People may have written anything there, the beginning of a token too. So a text is sealed where it
        opens, and clear where its key was tried in vain. One whose key is known and not at hand is sealed.
        """
        __traceback_hide__ = True
        if not allows_plaintext(self.seal_context):
            return False
        if not crypto.is_well_formed(raw):
            return True
        ring = keyring()
        try:
            self.decrypt(raw, ring)
        except EncryptionError:
            kid, known = crypto.parse(raw).kid, known_fingerprints(using)
            is_known = kid in ring.keys or (ring.name, kid) in known
            return not is_known or key_problem(ring, kid, known) is None
        return False

    # Out of the database.

    def from_db_value(self, value: Any, expression: Any, connection: Any) -> Any:
        """Open the value. Raises, or returns ``Undecryptable``, as ``ON_ERROR`` says."""
        if value is None:
            return None
        __traceback_hide__ = True
        if type(value) is not str:
            value = (
                bytes(value).decode("latin-1")
                if isinstance(value, memoryview | bytes)
                else str(value)
            )
        if carries_stored():
            return self._unopened(value)
        # Outside of the try: a missing keyring is a configuration error, not an unreadable row.
        ring = keyring()
        try:
            plaintext = self.decrypt(value, ring)
        except EncryptionError as error:
            return self._unreadable(value, error, connection)
        try:
            opened = self.from_plaintext(plaintext)
            return SavedMask(opened) if opened == MASK or overwrites.has_mask(opened) else opened
        except ValueError:
            reason = f"the value opens, but is none of {type(self).__name__}."
            return self._unreadable(value, DecryptionFailed(reason), connection)

    def _unopened(self, raw: str) -> Any:
        """The stored text, unopened; a clear one as its value, since no dump tells how a database spelt it."""
        __traceback_hide__ = True
        if allows_plaintext(self.seal_context) and not crypto.is_well_formed(raw):
            with suppress(ValidationError, ValueError, TypeError, PlaintextFound):
                return self.read_plaintext(raw)
        return StoredValue(raw, self.seal_context)

    def _unreadable(self, raw: str, error: EncryptionError, connection: Any) -> Any:
        __traceback_hide__ = True
        if self.is_clear(raw, connection.alias):
            try:
                return self.read_plaintext(raw)
            except PlaintextFound as foreign:
                error = foreign.with_traceback(None)
            except (ValidationError, ValueError, TypeError):
                error = PlaintextFound(f"a clear value that is none of {type(self).__name__}.")
        elif not crypto.looks_sealed(raw):
            error = PlaintextFound(
                "a clear value stands in the encrypted column. While the column is being sealed,"
                ' name it in OUTBOX_ENCRYPTION["ALLOW_PLAINTEXT"].'
            )
        error.place = self.seal_context
        if encryption_settings().on_error == "sentinel" and not must_open():
            logger.warning(
                "unreadable value: %s",
                error,
                extra={"event": "value_unreadable", "context": self.seal_context},
            )
            return Undecryptable(raw, self.seal_context, str(error))
        error.pk = _pk_of_row_with(self, raw, connection)
        try:
            raise error from None
        finally:
            # This frame and the error would keep each other, and a cursor, alive.
            del error

    # In queries.

    def get_lookup(self, lookup_name: str) -> Any:
        """What the blind index can answer. Raises ``FieldError`` for everything else."""
        return lookup_for(self, lookup_name)

    def get_transform(self, lookup_name: str) -> Any:
        """None works on sealed values: raises ``FieldError``, as Django does for the name of a look-up."""
        lookup_for(self, lookup_name)

    def get_col(self, alias: str, output_field: Any = None) -> Any:
        """The column as an ``EncryptedCol``, which refuses queries that compare tokens."""
        if alias == self.model._meta.db_table and output_field in (None, self):
            return self.cached_col
        return EncryptedCol(alias, self, output_field)

    @cached_property
    def cached_col(self) -> EncryptedCol:
        """The column under its table's own name."""
        return EncryptedCol(self.model._meta.db_table, self)

    # Forms and serialisers.

    def to_python(self, value: Any) -> Any:
        """As Django's field does. Never opens anything; see ``stored_values`` for dumps."""
        __traceback_hide__ = True
        if isinstance(value, StoredValue):
            return value
        if carries_stored() and isinstance(value, str):
            is_foreign = self._foreign_format(value) and allows_plaintext(self.seal_context)
            if is_foreign or crypto.is_well_formed(value):
                return StoredValue(value, self.seal_context)
        if overwrites.has_mask(value):
            # A serialised row, such as a version of django-reversion, has the mask alone in place of
            # an unreadable value. Such a row can be loaded, but not saved.
            return value if value == MASK else super().to_python(SavedMask(value))
        return super().to_python(value)

    def clean(self, value: Any, model_instance: Any) -> Any:
        """Validate the clear value; a value that is taken is an error of this field."""
        __traceback_hide__ = True
        if isinstance(value, StoredValue):
            return value
        is_instance = isinstance(model_instance, models.Model)
        if not is_instance or model_instance._state.adding:
            value = overwrites.replacing(None, value)
        overwrites.refuse_mask(value)
        value = super().clean(value, model_instance)
        if is_instance:
            overwrites.refuse_derived(self, model_instance)
            self._forget_tag(model_instance)
            uniqueness.validate(self, value, model_instance)
        return value

    def formfield(self, **kwargs: Any) -> Any:
        """Django's form field of the type; it leaves alone what cannot be read."""
        return masking(super().formfield(**kwargs))

    def save_form_data(self, instance: models.Model, data: Any) -> None:
        """Take a form's value, unless it is what a widget made of the mask of an unreadable one."""
        __traceback_hide__ = True
        if isinstance(instance.__dict__.get(self.attname), Undecryptable):
            # Only a text input sends the mask back. Others, of form fields that the project declares,
            # send nothing or a tick.
            is_text = isinstance(self, models.CharField | models.TextField) and not self.choices
            if data == MASK or (not is_text and (data in (None, "") or isinstance(data, bool))):
                return
        super().save_form_data(instance, data)
        # Forms read the old value to compare it, but the new one was typed by a person.
        overwrites.confirm_replacement(self, instance)

    def value_to_string(self, obj: models.Model) -> str:
        """The value for serialisers: the token inside ``stored_values()``, else text that can be read.

        Outside, the token of an unreadable value would come back as a clear text, and be sealed.
        """
        __traceback_hide__ = True
        value = self.value_from_object(obj)
        if isinstance(value, Undecryptable) and not carries_stored():
            return MASK
        return value.raw if isinstance(value, StoredValue) else super().value_to_string(obj)


def encrypted_fields() -> Iterator[EncryptedField]:
    """Every encrypted field of the project, each with the model that has its column."""
    for model in apps.get_models():
        yield from (each for each in model._meta.local_fields if isinstance(each, EncryptedField))


def _pk_of_row_with(field: Any, raw: str, connection: Any) -> object:
    """The primary key of the row whose column holds this text; None if it cannot be found out.

    For errors alone: Django hands a column's value to its field without the row, and
    ``values_list("tax_id")`` does not even select the key. Tokens are random, so the text is the row's own.
    """
    __traceback_hide__ = True
    rows = field.model._base_manager.using(connection.alias).order_by()
    found = rows.filter(Exact(stored_text(field), models.Value(raw))).values_list("pk", flat=True)
    try:
        return next(iter(found[:1]), None)
    except DatabaseError:
        return None
