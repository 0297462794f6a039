"""Supply the person's key when a field with the ``subject`` option is saved or loaded.

Django passes a value to a field without its row. For writing, the value is therefore wrapped in
``Owned`` together with its instance. For reading, the query appends the person's encrypted key to
the stored text, so that both come from one statement and one snapshot.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from copy import copy
from dataclasses import dataclass
from typing import Any

from django.core.exceptions import ValidationError
from django.db import connections, router, transaction
from django.db.models import CharField, Func, Model, QuerySet, Value
from django.db.models.lookups import In
from django.utils.translation import gettext as _

from django_outbox.encryption import compat, crypto
from django_outbox.encryption.crypto import SubjectSecret
from django_outbox.encryption.databases import can_cut_text, concat, text_after
from django_outbox.encryption.exceptions import EncryptionSettingsError, InvalidSubject
from django_outbox.encryption.guards.queries import label_of, stored_text
from django_outbox.encryption.masking import ERASED_REFUSED, StoredValue, set_to
from django_outbox.encryption.models import SubjectKey
from django_outbox.encryption.subjects import Erased, Subject, owners
from django_outbox.encryption.subjects import keys as subject_keys
from django_outbox.encryption.subjects.ids import subject_column
from django_outbox.encryption.subjects.owners import needs_key
from django_outbox.foundation.orm.tables import all_rows
from django_outbox.foundation.orm.tenancy import detected


def subject_named(field: Any, identifier: Any) -> Subject | None:
    """Convert a person's id from the field's row to a ``Subject``, or None if the id is empty.

    Raise ``InvalidSubject`` if the id is invalid.
    """
    if identifier is None or identifier == "":
        return None
    try:
        return Subject(field.subject[0], subject_column(field).to_python(identifier))
    except InvalidSubject as error:
        error.place = label_of(field)
        raise


def subject_of(field: Any, instance: Model) -> Subject | None:
    """Return the person who owns this field's value in the instance, or None if no id is set."""
    return subject_named(field, getattr(instance, subject_column(field).attname))


def subject_fields_of(model: type[Model]) -> list[Any]:
    """Return the model's encrypted fields that have the ``subject`` option."""
    return [each for each in model._meta.concrete_fields if _names_subject(each)]


def _names_subject(field: Any) -> bool:
    return hasattr(field, "is_encrypted") and field.subject is not None


def is_empty(value: Any) -> bool:
    """Return whether the value is empty text or empty bytes, which say nothing about a person."""
    return isinstance(value, str | bytes) and not value


# Writing.


@dataclass(slots=True, repr=False, eq=False)
class Owned:
    """A value being saved, paired with its model instance so that its person's key can be found."""

    value: Any
    instance: Model
    may_be_duplicate: bool = False
    """Whether a query must check that the value is unique, because the blind index cannot."""


class _Write:
    """A cache of per-person keys for one ``save()``, ``bulk_create()`` or ``bulk_update()``."""

    def __init__(self, fields: Sequence[Any], instances: Sequence[Model], *, raw: bool) -> None:
        self.fields, self.instances, self.raw = fields, instances, raw
        self._secrets: dict[tuple[str, str, Subject], SubjectSecret | None] = {}

    def secret(self, subject: Subject, using: str) -> SubjectSecret | None:
        """Return the person's key, or None if they are erased. A missing key is created.

        The first call fetches the keys for all instances that are being saved.
        """
        __traceback_hide__ = True
        tenant = subject_keys.active_tenant()
        if (using, tenant, subject) not in self._secrets:
            wanted = {subject, *(() if self._secrets else self._subjects())}
            for each, secret in subject_keys.secrets_for_writing(wanted, using).items():
                self._secrets[using, tenant, each] = secret
        return self._secrets[using, tenant, subject]

    def _subjects(self) -> Iterator[Subject]:
        for instance in self.instances:
            for field in self.fields:
                if needs_key(vars(instance).get(field.attname)) and (
                    subject := subject_of(field, instance)
                ):
                    yield subject


_write: ContextVar[_Write | None] = ContextVar("django_outbox_encryption_write", default=None)


def secret_for(field: Any, subject: Subject, using: str) -> SubjectSecret | None:
    """Return the key with which the field encrypts for this person, or None if they are erased.

    A person who has no key yet gets a new one.
    """
    __traceback_hide__ = True
    hook = detected()
    if hook is not None and hook.is_shared(field.model) and not hook.is_shared(SubjectKey):
        raise EncryptionSettingsError(
            "all tenants share this table, but each has its own table of persons' keys. Make"
            " django_outbox.encryption a shared app only.",
            place=label_of(field),
        )
    return (_write.get() or _Write((), (), raw=False)).secret(subject, using)


def raw_owner(field: Any, value: Any) -> Model | None:
    """Return the model instance that this value belongs to during a raw save, or else None.

    A raw save, as in ``loaddata``, skips the field's ``pre_save()``, which normally supplies the
    instance.
    """
    write = _write.get()
    if write is None or not write.raw or field not in write.fields:
        return None
    [instance] = write.instances
    return instance if vars(instance).get(field.attname) is value else None


def is_for_erased(field: Any, value: Any, identifier: Any) -> bool:
    """Return whether saving the value would fail because the person with this id is erased."""
    __traceback_hide__ = True
    if not needs_key(value) or is_empty(value):
        return False
    try:
        subject = subject_named(field, identifier)
    except (InvalidSubject, ValidationError):
        return False  # The field that holds the id is validated separately.
    return subject is not None and subject_keys.is_erased(subject)


def validate(field: Any, value: Any, instance: Model) -> None:
    """Raise ``ValidationError`` if the value cannot be saved because its person is erased."""
    __traceback_hide__ = True
    if is_for_erased(field, value, getattr(instance, subject_column(field).attname)):
        raise ValidationError(ERASED_REFUSED, code="erased")


_unverified: ContextVar[dict[str, tuple[Any, str]] | None] = ContextVar(
    "django_outbox_encryption_unverified", default=None
)


@contextmanager
def keys_may_follow(using: str) -> Iterator[None]:
    """Allow saving ciphertext inside the block before its per-person key is in the database.

    A fixture may list a row before the key that decrypts it. Saving normally checks at once that
    ciphertext can be decrypted. If the key is missing, that check is made at the end of the block
    instead, against the database ``using``.
    """
    __traceback_hide__ = True
    unverified: dict[str, tuple[Any, str]] = {}
    with set_to(_unverified, unverified):
        yield
    for field, raw in unverified.values():
        field.get_db_prep_value(StoredValue(raw, field.seal_context), connections[using])


def verify_later(field: Any, raw: str) -> bool:
    """Queue a value whose per-person key is missing, for ``keys_may_follow()`` to verify later.

    Return whether it was queued, which is possible only inside such a block.
    """
    unverified, key_id = _unverified.get(), crypto.subject_key_id(raw)
    if unverified is None or key_id is None:
        return False
    unverified[key_id] = field, raw
    return True


def install() -> None:
    """Patch ``save()`` and the bulk methods so that fields can find each row's per-person key.

    This runs when a field with the ``subject`` option is created. It also makes forms refuse to
    move a row to an erased person, and makes the admin show erased values.
    """
    compat.wrap(Model, "save_base", _save_base)
    compat.wrap(Model, "clean_fields", _clean_fields)
    compat.wrap(QuerySet, "bulk_create", _bulk_create)
    compat.wrap(QuerySet, "bulk_update", _bulk_update)
    for module in ("django.contrib.admin.helpers", "django.contrib.admin.templatetags.admin_list"):
        compat.when_imported(
            module, lambda found: compat.wrap(found, "lookup_field", _lookup_field)
        )


def _save_base(original: Any, instance: Model, raw: bool = False, *args: Any, **kwargs: Any) -> Any:
    __traceback_hide__ = True
    fields = subject_fields_of(type(instance))
    if not fields:
        return original(instance, raw, *args, **kwargs)
    using = kwargs.get("using") or router.db_for_write(type(instance), instance=instance)
    if not raw:
        owners.adopt_spellings(fields, [instance], using)
    written = kwargs.get("update_fields")
    columns = owners.unwritten_columns(fields, [*written, "pk"]) if written else []
    write = _Write(fields, [instance], raw=raw)
    with owners.stored_ids([instance], columns, using), set_to(_write, write):
        return original(instance, raw, *args, **kwargs)


def _clean_fields(original: Any, instance: Model, exclude: Any = None) -> None:
    """Also validate the person's id against the encrypted values that a form does not show."""
    __traceback_hide__ = True
    errors: dict[str, Any] = {}
    try:
        original(instance, exclude)
    except ValidationError as error:
        errors = error.update_error_dict(errors)
    for field in subject_fields_of(type(instance)) if exclude else ():
        column = subject_column(field)
        if (
            field.name in exclude
            and column.name not in {*exclude, *errors}
            and is_for_erased(
                field, vars(instance).get(field.attname), getattr(instance, column.attname)
            )
        ):
            errors[column.name] = [ValidationError(ERASED_REFUSED, code="erased")]
    if errors:
        raise ValidationError(errors)


def _database_of(queryset: Any) -> str:
    using: str = queryset.select_for_update().db  # Otherwise, db is the database for reading.
    return using


#: The parameters of ``bulk_create()`` after ``objs``.
BULK_CREATE_OPTIONS = (
    "batch_size",
    "ignore_conflicts",
    "update_conflicts",
    "update_fields",
    "unique_fields",
)


def _bulk_create(
    original: Any, queryset: Any, objs: Iterable[Model], *args: Any, **kwargs: Any
) -> Any:
    __traceback_hide__ = True
    fields = subject_fields_of(queryset.model)
    if not (fields and (objs := list(objs))):
        return original(queryset, objs, *args, **kwargs)
    using, options = (
        _database_of(queryset),
        dict(zip(BULK_CREATE_OPTIONS, args, strict=False)) | kwargs,
    )
    owners.adopt_spellings(fields, objs, using)

    def write(instances: list[Model]) -> Any:
        __traceback_hide__ = True
        with set_to(_write, _Write(fields, instances, raw=False)):
            return original(queryset, instances, **options)

    if not (options.get("update_conflicts") and options.get("update_fields")):
        return write(objs)
    unique = options["unique_fields"] = list(options.get("unique_fields") or ())
    written = options["update_fields"] = list(options["update_fields"])
    if not (columns := owners.unwritten_columns(fields, [*written, *unique])):
        return write(objs)
    with transaction.atomic(using=using, savepoint=False):
        new, _changed = owners.adopt_conflicting_ids(objs, columns, unique, using)
        result = write(objs)
        # Another transaction, or an earlier instance, may have inserted one of the rows meanwhile.
        for late in owners.adopt_conflicting_ids(new, columns, unique, using)[1] if new else ():
            write([late])
    return result


def _bulk_update(
    original: Any, queryset: Any, objs: Iterable[Model], fields: Any, *args: Any, **kwargs: Any
) -> Any:
    __traceback_hide__ = True
    owned = subject_fields_of(queryset.model)
    if owned and fields:
        fields = list(fields)
        owned = [each for each in owned if each.name in fields]
    if not (owned and fields):
        return original(queryset, objs, fields, *args, **kwargs)
    objs, using, copies = list(objs), _database_of(queryset), []
    owners.adopt_spellings(owned, objs, using)
    with owners.stored_ids(objs, owners.unwritten_columns(owned, [*fields, "pk"]), using):
        # bulk_update() does not call pre_save(), so it gets copies whose values name their instance.
        for instance in objs:
            copies.append(copy(instance))
            for field in owned:
                if needs_key(value := getattr(instance, field.attname)):
                    vars(copies[-1])[field.attname] = Value(Owned(value, copies[-1]), field)
        with set_to(_write, _Write(owned, objs, raw=False)):
            return original(queryset, copies, fields, *args, **kwargs)


# Reading.

#: Separates the stored value from the person's encrypted key, which a query appends to it.
_SEPARATOR = "#ob1#"


def select_with_key(connection: Any, sql: str, params: Sequence[Any]) -> tuple[str, Any]:
    """Extend a column's SQL so that it returns the stored value and the person's encrypted key.

    The two are joined into one string, which ``split_selected()`` splits again.
    """
    if not can_cut_text(connection):
        return sql, params
    key_id = _key_id_sql(connection, sql)
    table = connection.ops.quote_name(SubjectKey._meta.db_table)
    row = f"FROM {table} outbox_key WHERE outbox_key.id = {key_id}"
    wrapped = concat(connection, f"'{_SEPARATOR}'", "outbox_key.wrapped")
    both = concat(connection, sql, f"COALESCE((SELECT {wrapped} {row}), '')")
    return both, (*params, *params, *params)


class _KeyId(Func):
    """The id of the person's key in a stored value. For any other value, it is no key's id."""

    output_field = CharField()

    def as_sql(self, compiler: Any, connection: Any, *args: Any, **kwargs: Any) -> Any:
        sql, params = compiler.compile(self.source_expressions[0])
        return _key_id_sql(connection, sql), (*params, *params)


def _key_id_sql(connection: Any, value: str) -> str:
    return text_after(connection, value, crypto.SUBJECT_PREFIX, crypto.KEY_ID_LENGTH)


def rows_with_keys(field: Any, keys: QuerySet[SubjectKey]) -> QuerySet[Any]:
    """Return the rows whose value in this field is encrypted with one of these persons' keys."""
    uses_key = In(_KeyId(stored_text(field)), keys.values("pk"))
    return all_rows(field.model, keys.db).filter(uses_key)


def split_selected(selected: str) -> tuple[str, str | None]:
    """Split a query's result into the stored value and the person's encrypted key.

    The key is None if the query did not append one.
    """
    stored, separator, wrapped = selected.rpartition(_SEPARATOR)
    return (stored, wrapped) if separator and crypto.SUBJECT_PREFIX in stored else (selected, None)


def _lookup_field(original: Any, *args: Any, **kwargs: Any) -> Any:
    """Call the admin's ``lookup_field()`` (``original``), and replace ``Erased`` with "(erased)".

    Without this, the admin would fail to display an erased value of a boolean field.
    """
    __traceback_hide__ = True
    field, attribute, value = original(*args, **kwargs)
    return (None, None, _("(erased)")) if isinstance(value, Erased) else (field, attribute, value)
