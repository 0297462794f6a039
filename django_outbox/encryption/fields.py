"""The base class of the encrypted model fields.

Values are encrypted when Django prepares them for the database, and decrypted in
``from_db_value()``. ``to_python()``, forms and serialisers do neither. None is stored as NULL. A
string is encrypted even if it already looks like ciphertext, unless it is deserialised inside a
``stored_values()`` block.

The ``subject`` option is implemented in ``erasure.fields``, which only a field with that option imports.

Functions here that handle plaintext set ``__traceback_hide__``, so that Django's exception pages do
not show their variables.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import cached_property
from typing import Any

from django.apps import apps
from django.core.exceptions import ValidationError
from django.db import DatabaseError, models
from django.db.models.lookups import Exact
from django.utils.translation import gettext_lazy as _

from django_outbox.encryption import crypto, patches, shared_tags
from django_outbox.encryption.blind_index import BlindIndexField, lookup_for, transform_for
from django_outbox.encryption.conf import (
    allows_plaintext,
    encryption_settings,
    keyring,
    writes_plaintext,
)
from django_outbox.encryption.crypto import open_stored, seal
from django_outbox.encryption.decryptors import Decryptor, checked_decryptors, decrypt_with
from django_outbox.encryption.decryptors.foreign_tokens import foreign_format
from django_outbox.encryption.exceptions import (
    DecryptionFailed,
    EncryptionError,
    EncryptionSettingsError,
    JournalError,
    KeyringError,
    PlaintextFound,
    SubjectErased,
    UnknownKey,
)
from django_outbox.encryption.guards import overwrites, uniqueness
from django_outbox.encryption.guards.queries import expression_to_save, stored_text
from django_outbox.encryption.indexing import writing
from django_outbox.encryption.keys import persons
from django_outbox.encryption.keys.fingerprints import (
    key_problem,
    known_fingerprints,
    verify_for_writing,
)
from django_outbox.encryption.keys.keyrings import Key, Keyring
from django_outbox.encryption.masking import (
    MASK,
    SavedMask,
    StoredValue,
    Undecryptable,
    VerifiedValue,
    carries_stored,
    is_searching,
    masking,
    must_open,
    needs_key,
)
from django_outbox.encryption.other_packages.event_tables import tracked_field
from django_outbox.encryption.subjects import Erased, Owned, declaration, is_erased_in_message
from django_outbox.foundation.libraries.loggers import lasting_logger
lazy from django_outbox.encryption.erasure.fields import text_to_store
lazy from django_outbox.encryption.erasure.reading import select_with_key

logger = lasting_logger("django_outbox.encryption")

_TEXT_FIELDS = (models.CharField, models.TextField)


class OwnContext(str):
    """The type of a field's default ``context``: a string that compares equal to any string.

    The context is the column name that values are encrypted for, by default ``app.model.field``. It
    therefore changes when the field is renamed.

    ``makemigrations`` detects a renamed field only if its deconstructed arguments are equal, and it
    writes any changed argument into the next migration. With an ordinary string, renames would not
    be detected, and the migrations would lose the context that the stored values were encrypted
    for. ``check_stored()`` needs that old context.
    """

    __slots__ = ()

    def __eq__(self, other: object) -> bool:
        return isinstance(other, str)

    def __ne__(self, other: object) -> bool:
        return not isinstance(other, str)

    __hash__ = str.__hash__


class EncryptedField(models.Field):
    """The base class of encrypted fields. List it before the Django field class of the same type.

    :param context: The permanent name of the column, which is needed to decrypt its values. The
        default is ``app.model.field``. Pass the old context after you rename the field, model or
        app. If several models share the field, through an abstract base class or a history table,
        pass a dict of the form ``{"app.model": context}``.
    :param previously: Decryptors for the values that another library wrote into this column. They
        are not recorded in migrations, because they may hold secrets.
    :param subject: The person whom the values belong to, as a kind and the name of the model's
        field that holds the person's id, such as ``("customer", "customer_uid")``. Values are then
        encrypted with that person's key, so that ``erase()`` can make them unreadable.
    """

    is_encrypted = True
    #: Replaces Django's message, which quotes the value, because error messages can end up in logs.
    default_error_messages = {"invalid_choice": _("The value is not a valid choice.")}
    #: Whether a field of this type can have a ``BlindIndexField``.
    can_be_indexed = True
    #: Changing the ``subject`` option changes no column, so its migration runs no SQL.
    non_db_attrs = (*models.Field.non_db_attrs, "subject")
    descriptor_class = overwrites.EncryptedAttribute
    #: If this field is a copy in a history table, the context of the field that it was copied from.
    original_context: str | None = None
    #: If this field is a copy in a history table, the model that it was copied from.
    original_model: type[models.Model] | None = None

    def __init__(
        self,
        *args: Any,
        context: str | Mapping[str, str] | None = None,
        previously: Sequence[Decryptor] = (),
        subject: tuple[str, str] | None = None,
        **kwargs: Any,
    ) -> None:
        super().__init__(*args, **kwargs)
        patches.use("fields")
        self.previously = checked_decryptors(previously)
        self.subject = None if subject is None else declaration(subject, "customer_uid")
        if self.subject is not None:
            from django_outbox.encryption.erasure.fields import install

            install()
        self._given_context = context
        if not isinstance(context, str):
            context = None  # A dict is resolved when the field is attached to its model.
        self._set_context(context, "")

    def _set_context(self, given: str | None, default: str) -> None:
        #: Whether the model or a migration passes the context explicitly.
        self.has_given_context = bool(given) and not isinstance(given, OwnContext)
        #: The column name that values are encrypted for, usually ``app.model.field``. It is a plain
        #: ``str``, never an ``OwnContext``.
        self.seal_context = str(given or default)

    def deconstruct(self) -> Any:
        """Return the field's permanent import path and its arguments, including ``context``."""
        name, path, args, kwargs = super().deconstruct()
        if path.startswith("django_outbox.encryption.field_types."):
            path = f"django_outbox.encryption.{type(self).__name__}"
        if self.seal_context:
            if self.has_given_context:
                kwargs["context"] = self.seal_context
            else:
                kwargs["context"] = OwnContext(self.seal_context)
        elif self._given_context:
            kwargs["context"] = self._given_context
        if self.subject is not None:
            kwargs["subject"] = self.subject
        return name, path, args, kwargs

    def contribute_to_class(
        self, cls: type[models.Model], name: str, *args: Any, **kw: Any
    ) -> None:
        """Attach the field to a model, and set ``context`` to ``app.model.field`` if not given.

        The context is the column name that values are encrypted for. By default, each subclass of
        an abstract model gets its own context.
        """
        copied_from = getattr(self, "model", None)
        if copied_from is not None and not copied_from._meta.abstract:
            self.original_context, self.original_model = self.seal_context, copied_from
        elif (tracked := tracked_field(cls, name)) is not None:
            self.original_context, self.original_model = tracked.seal_context, tracked.model
            self.previously = self.previously or tracked.previously
        super().contribute_to_class(cls, name, *args, **kw)
        # A copied field still has the cached values of the model that it was copied from.
        for cached in ("blind_index", "blind_indexes", "cached_col"):
            self.__dict__.pop(cached, None)
        label, given = cls._meta.label_lower, self._given_context
        if isinstance(given, Mapping):
            given = {key.lower(): context for key, context in given.items()}.get(label)
        self._set_context(given, f"{label}.{name}")

    def get_internal_type(self) -> str:
        """Return ``"TextField"``, because ciphertext is stored as text for every field type."""
        return "TextField"

    @cached_property
    def blind_indexes(self) -> dict[str, BlindIndexField]:
        """Every ``BlindIndexField`` of this field, sorted by its ``index_name``."""
        by_name: dict[str, BlindIndexField] = {}
        for field in self.model._meta.local_fields:
            if isinstance(field, BlindIndexField) and field.source_name == self.name:
                by_name.setdefault(field.index_name, field)
        return dict(sorted(by_name.items()))

    @cached_property
    def blind_index(self) -> BlindIndexField | None:
        """The ``BlindIndexField`` without a name, which answers ``exact``, or None."""
        return self.blind_indexes.get("default")

    @property
    def index_format(self) -> str:
        """A name for the way in which values become the text that a blind index hashes."""
        if isinstance(self, _TEXT_FIELDS):
            return "text"
        names = (
            each.__name__
            for each in type(self).__mro__
            if each.__module__ == models.Field.__module__
        )
        return f"{next(names)}{getattr(self, 'decimal_places', '')}"

    # Conversions that each field type implements.

    def to_plaintext(self, value: Any) -> str | bytes:
        """Return the text or bytes to encrypt. Equal values must give equal results.

        Raise ``TypeError`` or ``ValueError`` if the value is invalid.
        """
        raise TypeError(f"{type(self).__name__} must implement to_plaintext().")

    def from_plaintext(self, plaintext: bytes) -> Any:
        """Convert decrypted bytes to a Python value, or raise ``ValueError`` if they are
        invalid.
        """
        raise TypeError(f"{type(self).__name__} must implement from_plaintext().")

    def can_equal(self, value: Any) -> bool:
        """Return False for a number that a lookup may name, but that no stored value can equal."""
        return True

    def from_clear(self, text: str) -> Any:
        """Convert column text that has not been encrypted yet to a Python value.

        Raise ``ValidationError`` or ``ValueError`` if the text is invalid.
        """
        return super().to_python(text)

    def to_clear(self, plaintext: bytes, connection: Any) -> str:
        """Convert decrypted bytes to text that the database can cast to the plain field's type."""
        __traceback_hide__ = True
        return plaintext.decode()

    def clear_text(self, plaintext: bytes, connection: Any) -> str | None:
        """Return the text to store if ``WRITE_PLAINTEXT`` lists the column, or None to encrypt.

        A text that would not be read back as itself is always encrypted. Otherwise a user could
        have a stolen token decrypted by saving it.
        """
        __traceback_hide__ = True
        if not writes_plaintext(self.seal_context):
            return None
        text = self.to_clear(plaintext, connection)
        if "\0" in text and connection.features.prohibits_null_characters_in_text_exception:
            return None
        is_ours = crypto.contains_token(text) or crypto.is_per_subject(text)
        return None if is_ours or self._is_of_other_library(text) else text

    def read_plaintext(self, raw: str) -> Any:
        """Convert column text that this package has not encrypted yet to a Python value.

        The text is plaintext, or another library's ciphertext that a decryptor in the field's
        ``previously`` option can decrypt.

        :raises DecryptionFailed: If the field has decryptors and none can decrypt the text, unless
            the text is plaintext in a column that ``ALLOW_PLAINTEXT`` lists.
        :raises PlaintextFound: If the field has no decryptors and the text looks like another
            library's ciphertext, unless ``ALLOW_FOREIGN_TOKENS`` lists the column.
        """
        __traceback_hide__ = True
        if (text := decrypt_with(self.previously, raw, self)) is not None:
            return self.from_clear(text)
        name = self._foreign_format(raw)
        if self.previously and (name or not allows_plaintext(self.seal_context)):
            raise DecryptionFailed(
                "no decryptor in previously=… could decrypt the value. Check the old library's keys."
                ' If the value is plaintext, list the field in OUTBOX_ENCRYPTION["ALLOW_PLAINTEXT"].',
                place=self.seal_context,
            )
        if name:
            raise PlaintextFound(
                f"the column holds {name} ciphertext of another library, not plaintext. Give the"
                " field a decryptor with previously=…, or decrypt it with that library first. If"
                " such texts really are the values, list the field in"
                ' OUTBOX_ENCRYPTION["ALLOW_FOREIGN_TOKENS"].',
                place=self.seal_context,
            )
        return self.from_clear(raw)

    def _is_of_other_library(self, raw: str) -> bool:
        """Return whether the stored text is another library's ciphertext that awaits conversion.

        Always return False unless the field has ``previously`` or is listed in ``ALLOW_PLAINTEXT``.
        """
        __traceback_hide__ = True
        if not (self.previously or allows_plaintext(self.seal_context)):
            return False
        return (
            bool(self._foreign_format(raw)) or decrypt_with(self.previously, raw, self) is not None
        )

    def _foreign_format(self, raw: str) -> str | None:
        __traceback_hide__ = True
        is_allowed = self.seal_context.lower() in encryption_settings().allow_foreign_tokens
        return None if is_allowed else foreign_format(raw)

    def decrypt(
        self, raw: str, field_keyring: Keyring, using: str | None = None, wrapped: str | None = None
    ) -> bytes:
        """Decrypt the stored text and return its plaintext, or raise ``EncryptionError``.

        If the value was encrypted with a person's own key, ``wrapped`` can supply that key in its
        stored, encrypted form. Otherwise the key is read from the database ``using``. An erased
        value raises ``SubjectErased``.

        A field of a history table also accepts ciphertext of the original model's column, because a
        value that was unreadable when the row was copied is stored unchanged.
        """
        __traceback_hide__ = True
        decrypt_token: Any = open_stored
        key: Any = field_keyring
        if wrapped is not None:
            decrypt_token, key = crypto.open_for_subject, persons.unwrap(wrapped)
        elif crypto.SUBJECT_PREFIX in raw and (key_id := crypto.subject_key_id(raw)):
            decrypt_token, key = crypto.open_for_subject, persons.secret_by_id(key_id, using)
        elif raw == crypto.ERASED:
            raise SubjectErased("the value has been erased.")
        try:
            plaintext: bytes = decrypt_token(raw, key, self.seal_context)
        except DecryptionFailed:
            if self.original_context is None:
                raise
            plaintext = decrypt_token(raw, key, self.original_context)
        return plaintext

    # Writing to the database.

    def get_db_prep_value(self, value: Any, connection: Any, prepared: bool = False) -> Any:
        """Encrypt the value with the default keyring, and return the text to store.

        None and query expressions are returned unchanged. Ciphertext in a ``StoredValue`` is not
        encrypted again, and an ``Erased`` from a model field becomes the marker for erased values.
        A column in ``WRITE_PLAINTEXT`` gets plaintext.
        """
        __traceback_hide__ = True
        if value is None or hasattr(value, "resolve_expression"):
            return value
        if isinstance(value, Erased) and not value.is_from_message:
            return crypto.ERASED
        if isinstance(value, StoredValue):
            is_final = isinstance(value, Undecryptable | VerifiedValue)
            if is_final or not self.is_clear(value.raw, connection.alias):
                raw = self.verified_text(value, connection.alias)
                is_loaded = carries_stored() and not is_final
                return writing.loaded(self, raw, connection.alias) if is_loaded else raw
            value = self.read_plaintext(value.raw)
        plaintext = self.plaintext_of(value)
        if (text := self.clear_text(plaintext, connection)) is not None:
            return text
        key = verify_for_writing(keyring(), connection.alias)
        return seal(plaintext, key, self.seal_context, *self.tags_for(plaintext, connection.alias))

    def tags_for(self, plaintext: bytes, using: str) -> crypto.Tags:
        """Return the blind index tags to store with the plaintext in the database ``using``."""
        __traceback_hide__ = True
        return writing.tags_for(self, plaintext, using)

    def tags_under(
        self, key: Key, plaintext: bytes, indexes: Iterable[BlindIndexField] | None = None
    ) -> crypto.Tags:
        """Return the tags of the ``indexes``, by default all of this field, under this index key."""
        __traceback_hide__ = True
        text, tag, named = plaintext.decode(), None, ""
        # The value may have been stored with other decimal places, or by a field of another type.
        if not isinstance(self, _TEXT_FIELDS):
            with suppress(ValueError):
                text = self.index_text(self.from_plaintext(plaintext))
        for index in indexes or self.blind_indexes.values():
            if index.is_named:
                named += crypto.named_entry(index.label, index.tag_under(key, text))
            else:
                tag = index.tag_under(key, text)
        return crypto.Tags(tag, named and f"{crypto.BEFORE_NAMED}{key.kid}{named}")

    def get_db_prep_save(self, value: Any, connection: Any) -> Any:
        """Encrypt the value for an INSERT or UPDATE, including the literals in an expression."""
        __traceback_hide__ = True
        owner = None
        is_checked = False
        if isinstance(value, Owned):
            is_checked = value.may_be_duplicate
            if is_checked:
                uniqueness.refuse_taken(self, value, connection.alias)
            value, owner = value.value, value.instance
        if hasattr(value, "resolve_expression"):
            return expression_to_save(self, value)
        overwrites.refuse_mask(value)
        if self.blind_indexes:
            shared_tags.refuse_new_letters(self, value, owner, connection.alias)
            if not is_checked:
                writing.renew_equal(self, value, connection.alias)
        if self.subject is not None:
            return text_to_store(self, value, owner, connection)
        return self.get_db_prep_value(value, connection)

    def pre_save(self, model_instance: models.Model, add: bool) -> Any:
        """Return the value to save, paired with its instance if ``get_db_prep_save()`` needs that.

        The value is wrapped in ``Owned`` if duplicates must be checked in Python, because a
        unique blind index can miss them while the column still holds
        plaintext. It is also wrapped if a person's own key must encrypt it, or if it has letters
        that only its row may keep.

        Raise ``ValidationError`` if the value may have been computed from an unreadable one.
        """
        __traceback_hide__ = True
        self._forget_tag(model_instance)
        value = super().pre_save(model_instance, add)
        overwrites.refuse_derived(self, model_instance)
        if add and overwrites.has_mask(value):
            value = model_instance.__dict__[self.attname] = overwrites.replacing(None, value)
        if not needs_key(value):
            return Owned(value, model_instance) if is_erased_in_message(value) else value
        if uniqueness.index_may_miss_duplicates(self, is_new=add):
            return Owned(value, model_instance, may_be_duplicate=True)
        # The wrapper also keeps a duplicate out of the variables of Django's frames.
        is_wrapped = self.subject is not None or writing.is_unique_in_rotation(self)
        if is_wrapped or shared_tags.index_dropping_letters(self, value):
            return Owned(value, model_instance)
        return value

    def _forget_tag(self, instance: models.Model) -> None:
        """Drop the instance's cached index tags, so that Django does not validate outdated ones."""
        for index in self.blind_indexes.values():
            instance.__dict__.pop(index.attname, None)

    def index_text(self, value: Any) -> str:
        """Return the value as the text from which its blind index tag is computed."""
        __traceback_hide__ = True
        return self.plaintext_of(value).decode()

    def plaintext_of(self, value: Any) -> bytes:
        """Return the bytes to encrypt for this value.

        Raise ``TypeError`` or ``ValueError`` if the value is invalid, and ``SubjectErased`` if it
        is the marker ``Erased``.
        """
        __traceback_hide__ = True
        if type(value) is not str and isinstance(value, Erased):
            raise SubjectErased(
                "the value belongs to an erased person, so it cannot be stored or searched for.",
                place=self.seal_context,
            )
        try:
            plaintext = self.to_plaintext(value)
        except (TypeError, ValueError) as error:
            # Drop the traceback, because exception pages would show the value in its frames.
            raise error.with_traceback(None) from None
        if isinstance(plaintext, bytes):
            return plaintext
        try:
            return plaintext.encode()
        except UnicodeEncodeError:
            raise ValueError(
                f"{self.seal_context}: text with lone surrogates is not Unicode."
            ) from None

    def verified_text(self, value: StoredValue, using: str) -> str:
        """Return the text to store for ciphertext, or raise ``EncryptionError`` if it does not fit here."""
        if value.context != self.seal_context:
            if value.context == self.original_context:
                return value.raw
            raise DecryptionFailed(
                f"a stored value of {value.context} cannot be written here.",
                place=self.seal_context,
            )
        if not isinstance(value, Undecryptable | VerifiedValue):
            try:
                self.decrypt(value.raw, keyring(), using)
            except SubjectErased:
                return crypto.ERASED
            except EncryptionError as error:
                if isinstance(error, UnknownKey) and persons.verify_later(self, value.raw):
                    return value.raw
                error.place = self.seal_context
                raise
        return value.raw

    def is_clear(self, raw: str, using: str) -> bool:
        """Return whether the stored text is plaintext or another library's ciphertext.

        Always return False unless the column is listed in ``ALLOW_PLAINTEXT`` or ``WRITE_PLAINTEXT``,
        or the field has decryptors in ``previously``.

        In a listed column, plaintext can look like ciphertext, so the format alone does not decide.
        The text counts as encrypted if it can be decrypted, or if it names a known key that is
        currently unavailable. Otherwise it counts as plaintext.
        """
        __traceback_hide__ = True
        if not allows_plaintext(self.seal_context):
            return bool(self.previously) and not crypto.looks_encrypted(raw)
        if crypto.is_per_subject(raw):
            return False
        if not crypto.is_well_formed(raw):
            return True
        default_keyring = keyring()
        try:
            self.decrypt(raw, default_keyring)
        except EncryptionError:
            kid, known = crypto.parse(raw).kid, known_fingerprints(using)
            is_known = kid in default_keyring.keys or (default_keyring.name, kid) in known
            return not is_known or key_problem(default_keyring, kid, known) is None
        return False

    # Reading from the database.

    def from_db_value(self, value: Any, expression: Any, connection: Any) -> Any:
        """Decrypt a value that was read from the database. An erased value becomes ``Erased``.

        If decryption fails, the ``ON_ERROR`` setting decides whether to raise the error or to
        return an ``Undecryptable`` placeholder. A keyring that cannot be loaded always raises.
        Inside a ``stored_values()`` block, ciphertext is returned as a ``StoredValue`` instead.
        """
        if value is None:
            return None
        __traceback_hide__ = True
        wrapped = None
        if type(value) is tuple:
            value, key = value
            wrapped = key.wrapped
            if key.secret is not None:
                try:
                    plaintext = crypto.open_for_subject(value, key.secret, self.seal_context)
                except DecryptionFailed:
                    pass  # decrypt() also tries the context of a history table's original.
                else:
                    return self._decrypted(plaintext, value, connection)
        elif self.subject is not None:
            value, wrapped = persons.split_selected(column_text(value))
        elif type(value) is not str:
            value = column_text(value)
        if carries_stored():
            return self._without_decrypting(value)
        # Outside of the try: a missing keyring is a configuration error, not an unreadable row.
        default_keyring = keyring()
        is_keyless = wrapped is None and value != crypto.ERASED
        if self.subject is not None and is_keyless and not crypto.is_per_subject(value):
            from django_outbox.encryption.erasure.restored_keys import refuse_lost_value

            refuse_lost_value(self, value)
        try:
            plaintext = self.decrypt(value, default_keyring, connection.alias, wrapped)
        except SubjectErased:
            return Erased()
        except KeyringError, EncryptionSettingsError, JournalError:
            raise  # The persons' keys cannot be used, which is not the fault of this row.
        except EncryptionError as error:
            return self._unreadable(value, error, connection)
        return self._decrypted(plaintext, value, connection)

    def _decrypted(self, plaintext: bytes, raw: str, connection: Any) -> Any:
        __traceback_hide__ = True
        try:
            decrypted = self.from_plaintext(plaintext)
            looks_masked = isinstance(decrypted, str) and MASK in decrypted
            if looks_masked and (decrypted == MASK or overwrites.has_mask(decrypted)):
                return SavedMask(decrypted)
            return decrypted
        except ValueError:
            reason = f"the value was decrypted, but is not valid for {type(self).__name__}."
            return self._unreadable(raw, DecryptionFailed(reason), connection)

    def _without_decrypting(self, raw: str) -> Any:
        """Return the stored text without decrypting it, wrapped in a ``StoredValue``.

        Plaintext in a column that ``ALLOW_PLAINTEXT`` lists is converted to its Python value
        instead, because a dump must not depend on how one database formats that value.
        """
        __traceback_hide__ = True
        if allows_plaintext(self.seal_context) and not (
            raw == crypto.ERASED or crypto.is_well_formed(raw)
        ):
            with suppress(ValidationError, ValueError, TypeError, EncryptionError):
                if not self._is_of_other_library(raw):
                    return self.read_plaintext(raw)
        return StoredValue(raw, self.seal_context)

    def _unreadable(self, raw: str, error: EncryptionError, connection: Any) -> Any:
        __traceback_hide__ = True
        if self.is_clear(raw, connection.alias):
            try:
                return self.read_plaintext(raw)
            except (PlaintextFound, DecryptionFailed) as foreign:
                error = foreign.with_traceback(None)
            except ValidationError, ValueError, TypeError:
                error = PlaintextFound(
                    f"the column contains plaintext that is not valid for {type(self).__name__}."
                )
        elif not crypto.looks_encrypted(raw):
            error = PlaintextFound(
                "the encrypted column contains plaintext. Until all of its values are"
                ' encrypted, list the field in OUTBOX_ENCRYPTION["ALLOW_PLAINTEXT"].'
            )
        error.place = self.seal_context
        if is_searching():
            return Undecryptable(raw, self.seal_context, str(error))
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
            # Break the reference cycle between this frame and the error, which keeps a cursor open.
            del error

    # In queries.

    def select_format(self, compiler: Any, sql: str, params: Any) -> Any:
        """Extend the column's SELECT expression to also fetch the key of the row's person.

        This saves a query for each row. It applies only to fields with the ``subject`` option.
        """
        # A subquery passes the stored text on, and the outermost query adds the key.
        if self.subject is None or compiler.query.subquery or carries_stored():
            return sql, params
        return select_with_key(self, compiler, sql, params)

    def get_lookup(self, lookup_name: str) -> Any:
        """Return the lookup class, or raise ``FieldError`` if encrypted values do not
        support it.
        """
        return lookup_for(self, lookup_name)

    def get_transform(self, lookup_name: str) -> Any:
        """Return the transform of a named blind index. Unsupported names raise ``FieldError``."""
        return transform_for(self, lookup_name)

    # Forms and serialisers.

    def to_python(self, value: Any) -> Any:
        """Convert the value as Django's field does. This method never decrypts.

        ``loaddata`` runs inside a ``stored_values()`` block, in which fields accept ciphertext.
        There, text that looks like ciphertext is wrapped in a ``StoredValue``, so that it is saved
        without being encrypted a second time.
        """
        __traceback_hide__ = True
        if isinstance(value, StoredValue | Erased):
            return value
        may_be_stored = carries_stored() and isinstance(value, str)
        if may_be_stored and (
            value == crypto.ERASED
            or crypto.is_well_formed(value)
            or self._is_of_other_library(value)
        ):
            return StoredValue(value, self.seal_context)
        if overwrites.has_mask(value):
            # A serialised row, such as a version of django-reversion, has the mask alone in place of
            # an unreadable value. Such a row can be loaded, but not saved.
            return value if value == MASK else super().to_python(SavedMask(value))
        try:
            return super().to_python(value)
        except ValidationError:
            if self.subject is None or value != "":
                raise
        return Erased()  # Serialisers write an erased value as empty text, whatever its type is.

    def clean(self, value: Any, model_instance: Any) -> Any:
        """Validate the plaintext value."""
        __traceback_hide__ = True
        if isinstance(value, StoredValue | Erased):
            return value
        is_instance = isinstance(model_instance, models.Model)
        if not is_instance or model_instance._state.adding:
            value = overwrites.replacing(None, value)
        overwrites.refuse_mask(value)
        value = super().clean(value, model_instance)
        if is_instance:
            overwrites.refuse_derived(self, model_instance)
            shared_tags.refuse_new_letters(self, value, model_instance)
            self._forget_tag(model_instance)
            if self.subject is not None:
                from django_outbox.encryption.erasure.fields import validate

                validate(self, value, model_instance)
        return value

    def formfield(self, **kwargs: Any) -> Any:
        """Return Django's form field for this type, extended to preserve unreadable values."""
        return masking(super().formfield(**kwargs))

    def save_form_data(self, instance: models.Model, data: Any) -> None:
        """Assign a form's value, unless the current value is unreadable and was left unchanged.

        It counts as unchanged if the form sent back the mask ``••••••``. For a field with choices
        or of a type other than text, an empty value or a boolean counts as unchanged too.
        """
        __traceback_hide__ = True
        if isinstance(instance.__dict__.get(self.attname), Undecryptable):
            # Only a text input sends the mask back. Other widgets, in form fields that the project
            # declares, send an empty value or a boolean.
            is_text = isinstance(self, _TEXT_FIELDS) and not self.choices
            if data == MASK or (not is_text and (data in (None, "") or isinstance(data, bool))):
                return
        super().save_form_data(instance, data)
        # Forms read the old value to compare it, but the new one was typed by a person.
        overwrites.confirm_replacement(self, instance)

    def value_to_string(self, obj: models.Model) -> str:
        """Return the value as text for serialisers.

        Inside a ``stored_values()`` block, which ``dumpdata`` uses, return the ciphertext instead.
        Outside such a block, an unreadable value is returned as ``••••••``. Its ciphertext would be
        mistaken for plaintext when it is loaded, and encrypted a second time.
        """
        __traceback_hide__ = True
        value = self.value_from_object(obj)
        if isinstance(value, Erased):
            return crypto.ERASED if carries_stored() else str(value)  # A handler's refuses.
        if isinstance(value, Undecryptable) and not carries_stored():
            return MASK
        return value.raw if isinstance(value, StoredValue) else super().value_to_string(obj)


def column_text(value: object) -> str:
    """Convert a value from the database driver to text.

    An encrypted column may still have its old type, such as binary, until its migration has run.
    """
    __traceback_hide__ = True
    return bytes(value).decode("latin-1") if isinstance(value, memoryview | bytes) else str(value)


def encrypted_fields() -> Iterator[EncryptedField]:
    """Yield every encrypted field in the project. An inherited column is yielded only once."""
    for model in apps.get_models():
        yield from (each for each in model._meta.local_fields if isinstance(each, EncryptedField))


def _pk_of_row_with(field: Any, raw: str, connection: Any) -> object:
    """Return the primary key of the row that stores this text, or None if it cannot be found.

    This is used only for error messages. Django passes a column's value to the field without its
    row, and ``values_list("tax_id")`` does not even select the primary key. Ciphertext is random,
    so it identifies the row.
    """
    __traceback_hide__ = True
    rows = field.model._base_manager.using(connection.alias).order_by()
    pks = rows.filter(Exact(stored_text(field), models.Value(raw))).values_list("pk", flat=True)
    try:
        return next(iter(pks[:1]), None)
    except DatabaseError:
        return None
